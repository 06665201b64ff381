"""Choose a node's store from its settings: the host's, or a private one."""

from __future__ import annotations

import logging
import os
import re
import stat
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_hexdigest

from meshcache.clock import read_wall_time
from meshcache.config import Config
from meshcache.config.capacity import DefaultSize
from meshcache.config.runtime_dir import directory_path, is_secure
from meshcache.host.discards import OTHER_KEY, count_entries
from meshcache.host.files import map_existing
from meshcache.host.stores import (
    Access,
    StoreHandle,
    StoreUnavailable,
    is_unused,
    open_private_store,
    open_store,
    remove_idle_stores,
    remove_superseded_store,
)
from meshcache.logs import Logger
from meshcache.redaction import hide_locals
from meshcache.store.layout import PAGE, SharedHeader, count_segments
from meshcache.threads import is_patched
from meshcache.transport.keys import derive_key

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - its permissions are checked

_log = Logger("meshcache.store")
_logged_reasons: set[str] = set()


def _name_store(config: Config, secret: str) -> str:
    """Return the name of the store for a secret; different secrets share no store."""
    # Paths appear in logs, so the name comes from the derived key.
    digest = blake2b(derive_key(secret, config.cluster), digest_size=8).hexdigest()
    return directory_path(f"{config.cluster}@{digest}", "/", os.environ).name


def store_path(config: Config) -> Path:
    """Return the path of this host's store, by default in /dev/shm if that exists."""
    base = config.arena_dir or config.runtime_dir or _shared_memory()
    path = directory_path(config.cluster, base, os.environ)
    if config.secret is None:
        return path
    return find_store(path.parent, _list_store_names(config))


@hide_locals
def _list_store_names(config: Config) -> list[str]:
    secrets = filter(None, (config.secret, *config.accepted_secrets))
    return [_name_store(config, secret) for secret in secrets]


def _record_secret(config: Config, handle: StoreHandle) -> None:
    """Let processes find the store once they no longer accept its previous secret."""
    if config.secret is not None and handle.path is not None and not config.observer:
        try:
            label_store(handle.path, _list_store_names(config))
        except OSError as error:
            _log.warning(
                "cannot record the new secret in the store, so this host will get a "
                "new store when the old secret is dropped: %s",
                error,
            )


def _shared_memory() -> str | None:
    if sys.platform == "linux" and Path(_SHARED_MEMORY).is_dir():
        return _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK | os.X_OK) else None
    return None


def _choose_access(config: Config, *, is_passive: bool) -> Access:
    """Return when a node opens the host's store.

    Any node opens an unused one, because that would otherwise miss its deletes.
    """
    if not (config.directory or config.seeds):
        return Access(0)  # Nodes that can never meet must not share a store either.
    if config.host_lane and not config.observer:
        return Access.ANY
    access = Access.JOIN if config.host_lane else Access(0)
    return access if is_passive else access | Access.REUSE


def _warn_of_other_users(folder: Path) -> None:
    """Warn if a directory that is meant for one application has two users' stores."""
    base = folder.parents[1]
    with suppress(OSError):
        others = {*base.glob("meshcache-[0-9]*")} - {folder.parent}
        if others and not base.stat().st_mode & stat.S_ISVTX:
            _log.warning(
                "This process runs as user %d, so it does not share the cache in %s. "
                "Run all processes and containers as one user, and remove the "
                "directory of the other.",
                os.geteuid(),
                min(others),
            )


def open_host_store(config: Config, *, is_passive: bool = False) -> StoreHandle:
    """Attach to the host store, or fall back to a private one.

    An observer that *is_passive* leaves an unused store alone.
    """
    greenlets = is_patched("time")
    access = _choose_access(config, is_passive=is_passive)
    is_guest = Access.CREATE not in access
    if access:
        path = store_path(config)
        _warn_of_other_users(path)
        for left in remove_idle_stores(path.parent, now=read_wall_time()):
            _log.info("removed an unused store: %s", left)
        try:
            handle = open_store(
                path,
                config.max_bytes,
                linger=config.linger,
                greenlets=greenlets,
                access=access,
                resize=not is_guest and not isinstance(config.max_bytes, DefaultSize),
                segments=count_segments(config.max_bytes, config.max_value_bytes),
                copy_bytes=config.copy_bytes,
            )
        except StoreUnavailable as error:
            if str(error) not in _logged_reasons and not is_guest:
                _logged_reasons.add(str(error))
                _log.warning(
                    "Shared memory is unavailable, so this process uses a private "
                    "store and counts as a separate host: %s",
                    error,
                )
        else:
            try:
                handle.may_be_on_disk = bool(config.arena_dir or config.runtime_dir)
                if config.cluster == "default" and handle.path is not None:
                    register_project(handle.path, handle.store.shared.host)
                _record_secret(config, handle)
            except BaseException:
                handle.leave()
                raise
            return handle
    return open_private_store(
        config.max_bytes, greenlets=greenlets, copy_bytes=config.copy_bytes
    )


# --- Find a store whose name has changed, as it does when the secret is rotated -----
#
# A store's folder is named after its cluster and secret, and cannot be renamed while
# processes use it. A label file in the folder therefore overrides the folder's name.

_LABEL_FILE: Final = "label"
_PADDING: Final = "+"


def find_store(parent: Path, names: Sequence[str]) -> Path:
    """Return the most recently used store with one of *names*, or a path for a new one.

    The path lacks the layout number, as `stores.open_store` expects.
    """
    labels = _list_labels(parent)
    if matches := [folder for folder, label in labels.items() if label in names]:
        return parent / max(matches, key=_read_last_use).stem
    stem, taken = names[0], {folder.stem for folder in labels}
    while stem in taken:  # That folder belongs to another secret now.
        stem += _PADDING
    return parent / stem


def label_store(folder: Path, names: Sequence[str]) -> None:
    """Give the store in *folder* the first of *names*, and retire others with any.

    Those miss every invalidation from now on, so no process may find them again.
    """
    os.utime(folder)
    for other, label in _list_labels(folder.parent).items():
        if label in names and other.stem != folder.stem:
            _write_label(other, "")
    if _read_label(folder) != names[0]:
        _write_label(folder, names[0])


def supersede_other_secrets(
    cluster: str, folder: Path, find_rank: Callable[[], int]
) -> None:
    """Remove a cluster's unused stores but the one in *folder*, or warn of them.

    They miss every invalidation from now on, so a rollback should not find them. But a
    process of a lower rank than a store's is a job that lacks the secret, and under
    the default name, another secret is likely to be another application's.
    """
    name = re.escape(directory_path(cluster, "/", os.environ).name)
    pattern = re.compile(rf"{name}(%40[0-9a-f]{{16}}\+*)?\.[0-9]+")
    with suppress(OSError):
        names = filter(pattern.fullmatch, os.listdir(folder.parent))  # noqa: PTH208
        others = (
            each for each in map(folder.with_name, names) if each.stem != folder.stem
        )
        for other in filter(is_secure, others):
            needed = max(_read_word(other, SharedHeader.RANK), 1)
            if cluster != "default" and find_rank() >= needed:
                remove_superseded_store(other, OTHER_KEY)
            elif other not in _warned_stores and is_unused(other):
                _warned_stores.add(other)
                _warn_of_other_secret(other)


def _warn_of_other_secret(folder: Path) -> None:
    if entries := count_entries(folder):
        _log.warning(
            "The store %s has about %d entries of this cluster under another secret, "
            "and misses this process's invalidations. If this is a job, give it the "
            "application's secret. If the secret has changed, remove that directory, "
            "or a rollback would serve old values. If these are two applications, "
            "give each its own cluster name.",
            folder,
            entries,
        )


def _list_labels(parent: Path) -> dict[Path, str]:
    labels = {}
    with suppress(OSError):
        for folder in parent.iterdir():
            if folder.suffix[1:].isdigit() and is_secure(folder):
                labels[folder] = _read_label(folder)
    return labels


def _read_last_use(folder: Path) -> tuple[int, int]:
    """Return the second of a store's last heartbeat, and when it was last entered."""
    with suppress(OSError):
        return _read_word(folder, SharedHeader.LIVED), folder.stat().st_mtime_ns
    return 0, 0


def _read_word(folder: Path, word: int) -> int:
    with suppress(OSError, ValueError, TypeError, IndexError):
        return memoryview(map_existing(folder / "shared"))[:PAGE].cast("Q")[word]
    return 0


def _write_label(folder: Path, name: str) -> None:
    draft = folder / f"{_LABEL_FILE}.{os.urandom(8).hex()}"
    draft.touch(0o600)
    draft.write_text(name, encoding="ascii")
    draft.replace(folder / _LABEL_FILE)


def _read_label(folder: Path) -> str:
    try:
        return (folder / _LABEL_FILE).read_text(encoding="ascii")
    except (OSError, ValueError):
        return folder.stem.rstrip(_PADDING)


# --- Detection of unrelated projects that share the default cluster by accident -----
#
# Each project leaves a small marker file beside the host's store. The markers are
# removed with the store, so they last as long as the project's data can.

MAX_PROJECTS: Final = 16
"""Marker files for one store."""

_ROOT_FILES: Final = (
    "pyproject.toml",
    "setup.py",
    "manage.py",
    "requirements.txt",
    ".git",
)

_warned_stores: set[Path] = set()


def find_project() -> Path | None:
    """Return the root folder of the running application.

    The search starts at the script, or in the working directory if an installed tool
    such as gunicorn runs the application. meshcache's own commands have no project.
    """
    script = Path(getattr(sys.modules.get("__main__"), "__file__", None) or "<prompt>")
    if script.name == "meshcache" or script.parent == Path(__file__).parents[1]:
        return None
    is_tool = (
        script.parent.name in {"bin", "Scripts"}
        or not {"site-packages", "dist-packages"}.isdisjoint(script.parts)
        or script.is_relative_to(Path(logging.__file__).parents[1])
    )
    start = Path.cwd() if is_tool else script.resolve().parent
    for folder in (start, *start.parents):
        if str(folder) == os.environ.get("HOME"):
            break  # A repository of dotfiles does not make all projects one.
        if any((folder / name).exists() for name in _ROOT_FILES):
            return folder
    while (start / "__init__.py").is_file() and start != start.parent:
        start = start.parent
    return start


def register_project(store_folder: Path, store_id: int) -> None:
    """Record that this project uses a store, and warn once if another one does."""
    with suppress(OSError):  # The check is advice, and must not stop a node.
        project = find_project()
        if project is None:
            return
        prefix = f"project-{store_id:x}-"
        for marker in store_folder.glob("project-*"):
            if not marker.name.startswith(prefix):  # Its store was emptied.
                marker.unlink(missing_ok=True)
        own = store_folder / (prefix + xxh3_64_hexdigest(bytes(project)))
        if len(list(store_folder.glob(f"{prefix}*"))) < MAX_PROJECTS:
            fd = os.open(own, os.O_WRONLY | os.O_CREAT, 0o600)
            with os.fdopen(fd, "wb") as file:
                file.write(bytes(project))
        others = sorted(set(store_folder.glob(f"{prefix}*")) - {own})
        if others and store_folder not in _warned_stores:
            _warned_stores.add(store_folder)
            _log.warning(
                "the project in %r shares the cluster 'default' with the project in "
                "%r, so caches of the same name return each other's values. Give each "
                "project its own cluster name: set MESHCACHE_CLUSTER, or call "
                "meshcache.start(cluster=...). To share on purpose, use one name.",
                str(project),
                os.fsdecode(others[0].read_bytes()),
            )

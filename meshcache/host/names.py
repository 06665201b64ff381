"""Find a store whose name has changed, as it does when the secret is rotated.

A store's folder is named after its cluster and secret, and cannot be renamed while
processes use it. A label file in the folder therefore overrides the folder's name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.config.runtime_dir import directory_path, is_secure
from meshcache.host.discards import OTHER_KEY, count_entries
from meshcache.host.files import map_existing
from meshcache.host.stores import is_unused, remove_superseded_store
from meshcache.logs import Logger
from meshcache.store.layout import PAGE, SharedHeader

_LABEL_FILE: Final = "label"
_PADDING: Final = "+"

_log = Logger("meshcache.store")
_warned_stores: set[Path] = set()
"""The stores that this process has reported as another secret's."""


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

"""Detection of unrelated projects that share the default cluster by accident.

Each project leaves a small marker file beside the host's store. The markers are
removed with the store, so they last as long as the project's data can.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_hexdigest

from meshcache.logs import Logger

MAX_PROJECTS: Final = 16
"""Marker files for one store."""

_ROOT_FILES: Final = (
    "pyproject.toml",
    "setup.py",
    "manage.py",
    "requirements.txt",
    ".git",
)

_log = Logger("meshcache.store")
_warned_stores: set[Path] = set()
"""The stores that this process has reported as another project's."""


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

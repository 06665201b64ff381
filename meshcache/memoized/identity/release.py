"""The release that this process runs: its project's files, and what goes with them.

A process works this out once per project. It checks the files again only if a module
has been reloaded, or for a function that was defined later, as in a notebook.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import copy
from itertools import repeat
from operator import is_
from pathlib import Path
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.forks import call_after_fork
from meshcache.memoized.identity import variables
from meshcache.memoized.identity.imports import import_times
from meshcache.memoized.identity.inspection import get_namespace
from meshcache.memoized.identity.installed import (
    forget_installations,
    list_editable_projects,
)
from meshcache.memoized.identity.project import (
    find_root,
    is_code_file,
    is_config_file,
    is_library_file,
    list_import_folders,
    list_loaded_modules,
)
from meshcache.memoized.identity.snapshots import FindFolder, snapshots
from meshcache.memoized.identity.templates import forget_templates

MAX_RELEASES: Final = 64
REUSE_SECONDS: Final = 1.0
"""Functions that are memoized per request check the files at most this often."""

_releases: Final[dict[str, Release]] = {}


@final
class Release:
    """The files below *root*, and code and configuration in other places.

    Attributes:
        digest: of the files below the root.

    Raises:
        ValueError: a module's file has changed since its import, or there are too many.
    """

    def __init__(self, root: str, find_folder: FindFolder) -> None:
        self._root = root
        self._checked = monotonic()
        self._prefixes: tuple[str, ...] = ()
        self._parts: tuple[tuple[str, str], ...] = ()
        self._variables = frozenset[str]()
        self._changed: dict[str, float] = {}
        self._newest_config = 0.0, ""
        self._last_import = _get_last_import()
        loaded = [n for n in list_loaded_modules() if type(n.get("__file__")) is str]
        files = [_normalize(namespace["__file__"]) for namespace in loaded]
        modules = dict(zip(files, loaded, strict=True))
        self._loaded = {file: str(n.get("__name__")) for file, n in modules.items()}
        self.digest: Final = self._read(root, find_folder)
        folders = list_import_folders()
        self._add_roots([*folders, *list_editable_projects(folders)], find_folder)
        self._add_files([str(Path.cwd() / ".env")], find_folder)
        if "_pytest" not in sys.modules:  # An application may import `ab_test.py`.
            imported = (f for f, name in self._loaded.items() if name != "__main__")
            skipped = (f for f in imported if f not in self._changed and self._has(f))
            self._add_files((f for f in skipped if not is_library_file(f)), find_folder)
        # An import replaces the module, and a reload its `__spec__`.
        own = [each for file, each in modules.items() if file in self._changed]
        self._namespaces: Final = own
        self._names: Final = [str(each.get("__name__")) for each in own]
        self._imports: Final = self._list_imports()

    def is_current(self, defined: float) -> bool:
        """Whether this describes the code of a function that was defined then."""
        is_recent = (
            defined < self._checked or monotonic() < self._checked + REUSE_SECONDS
        )
        last = _get_last_import()
        if is_recent and last is not self._last_import:
            is_recent = all(map(is_, self._list_imports(), self._imports))
        if is_recent:
            self._last_import = last
        return is_recent

    def extend(self, modules: Mapping[str, str], find_folder: FindFolder) -> Release:
        """Return a release that also covers these files, given with their packages."""
        files = {os.path.abspath(k): v for k, v in modules.items()}  # noqa: PTH100 - keeps links
        if files.keys() <= self._changed.keys():
            return self
        extended = copy(self)
        extended._add_roots(map(find_root, files, files.values()), find_folder)  # noqa: SLF001
        extended._add_files(files, find_folder)  # noqa: SLF001
        return extended

    def list_parts(self, module: str) -> list[tuple[str, str]]:
        """Return the names and values of what counts besides `digest`.

        Raises:
            ValueError: a configuration file is newer than the import of *module*.
        """
        _check_unchanged(*self._newest_config, module)
        names = variables.match_release(self._variables)
        values = (
            os.environ.get(name, "").replace(self._root, "<root>") for name in names
        )
        return [
            *sorted(self._parts),
            *zip(map("${}".format, names), values, strict=True),
        ]

    def list_mounted_files(self) -> list[str]:
        """Return other configuration files that the code or its variables name."""
        values = map(os.environ.__getitem__, variables.match_release(self._variables))
        paths = filter(os.path.isabs, {*self._variables, *values})
        named = (p for p in paths if is_config_file(p) and p not in self._changed)
        return sorted(filter(os.path.isfile, named))

    def _list_imports(self) -> list[object]:
        specs = map(dict.get, self._namespaces, repeat("__spec__"))
        return [*map(sys.modules.get, self._names), *specs]

    def _has(self, path: str) -> bool:
        return (path + os.sep).startswith(self._prefixes)

    def _add_roots(self, roots: Iterable[str], find_folder: FindFolder) -> None:
        for root in roots:
            if not self._has(root):
                self._add_part(root, find_folder)

    def _add_files(self, files: Iterable[str], find_folder: FindFolder) -> None:
        for file in files:
            if file not in self._changed and os.path.isfile(file):  # noqa: PTH113 - it never raises
                self._add_part(file, find_folder)

    def _add_part(self, path: str, find_folder: FindFolder) -> None:
        digest = self._read(path, find_folder)
        self._parts += ((f"the contents of {Path(path).name}", digest),)

    def _read(self, path: str, find_folder: FindFolder) -> str:
        """Add a snapshot, without modifying what a copy shares; return its digest."""
        snapshot = snapshots.get(path, find_folder)
        changed = {file: status.changed for file, status in snapshot.files.items()}
        for file, time in changed.items():
            if not is_code_file(file):
                self._newest_config = max(self._newest_config, (time, file))
            # gunicorn runs its `__config__` again at each reload.
            elif self._loaded.get(file, "__config__") != "__config__":
                _check_unchanged(time, file, self._loaded[file])
        self._prefixes += (path + os.sep,)
        self._changed = self._changed | changed
        self._variables |= snapshot.variables
        return snapshot.digest


def find_release(root: str, defined: float, find_folder: FindFolder) -> Release:
    """Return the release of the project in *root*. Thread-safe.

    Args:
        root: the project's folder or archive.
        defined: the monotonic time at which the function was memoized.
        find_folder: called if the host's saved snapshot is needed.
    """
    release = _releases.get(root)
    if release is None or not release.is_current(defined):
        if len(_releases) >= MAX_RELEASES:
            _releases.clear()
        release = _releases[root] = Release(root, find_folder)
    return release


def forget_releases() -> None:
    """Start afresh, as a forked worker must: the files may be newer than its master."""
    _releases.clear()
    snapshots.reset()
    forget_installations()
    forget_templates()
    import_times.advance()


call_after_fork(forget_releases)


def _normalize(file: str) -> str:
    """Remove the `..` that an entry of `sys.path` may have."""
    return os.path.normpath(file) if f".{os.sep}" in file else file


def _get_last_import() -> object:
    """Return the newest spec. Importing or reloading moves a module to the end."""
    with suppress(RuntimeError):  # Another thread is importing.
        module = next(reversed(sys.modules.values()))
        return get_namespace(module).get("__spec__") or object()
    return object()


def _check_unchanged(changed: float, file: str, module: str) -> None:
    import_times.check_unchanged(changed, file, module, "set release=")

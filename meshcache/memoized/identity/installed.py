"""Digests of installed packages, which are equal for equal installations anywhere.

A distribution counts by its name, its version and the hashes of its Python files, which
the installer has listed in `RECORD`. The other lines there differ between machines.
`importlib.metadata` is not used, because importing it takes longer than all of this.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final, final
from urllib.parse import unquote, urlsplit

from xxhash import xxh3_128_hexdigest

from meshcache.memoized.identity.imports import import_times
from meshcache.memoized.identity.snapshots import FindFolder, recall, snapshots

_INSTALLED_FILE: Final = re.compile(r"(.*(?:site|dist)-packages)[/\\](.+)")
_SEPARATORS: Final = re.compile(r"[-_.]+")
_REQUIREMENT: Final = re.compile(rb"\nRequires-Dist: *([\w.-]+)(.*)")
_FOR_DEVELOPERS: Final = re.compile(rb"extra *== *.(dev|doc|lint|test|typ)")
_MACHINE_SPECIFIC: Final = b"../", b"__editable__"
"""Scripts and the finders of editable installs, which hold absolute paths."""
_BUILD_REPORT: Final = b"/__config__.py,"
"""Where numpy and scipy describe the compiler and the processor of their build."""


def _read(path: str) -> bytes:
    with suppress(OSError), open(path, "rb", buffering=0) as file:  # noqa: PTH123
        return file.read()
    return b""


def _normalize(name: str) -> str:
    return _SEPARATORS.sub("_", name).lower()


@final
class _Distribution:
    """One `.dist-info` or `.egg-info` in a folder of installed packages."""

    def __init__(self, folder: str, entry: str) -> None:
        name, _, version = entry.rpartition(".")[0].partition("-")
        self.name: Final = _normalize(name)
        self.path: Final = f"{folder}/{entry}"
        self._version: Final = version
        self._record: Final = f"{self.path}/RECORD"

    @cached_property
    def changed(self) -> float:
        """The time of its installation."""
        for path in self._record, self.path:
            with suppress(OSError):
                return os.stat(path).st_ctime  # noqa: PTH116 - several times faster
        return 0.0

    @cached_property
    def digest(self) -> str:
        """Identifies its code."""
        lines = sorted(self._list_code())
        return f"{self.name} {self._version} {xxh3_128_hexdigest(b''.join(lines))}"

    @cached_property
    def requirements(self) -> list[str]:
        """The names of what it needs or can use, except tools for its developers."""
        metadata = _read(f"{self.path}/METADATA") or _read(f"{self.path}/PKG-INFO")
        found = _REQUIREMENT.findall(metadata.partition(b"\n\n")[0])
        if not found and self.path.endswith(".egg-info"):
            found = _parse_egg_requirements(_read(f"{self.path}/requires.txt"))
        return [
            _normalize(name.decode())
            for name, condition in found
            if not _FOR_DEVELOPERS.search(condition)
        ]

    @cached_property
    def editable_project(self) -> str | None:
        """The folder that it was installed from as editable, by PEP 610."""
        if b'"editable"' in (origin := _read(f"{self.path}/direct_url.json")):
            with suppress(ValueError, LookupError, TypeError, AttributeError):
                fields = json.loads(origin)
                if fields["dir_info"]["editable"]:
                    return _parse_file_url(fields["url"])
        return None

    def has_package(self, package: str) -> bool:
        """Return whether an `.egg-info` names a top-level package as its own."""
        return os.fsencode(package) in _read(f"{self.path}/top_level.txt").split()

    def has_file(self, path: str) -> bool:
        """Return whether `RECORD` lists a relative path."""
        return b"\n%b," % os.fsencode(path) in b"\n" + _read(self._record)

    def check_unchanged(self) -> None:
        """Raise ValueError if this process may have imported an earlier version."""
        if import_times.is_after_start(self.changed):
            paths = map(os.fsdecode, self._list_code())
            for package in {self.name, *map(_get_package, paths)} & sys.modules.keys():
                import_times.check_unchanged(self.changed, self.path, package)

    def _list_code(self) -> list[bytes]:
        return [
            line
            for line in _read(self._record).splitlines()
            if line.find(b".py,") > 0
            and not line.startswith(_MACHINE_SPECIFIC)
            and line.find(_BUILD_REPORT) < 0
        ]


def _parse_egg_requirements(text: bytes) -> list[tuple[bytes, bytes]]:
    """Return the names in a `requires.txt`, with the conditions of their sections."""
    found, condition = [], b""
    for line in text.splitlines():
        if line.startswith(b"["):
            condition = b'extra == "' + line[1:]
        elif name := re.match(rb"[\w.-]+", line):
            found.append((name[0], condition))
    return found


def _parse_file_url(url: str) -> str:
    path = unquote(urlsplit(url).path)
    return os.path.normpath(path.removeprefix("/") if os.name == "nt" else path)


def _get_package(path: str) -> str:
    return path.partition("/")[0].partition(".")[0]


@lru_cache(maxsize=32)
def _scan_folder(folder: str, _changed: int) -> list[_Distribution]:
    entries = sorted(os.listdir(folder))  # noqa: PTH208 - several times faster
    suffixes = ".dist-info", ".egg-info"
    return [_Distribution(folder, e) for e in entries if e.endswith(suffixes)]


def forget_installations() -> None:
    """Read the installed packages again at the next use."""
    _scan_folder.cache_clear()


def _list_distributions(folders: Iterable[str]) -> dict[str, _Distribution]:
    """Return the distributions by name. As for imports, the first folder wins."""
    found: dict[str, _Distribution] = {}
    for folder in map(os.path.normpath, folders):
        if folder.endswith(("site-packages", "dist-packages")):
            with suppress(OSError):
                listed = _scan_folder(folder, Path(folder).stat().st_ctime_ns)
                found = {each.name: each for each in listed} | found
    found.pop("meshcache", None)  # Its version does not affect results.
    return found


def list_editable_projects(import_folders: Iterable[str]) -> list[str]:
    """Return the editable installs that use an import hook instead of `sys.path`."""
    covered = [folder + os.sep for folder in map(os.path.realpath, import_folders)]
    found = _list_distributions(map(str, sys.path)).values()
    return sorted(
        project
        for project in filter(None, (each.editable_project for each in found))
        if os.path.isdir(project)  # noqa: PTH112 - it never raises
        and not any(f.startswith(os.path.realpath(project) + os.sep) for f in covered)
    )


def describe_installation(find_folder: FindFolder) -> str:
    """Return a digest of all installed distributions.

    Raises:
        ValueError: one was replaced after this process may have imported it.
    """
    found = _list_distributions(map(str, sys.path)).values()
    started = import_times.find_earliest_start()
    for each in found:
        if each.changed > started:
            each.check_unchanged()

    def compute() -> list[str]:
        return [xxh3_128_hexdigest(ascii(sorted(d.digest for d in found)).encode())]

    times, paths = [each.changed for each in found], [each.path for each in found]
    return recall(find_folder(), sys.prefix, times, compute, "\0".join(paths))[0]


def describe_libraries(
    modules: Mapping[str, str], find_folder: FindFolder
) -> list[tuple[str, str]]:
    """Return the name and a digest of each module's library, with its requirements.

    Args:
        modules: the names of installed modules, by file.
        find_folder: returns the folder for the host's saved digests.

    Raises:
        ValueError: a library was replaced after this process may have imported it.
    """
    parts = set[tuple[str, str]]()
    for file, module in modules.items():
        if (match := _INSTALLED_FILE.fullmatch(file)) is None:
            continue
        folder, path = match[1], match[2].replace(os.sep, "/")
        package, known = _get_package(path), _list_distributions([folder, *sys.path])
        name = _normalize(package)
        likely_first = sorted(known.values(), key=lambda each: name not in each.name)
        owner = next((each for each in likely_first if each.has_file(path)), None)
        if owner is None:  # There is no RECORD, so the files themselves are read.
            snapshot = snapshots.get(f"{folder}/{path.partition('/')[0]}", find_folder)
            for each, status in snapshot.files.items():
                import_times.check_unchanged(status.changed, each, module)
            parts.add((f"the library {package}", snapshot.digest))
            owner = next(
                (each for each in likely_first if each.has_package(package)), None
            )
        needed = _list_needed(name if owner is None else owner.name, known)
        parts.add((f"the library {package}", ",".join(sorted(needed))))
    return sorted(parts)


def _list_needed(name: str, known: Mapping[str, _Distribution]) -> list[str]:
    """Return the digests of a distribution and of all that it requires."""
    needed: dict[str, str] = {}
    pending = [name]
    for each in pending:
        if each in known and each not in needed:
            known[each].check_unchanged()
            needed[each] = known[each].digest
            pending += known[each].requirements
    return list(needed.values())

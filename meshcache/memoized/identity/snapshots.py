"""The digest of a project's code and configuration files.

The first process of a host reads the files, and saves the result beside the store. The
others only check the files' sizes and times.
"""

from __future__ import annotations

import json
import marshal
import os
import re
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import MAGIC_NUMBER
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias, final

from xxhash import xxh3_64_hexdigest, xxh3_64_intdigest, xxh3_128

from meshcache.clock import read_wall_time
from meshcache.memoized.identity import variables
from meshcache.memoized.identity.project import (
    is_code_file,
    is_release_path,
    list_files,
)
from meshcache.threads import allocate_lock

FindFolder: TypeAlias = Callable[[], Path | None]
"""Returns a folder that the processes of this host share, if there is one."""

MAX_SNAPSHOTS: Final = 256
MAX_SAVED_SNAPSHOTS: Final = 16
TIMESTAMP_RESOLUTION: Final = 0.05
"""Seconds within which a second write may leave a file's times unchanged."""

_PYC_HEADER_BYTES: Final = 16
_ABSOLUTE_PATH: Final = re.compile(rb"""/(?<=["']/)[\w/-]*+\.[\w./-]++(?=["'])""")


class _Status(NamedTuple):
    size: int
    modified: float
    changed: float


@dataclass(frozen=True)
class Snapshot:
    """The files below one root.

    Attributes:
        digest: of their relative paths and contents.
        variables: the names and prefixes of environment variables in their code, and
            its absolute paths.
        files: the status of each when it was read.
        is_reusable: whether any later write would change that status.
    """

    digest: str
    variables: frozenset[str]
    files: dict[str, _Status]
    is_reusable: bool


@final
class _Snapshots:
    """This process's latest snapshot of each root. Thread-safe."""

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._by_root: dict[str, Snapshot] = {}

    def reset(self) -> None:
        """Drop the snapshots, and the lock, which a thread of a parent may hold."""
        self._lock = allocate_lock()
        self._by_root = {}

    def get(self, root: str, find_folder: FindFolder) -> Snapshot:
        """Return a current snapshot of a folder, an archive or a single file."""
        known = self._by_root.get(root)
        if known and known.is_reusable and known.files == _read_statuses(known.files):
            return known
        folder = find_folder() if Path(root).is_dir() else None
        with self._lock:
            snapshot = self._by_root.get(root)
            if snapshot is None or snapshot is known:
                if len(self._by_root) >= MAX_SNAPSHOTS:
                    self._by_root.clear()
                snapshot = self._by_root[root] = _take_snapshot(root, folder)
            return snapshot


snapshots: Final = _Snapshots()


def _read_statuses(files: Iterable[str]) -> dict[str, _Status]:
    statuses = {}
    for file in files:
        try:
            status = os.stat(file)  # noqa: PTH116 - several times faster
        except OSError:
            continue
        # Deployment tools preserve the modification time, but not the change time.
        changed = status.st_ctime if os.name == "posix" else status.st_mtime
        statuses[file] = _Status(status.st_size, status.st_mtime, changed)
    return statuses


def _take_snapshot(root: str, folder: Path | None) -> Snapshot:
    limit = read_wall_time() - TIMESTAMP_RESOLUTION
    files = _read_statuses(list_files(root))
    is_reusable = all(status.changed < limit for status in files.values())
    times = chain.from_iterable(files.values())
    digest, *names = recall(
        folder if is_reusable else None,
        root,
        times,
        lambda: _read_files(root, files),
        "\0".join(files),
    )
    return Snapshot(digest, frozenset(names), files, is_reusable)


def recall(
    folder: Path | None,
    subject: str,
    times: Iterable[float],
    compute: Callable[[], list[str]],
    details: str = "",
) -> list[str]:
    """Return the result of *compute*, which the processes of a host save in *folder*.

    A saved result is used if the other arguments are the same as when it was computed.
    """
    if folder is None:
        return compute()
    slot = xxh3_64_intdigest(os.fsencode(subject)) % MAX_SAVED_SNAPSHOTS
    saved = folder / f"release-{slot}"
    numbers = array("d", times).tobytes()
    signature = xxh3_64_hexdigest(os.fsencode(f"{subject}\0{details}") + numbers)
    with suppress(OSError, ValueError):
        match json.loads(saved.read_bytes()):
            case [known, str(text)] if known == signature:
                return text.split(" ")
    words = compute()
    with suppress(OSError):  # A partial or interleaved write is not valid JSON.
        descriptor = os.open(saved, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(json.dumps([signature, " ".join(words)]).encode())
    return words


def _read_files(root: str, files: Iterable[str]) -> list[str]:
    """Return the digest of *files*, then the variables and paths that they name."""
    digest, names = xxh3_128(), set[str]()
    for name, whole in _read_contents(root, files):
        content = whole
        if name.endswith(".py"):
            names |= variables.find_in_source(content)
            names.update(path.decode() for path in _ABSOLUTE_PATH.findall(content))
        elif name.endswith(".pyc"):
            content = whole[_PYC_HEADER_BYTES:]  # The header has the time of the build.
            if whole.startswith(MAGIC_NUMBER):
                with suppress(EOFError, ValueError, TypeError):
                    code = marshal.loads(content)  # noqa: S302 - the project's own code
                    names |= variables.find_in_bytecode(code)
        digest.update(b"%b\0%d\0" % (os.fsencode(name), len(content)))
        digest.update(content)
    return [digest.hexdigest(), *names]


def _read_contents(root: str, files: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and the content of each file or archive member."""
    for file in files:
        if file == root and not is_code_file(file):
            import zipfile  # noqa: PLC0415 - slow to import, rarely used

            if zipfile.is_zipfile(root):
                with zipfile.ZipFile(root) as archive:
                    for name in sorted(filter(is_release_path, archive.namelist())):
                        yield name, archive.read(name)
                return
        # This process cannot depend on a file that it may not read.
        with suppress(OSError), open(file, "rb", buffering=0) as opened:  # noqa: PTH123
            yield file[len(root) :] or Path(file).name, opened.read()

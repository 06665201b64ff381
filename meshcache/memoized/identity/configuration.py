"""The configuration files that code names, wherever they are mounted.

Code often joins a path from parts, so a name is looked for in every folder that the
same code names. Counting a file that it does not read only costs loads.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from meshcache.memoized.identity.imports import import_times
from meshcache.memoized.identity.project import MAX_NAME_LENGTH
from meshcache.memoized.identity.snapshots import snapshots

MAX_FOLDERS: Final = 32
MAX_TEXTS: Final = 256


def list_folders(known: Iterable[str], texts: Collection[str]) -> list[str]:
    """Return the *known* folders, and those that one or two of the *texts* lead to."""
    short = sorted(text for text in texts if 0 < len(text) <= MAX_NAME_LENGTH)
    absolute = filter(os.path.isabs, [*known, *map(os.path.expanduser, short)])
    bases = list(filter(os.path.isdir, dict.fromkeys(absolute)))[:MAX_FOLDERS]
    below = (f"{base}/{text}" for base in bases for text in short[:MAX_TEXTS])
    return bases + list(filter(os.path.isdir, below))[:MAX_FOLDERS]


def find_files(name: str, folders: Iterable[str]) -> list[str]:
    """Return the files that a path, or the end of one, may refer to."""
    whole = os.path.expanduser(name)  # noqa: PTH111 - it never raises
    if os.path.isabs(whole) and os.path.isfile(whole):  # noqa: PTH113, PTH117
        return [whole]
    return list(filter(os.path.isfile, (f"{folder}/{name}" for folder in folders)))


def digest_files(files: Iterable[str], module: str) -> str:
    """Return a digest of the contents of *files*.

    Raises:
        ValueError: a file has changed since *module* may have read it.
    """
    digests = set[str]()
    for file in files:
        snapshot = snapshots.get(file, lambda: None)
        remedy = f"list {Path(file).name} in per_worker"
        for status in snapshot.files.values():
            import_times.check_unchanged(status.changed, file, module, remedy)
        digests.add(snapshot.digest)
    return ",".join(sorted(digests))

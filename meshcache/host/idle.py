"""List the stores that no process uses, and that take up memory while they linger."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from meshcache.config.runtime_dir import is_secure
from meshcache.config.system import IS_POSIX
from meshcache.host.stores import is_unused

_FOLDER: Final = re.compile(r"(.+?)(?:%40[0-9a-f]{16}\+*)?\.[0-9]+")
"""A cluster's name, the digest of its secret, and the layout."""
_MAX_NAMED: Final = 5


class IdleStore(NamedTuple):
    """An unused store, and the bytes that it takes up."""

    cluster: str
    folder: Path
    size: int

    def __str__(self) -> str:
        return f"{self.cluster!r} ({self.size / 1e6:.0f} MB)"


def list_idle_stores(user: Path) -> list[IdleStore]:
    """Return the unused stores in a user's directory, the largest first."""
    found = []
    for folder in user.glob("*") if IS_POSIX else ():
        match = _FOLDER.fullmatch(folder.name)
        if match and is_secure(folder) and is_unused(folder):
            with suppress(OSError):  # It has just been removed.
                size = sum(512 * file.stat().st_blocks for file in folder.iterdir())
                found.append(IdleStore(unquote(match[1]), folder, size))
    return sorted(found, key=lambda store: store.size, reverse=True)


def describe_idle_stores(own: Path) -> str:
    """Return sentences to append about the unused stores beside *own*, if any."""
    stores: list[IdleStore] = []
    with suppress(OSError):
        stores = [s for s in list_idle_stores(own.parent) if s.folder.stem != own.stem]
    if not stores:
        return ""
    names = ", ".join(map(str, stores[:_MAX_NAMED]))
    if len(stores) > _MAX_NAMED:
        names += f" and {len(stores) - _MAX_NAMED} more"
    return (
        f" Other clusters have idle stores here: {names}. `meshcache clean CLUSTER` "
        "removes one."
    )

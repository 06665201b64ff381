"""The names of the tags that this process has used, for `meshcache explain`.

An entry has only their hashes. Reports would be many times larger with the names, so a
report has them only just after a command has left its request in the store's folder.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.clock import read_wall_time

MAX_NAMES: Final = 2000
"""Of the declared tags, and of each of two generations of the others."""
MAX_NAME_LENGTH: Final = 100
REQUEST_SECONDS: Final = 5.0

_REQUEST: Final = "tags-wanted"

_declared: Final[dict[int, str]] = {}
_recent: Final[list[dict[int, str]]] = [{}, {}]


def remember_tag(hashed: int, name: str, *, is_declared: bool = False) -> int:
    """Record a tag's name, and return its hash. Racing threads may lose a name."""
    names = _declared if is_declared and len(_declared) < MAX_NAMES else _recent[0]
    names[hashed] = name[:MAX_NAME_LENGTH]
    if len(_recent[0]) >= MAX_NAMES:
        _recent[:] = {}, _recent[0]
    return hashed


def request_tags(folder: Path) -> None:
    """Have the processes of the store in *folder* report their tags for a moment."""
    with suppress(OSError):
        (folder / _REQUEST).touch(0o600)


def list_requested_tags(folder: Path | None) -> Iterable[tuple[int, str]]:
    """Return the hashes and names of this process's tags, if they are wanted."""
    with suppress(OSError):
        asked_at = folder and (folder / _REQUEST).stat().st_mtime
        if asked_at and abs(read_wall_time() - asked_at) < REQUEST_SECONDS:
            return [*(_recent[1] | _recent[0] | _declared).items()]
    return []

"""Keep a worker from mixing two versions of meshcache.

A server's master may import meshcache for its workers, and a reload does not import it
again. After an upgrade, a new worker would therefore have the old version's core, and
read the rest, such as Django's backend, from the new version's files.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, final

_INSTALLED: Final = [*Path(__file__).parents[2].glob("meshcache-*.dist-info")]
"""The installer's folder, whose name has the version. A checkout has none."""


@final
class _Refusal:
    """A finder for `sys.meta_path` that refuses the rest of this package."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _: object = None, /) -> None:
        # Frameworks also look for modules that do not exist, such as `models`.
        if name.startswith("meshcache.") and PathFinder.find_spec(name, path):
            raise ImportError(
                f"cannot import {name}: another version of meshcache has been "
                "installed since this server imported it. Restart the server, because "
                "a reload keeps the version of its master."
            )


def refuse_mixed_versions() -> None:
    """After a fork, refuse further imports of this package if it was replaced."""
    if not all(map(Path.exists, _INSTALLED)):
        sys.meta_path.insert(0, _Refusal)

"""Warn if a worker mixes two versions of meshcache.

A server's master may import meshcache for its workers, and a reload does not import it
again. After an upgrade, a new worker therefore has the old version's core, and reads
the rest, such as Django's backend, from the new version's files. That may well work
until the restart, whereas a refusal would make gunicorn end its healthy workers too.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, final

from meshcache.lifecycle.servers.signals import warn_once

_INSTALLED: Final = [*Path(__file__).parents[2].glob("meshcache-*.dist-info")]
"""The installer's folder, whose name has the version. A checkout has none."""


@final
class _Watcher:
    """A finder for `sys.meta_path` that finds nothing, but sees each import."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _: object = None, /) -> None:
        # Frameworks also look for modules that do not exist, such as `models`.
        if name.startswith("meshcache.") and PathFinder.find_spec(name, path):
            warn_once(
                "Another version of meshcache has been installed since this server "
                "imported it, so this worker mixes the two, and may fail. Restart the "
                "server, because a reload keeps the version of its master."
            )


def watch_for_mixed_versions() -> None:
    """After a fork, warn of further imports of this package if it was replaced."""
    if not all(map(Path.exists, _INSTALLED)):
        sys.meta_path.insert(0, _Watcher)

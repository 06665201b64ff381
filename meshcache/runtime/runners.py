"""Choose the runner that this platform supports, and import it when it is needed.

The engine and its sockets take long to import, and a command that uses no cache
needs neither. They are imported when a node starts, or sooner if that could be too
late: workers share what was imported before a fork, and a process that drops root may
lose access to the files. A running node imports no further module of the package.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

from meshcache import native
from meshcache.config import Config
from meshcache.forks import delay_forks
from meshcache.host.locks import SUPPORTED
from meshcache.logs import Logger
from meshcache.runtime.runtime import EventCallback, Runner, StoreChanged

_NODE_MODULES: Final = (
    "meshcache.runtime.cluster" if SUPPORTED else "meshcache.runtime.local",
    "meshcache.runtime.metrics.environment",
    "meshcache.runtime.metrics.report",
)

_PROCESS_LOCAL: Final = (
    "This platform has no POSIX shared memory, so meshcache caches within this process "
    "only: other processes see neither its values nor its invalidations, and seeds and "
    "gateways are ignored. To share a cache, use Linux, WSL or a container."
)
_EXTENSION_MISSING: Final = (
    "The compiled extension is missing, so meshcache runs in pure Python, which is "
    "slower. Reinstall it with a C compiler and the Python headers, or set "
    "MESHCACHE_NATIVE=no to accept this."
)

_log = Logger("meshcache.node")


def create_runner(
    config: Config,
    on_event: Callable[[EventCallback | StoreChanged], None],
    *,
    lazy: bool = False,
    is_passive: bool = False,
) -> Runner:
    """Start a cluster member, or a process-local node where there can be none."""
    import_node_modules()
    if not SUPPORTED:
        from meshcache.runtime.local import LocalRunner  # noqa: PLC0415

        _warn_once(_PROCESS_LOCAL)
        return LocalRunner(config, on_event)
    from meshcache.runtime.cluster import ClusterRunner  # noqa: PLC0415

    if describe_extension() == _EXTENSION_MISSING:
        _warn_once(_EXTENSION_MISSING)
    native.adopt_forks()
    return ClusterRunner(config, on_event, lazy=lazy).start(is_passive=is_passive)


def describe_extension() -> str | None:
    """Return why the compiled extension is not in use, or None if it is."""
    if native.built:
        return None
    if not SUPPORTED:
        return "The compiled extension is not available on this platform."
    if os.environ.get("MESHCACHE_NATIVE", "").strip().lower() in native.REFUSALS:
        return "The compiled extension is turned off by MESHCACHE_NATIVE."
    return _EXTENSION_MISSING


@cache
def _warn_once(message: str) -> None:
    _log.warning(message)


@cache
def import_node_modules() -> None:
    """Import all that a running node needs of this package."""
    with delay_forks():
        for name in _NODE_MODULES:
            import_module(name)


def _may_lose_access() -> bool:
    """Return whether this process is root, and other users cannot read the package."""
    if not SUPPORTED or os.geteuid():
        return False
    file = Path(__file__)
    try:
        is_reachable = all(each.stat().st_mode & stat.S_IXOTH for each in file.parents)
        return not (is_reachable and file.stat().st_mode & stat.S_IROTH)
    except OSError:  # It is in an archive.
        return True


def import_ahead() -> None:
    """Import a node's modules now, or before a fork, if its start could be too late."""
    # uWSGI forks without Python's handlers, and gunicorn's hooks may call `gc.freeze`.
    if {"gunicorn", "uwsgi"} & sys.modules.keys() or _may_lose_access():
        import_node_modules()
    elif SUPPORTED:
        os.register_at_fork(before=import_node_modules)

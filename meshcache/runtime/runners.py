"""Choose the runner that this platform supports, and report what it lacks."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from typing import Final

from meshcache import native
from meshcache.config import Config
from meshcache.host.locks import SUPPORTED
from meshcache.logs import Logger
from meshcache.model import ProcessKind
from meshcache.runtime.cluster import ClusterRunner
from meshcache.runtime.local import LocalRunner
from meshcache.runtime.runtime import EventCallback, Runner, StoreChanged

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
    kind: ProcessKind = ProcessKind.SERVING,
    *,
    lazy: bool = False,
    is_passive: bool = False,
) -> Runner:
    """Start a cluster member, or a process-local node where there can be none.

    *lazy* is how earlier releases said `ProcessKind.SCRIPT`.
    """
    kind = ProcessKind.SCRIPT if lazy else kind
    if not SUPPORTED:
        _warn_once(_PROCESS_LOCAL)
        return LocalRunner(config, on_event)
    if describe_extension() == _EXTENSION_MISSING:
        _warn_once(_EXTENSION_MISSING)
    native.adopt_forks()
    return ClusterRunner(config, on_event, kind).start(is_passive=is_passive)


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

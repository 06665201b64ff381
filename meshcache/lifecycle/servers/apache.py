"""Apache with mod_wsgi, which kills its daemons 3 s after it has told them to stop.

It starts new ones only afterwards, also for a reload, so a daemon waits for nothing.
`atexit` runs only once all requests have ended, which may be too late.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any, Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.lifecycle.servers.signals import (
    warn_once,
)
from meshcache.lifecycle.shutdown import Expect, Notice

KILL_SECONDS: Final = 3.0
SHUTDOWN_SECONDS: Final = 5.0
"""What Apache allows a daemon, and what one that restarts itself allows by default."""

MAX_HANDOVER_BYTES: Final = 20_000_000
"""What a busy machine can hand over in that time; see docs/internals/benchmarks.md."""


@final
class _Stop:
    deadline = NEVER


def is_mod_wsgi() -> bool:
    """Return whether Apache runs this process. Only its workers load applications."""
    return hasattr(sys.modules.get("mod_wsgi"), "process_group")


@cache
def call_at_shutdown(drain: Callable[[], None]) -> None:
    """Have mod_wsgi call *drain* as soon as it begins to stop this process."""
    module: Any = sys.modules.get("mod_wsgi")

    def on_shutdown(*_: object, shutdown_reason: str = "", **__: object) -> None:
        if module.process_group:  # Otherwise it is embedded, and no daemon.
            is_told = shutdown_reason in {"", "shutdown_signal"}
            _Stop.deadline = monotonic() + (
                KILL_SECONDS if is_told else SHUTDOWN_SECONDS
            )
        drain()

    if hasattr(module, "subscribe_shutdown"):
        module.subscribe_shutdown(on_shutdown)


def read_notice() -> Notice | None:
    """Return the notice of a process of Apache."""
    return Notice(Expect.NOTHING, _Stop.deadline) if is_mod_wsgi() else None


def warn_of_large_cache(measure_bytes: Callable[[], int]) -> None:
    """Warn if a host without backups has more than it could hand over in a stop."""
    if is_mod_wsgi() and measure_bytes() > MAX_HANDOVER_BYTES:
        warn_once(
            f"This host has over {MAX_HANDOVER_BYTES // 10**6} MB of entries, and "
            f"Apache allows {KILL_SECONDS:.0f} s to hand them over, in a reload as in "
            "a stop. The least-read ones may then be lost. Keep backups (replicas=1) "
            "if the cache has sessions."
        )

"""Apache with mod_wsgi, which kills its daemons 3 s after it has told them to stop.

It starts new ones only afterwards, also for a reload, so a daemon waits for nothing.
`atexit` runs only once all requests have ended, which may be too late.

Only a stop of Apache gets a deadline. After a reload, the next daemon serves what
the last one could not hand over, whereas a cutoff would drop it. mod_wsgi does not say
which it is, but only in a stop has Apache removed its pid file by then.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.lifecycle.servers.signals import rely_on
from meshcache.lifecycle.shutdown import Expect, Notice
from meshcache.logs import Logger

KILL_SECONDS: Final = 3.0

MAX_HANDOVER_BYTES: Final = 20_000_000
"""What a busy machine can hand over in that time; see docs/internals/benchmarks.md."""

_PID_FILES: Final = (
    "/run/apache2/apache2.pid",
    "/run/httpd/httpd.pid",
    "/usr/local/apache2/logs/httpd.pid",
)

_log = Logger("meshcache.node")


@final
class _Stop:
    deadline = NEVER


def is_mod_wsgi() -> bool:
    """Return whether Apache runs this process. Only its workers load applications."""
    return hasattr(sys.modules.get("mod_wsgi"), "process_group")


@cache
@rely_on("mod_wsgi")
def call_at_shutdown(drain: Callable[[], None]) -> None:
    """Have mod_wsgi call *drain* as soon as it begins to stop this process."""
    module = sys.modules["mod_wsgi"]
    pid_file = _find_pid_file() if module.process_group else None

    def on_shutdown(*_: object, **__: object) -> None:
        if pid_file is not None and not pid_file.exists():
            _Stop.deadline = monotonic() + KILL_SECONDS
        drain()

    module.subscribe_shutdown(on_shutdown)


def _find_pid_file() -> Path | None:
    for path in map(Path, (os.environ.get("APACHE_PID_FILE", ""), *_PID_FILES)):
        with suppress(OSError, ValueError):
            if int(path.read_bytes()) == os.getppid():
                return path
    return None


def read_notice() -> Notice | None:
    """Return the notice of a process of Apache."""
    return Notice(Expect.NOTHING, _Stop.deadline) if is_mod_wsgi() else None


def warn_of_large_cache(measure_bytes: Callable[[], int]) -> None:
    """Warn if a host without backups has more than it could hand over in a stop."""
    if is_mod_wsgi() and measure_bytes() > MAX_HANDOVER_BYTES:
        _log.warn_once(
            f"This host has over {MAX_HANDOVER_BYTES // 10**6} MB of entries, and "
            f"Apache allows {KILL_SECONDS:.0f} s to hand them over, in a reload as in "
            "a stop. Visitors may then miss some of them. Keep backups (replicas=1) "
            "if the cache has sessions."
        )

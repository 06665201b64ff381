"""When modules were imported, to tell whether their files still match the process."""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import Final, final

from meshcache.clock import read_wall_time

MAX_SKEW: Final = 86_400.0
"""Seconds by which a file server's clock may be ahead of this machine's. A file with a
later date was written before this machine's clock went wrong."""

PYTHON_SHARE: Final = 0.9
"""Of the CPU time that a process has used; the rest may be a shell's before `exec`."""


def _read_process_age() -> float:
    """Return a lower bound for the seconds since this Python program started."""
    if sys.platform == "linux":
        try:
            with open("/proc/self/stat", "rb") as file:  # noqa: PTH123
                fields = file.read().rpartition(b")")[2].split()
            started = (int(fields[19]) + 1) / os.sysconf("SC_CLK_TCK")
            age = time.clock_gettime(time.CLOCK_BOOTTIME) - started
            # The start time survives `exec`. A process that has had children may have
            # been an entrypoint's shell, which wrote files before the program began.
            return min(age, _estimate_program_age()) if int(fields[8]) else age
        except (OSError, ValueError, IndexError):
            pass
    return time.thread_time()


def _estimate_program_age() -> float:
    """Return the seconds for which Python is known to have run in this process."""
    record = logging.LogRecord("", 0, "", 0, "", None, None)
    since_logging = record.relativeCreated / 1000  # Servers import that module early.
    return max(since_logging, PYTHON_SHARE * time.thread_time())


def _read_uptime() -> float:
    """Return a clock that neither a correction of the date nor a test moves."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return read_wall_time() if clock is None else time.clock_gettime(clock)


@final
class ImportTimes:
    """Lower bounds for the uptime at which each module was imported."""

    def __init__(self) -> None:
        age, now = _read_process_age(), _read_uptime()
        self._started = self._checkpoint = now - age
        self._booted_at = read_wall_time() - now
        self._earlier_modules: dict[str, float] = {}
        self.advance()

    def advance(self) -> None:
        """Record that the modules not yet loaded will be imported after now."""
        loaded = dict.fromkeys(sys.modules, self._checkpoint)
        self._earlier_modules = loaded | self._earlier_modules
        self._checkpoint = _read_uptime()

    def find_earliest_start(self) -> float:
        """Return a Unix time up to which `is_after_start` is false."""
        return self._started + min(self._booted_at, read_wall_time() - _read_uptime())

    def is_after_start(self, changed: float) -> bool:
        """Return whether this process, or an ancestor by fork, ran at a Unix time."""
        return self._is_since(changed, self._started)

    def _is_since(self, changed: float, uptime: float) -> bool:
        """Compare by the clock that the process started with, and by today's."""
        now = _read_uptime()
        return any(
            uptime < changed - booted_at < now + MAX_SKEW
            for booted_at in (self._booted_at, read_wall_time() - now)
        )

    def check_unchanged(
        self, changed: float, file: str, module: str, remedy: str = ""
    ) -> None:
        """Raise ValueError if *file* changed after *module* may have been imported."""
        if self._is_since(changed, self._earlier_modules.get(module, self._checkpoint)):
            other = remedy and f", or {remedy} if the application writes that file"
            raise ValueError(
                f"{file} changed after this process started; restart the process{other}"
            )


import_times: Final = ImportTimes()

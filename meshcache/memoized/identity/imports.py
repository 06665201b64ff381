"""When modules were imported, to tell whether their files still match the process."""

from __future__ import annotations

import os
import sys
import time
from typing import Final, final


def _read_process_age() -> float:
    """Return a lower bound for the seconds since this process started."""
    if sys.platform == "linux":
        try:
            with open("/proc/self/stat", "rb") as file:  # noqa: PTH123
                fields = file.read().rpartition(b")")[2].split()
            started = (int(fields[19]) + 1) / os.sysconf("SC_CLK_TCK")
            return time.clock_gettime(time.CLOCK_BOOTTIME) - started
        except (OSError, ValueError, IndexError):
            pass
    return time.thread_time()


@final
class ImportTimes:
    """Lower bounds for the Unix time at which each module was imported.

    Attributes:
        started: the time at which this process, or its oldest ancestor by fork, began.
    """

    def __init__(self) -> None:
        age = _read_process_age()
        self.started = self._checkpoint = time.time() - age
        self._earlier_modules: dict[str, float] = {}
        self.advance()

    def advance(self) -> None:
        """Record that the modules not yet loaded will be imported after now."""
        loaded = dict.fromkeys(sys.modules, self._checkpoint)
        self._earlier_modules = loaded | self._earlier_modules
        self._checkpoint = time.time()

    def get_earliest(self, module: str) -> float:
        """Return the earliest time at which *module* may have been imported."""
        return self._earlier_modules.get(module, self._checkpoint)

    def check_unchanged(
        self, changed: float, file: str, module: str, remedy: str = ""
    ) -> None:
        """Raise ValueError if *file* changed after *module* may have been imported."""
        if changed > self.get_earliest(module):
            other = remedy and f", or {remedy} if the application writes that file"
            raise ValueError(
                f"{file} changed after this process started; restart the process{other}"
            )


import_times: Final = ImportTimes()

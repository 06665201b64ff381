"""Reserve a quarter of the process's file descriptors for the application.

When only that quarter is left, a new link replaces an existing one. libzmq closes
sockets late, so usage can still grow; when an eighth is left, no connection is opened
or accepted.
"""

from __future__ import annotations

import errno
import os
import sys
from typing import Final, final

from meshcache.config.system import IS_POSIX, resource
from meshcache.logs import Logger

RESERVE_DIVISOR: Final = 4
HARD_RESERVE_DIVISOR: Final = 8

MIN_LIMIT: Final = 128
"""The reserve is computed as if the limit were at least this."""

DESCRIPTOR_DIRECTORY: Final = "/dev/fd"
"""Where Linux, macOS and the BSDs list a process's descriptors."""

DESCRIPTORS_PER_HOST: Final = 16
"""What one other host needs: five for the links, and some for requests."""

_log = Logger("meshcache.transport", defer=True)


def _count_open() -> int:
    # Since Linux 6.2, that is the size. A listing releases the GIL for every entry.
    if sys.platform == "linux" and (size := os.stat(DESCRIPTOR_DIRECTORY).st_size):  # noqa: PTH116
        return size
    with os.scandir(DESCRIPTOR_DIRECTORY) as found:
        return sum(1 for _ in found)


@final
class Descriptors:
    """Checks this process's descriptor usage."""

    def __init__(self) -> None:
        self._has_warned = False

    def are_scarce(self, divisor: int = RESERVE_DIVISOR) -> bool:
        """Return whether less than 1/*divisor* of the limit is free; warn once."""
        if not IS_POSIX:
            return False
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        try:
            used = _count_open()
        except OSError as error:
            if error.errno not in {errno.EMFILE, errno.ENFILE}:
                return False  # They are not listed here.
            used = limit
        left = limit - used
        short = (
            limit != resource.RLIM_INFINITY and left < max(limit, MIN_LIMIT) // divisor
        )
        if short and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this process has a limit of %d open files and is using %d, so each "
                "new connection to a member now closes another, which is slow and may "
                "fail; raise the limit (ulimit -n) by %d for each host of the "
                "cluster",
                limit,
                used,
                DESCRIPTORS_PER_HOST,
            )
        return short

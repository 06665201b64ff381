"""The modules that Windows lacks. Without them, each process has a cache of its own."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

__all__ = ["IS_POSIX", "fcntl", "resource", "termios"]

IS_POSIX: Final = hasattr(os, "geteuid")

if TYPE_CHECKING or IS_POSIX:
    import fcntl
    import resource
    import termios
else:
    fcntl = resource = termios = None

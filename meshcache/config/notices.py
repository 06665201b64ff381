"""Report a setting or an argument that does not do what it seems to.

These are log records, because `warnings.warn` would stop a program that runs with
`-W error`.
"""

from __future__ import annotations

from typing import Final

from meshcache.logs import Logger

_log: Final = Logger("meshcache.config")


def log_notice(message: str) -> None:
    """Log a warning, unless this process has logged it before."""
    _log.warn_once("%s", message)

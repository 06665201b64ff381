"""Find the addresses of other nodes, without contacting them.

These calls may block, so they never run on the I/O thread.
Results are not cached, because addresses change.
"""

from meshcache.discovery.directory import (
    Directories,
    Directory,
    DirectoryScan,
    NodeRecord,
)
from meshcache.discovery.seeds import addresses_of

__all__ = [
    "Directories",
    "Directory",
    "DirectoryScan",
    "NodeRecord",
    "addresses_of",
]

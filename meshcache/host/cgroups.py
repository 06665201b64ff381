"""Find the control groups that limit this process, in cgroup v1 and v2."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

MEMBERSHIPS: Final = Path("/proc/self/cgroup")
MOUNT: Final = Path("/sys/fs/cgroup")


class Cgroup(NamedTuple):
    """A folder that may have the files of a control group."""

    folder: Path
    is_v2: bool


def list_cgroups(controller: str) -> list[Cgroup]:
    """Return this process's groups for a controller, and their parents."""
    try:
        return _parse_memberships(MEMBERSHIPS.read_bytes(), MOUNT, controller)
    except OSError:
        return []


@lru_cache(maxsize=4)
def _parse_memberships(text: bytes, mount: Path, controller: str) -> list[Cgroup]:
    found: list[Cgroup] = []
    for line in os.fsdecode(text).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        base = mount / controller if controllers else mount
        # Within a container the path is often that of the host, and the files are at
        # the root.
        folder = base / path.strip("/")
        levels = {base, *(p for p in (folder, *folder.parents) if base in p.parents)}
        found += (Cgroup(level, not controllers) for level in levels)
    return found

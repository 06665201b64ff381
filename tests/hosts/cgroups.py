"""CPU limits for the hosts of a lab, as containers have them, with cgroup v1 or v2."""

from __future__ import annotations

import errno
import os
import time
from contextlib import suppress
from pathlib import Path

__all__ = ["CpuGroup", "why_no_limits"]

MOUNT = Path("/sys/fs/cgroup")
PERIOD_MICROSECONDS = 100_000
WEIGHT = 10
"""Times the default, so that a group gets its whole limit on a busy machine too."""
EXIT_SECONDS = 30.0


def find_parent() -> Path:
    """Return the cgroup nearest to this process whose children can have CPU limits."""
    paths = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), Path(path.lstrip("/")))
    if "cpu" in paths:
        own = MOUNT / "cpu" / paths["cpu"]
        # A container has its own group mounted as the root.
        return own if own.exists() else MOUNT / "cpu"
    own = paths.get("", Path())
    for path in (own, *own.parents):
        if "cpu" in (MOUNT / path / "cgroup.subtree_control").read_text().split():
            return MOUNT / path
    raise OSError("no cgroup above this process enables the cpu controller")


def why_no_limits() -> str | None:
    """Return why CPU limits cannot be set here, or None."""
    try:
        CpuGroup("try").close()
    except OSError as error:
        return f"no CPU limits here: {error}"
    return None


class CpuGroup:
    """A new cgroup, at first without a limit. Close it after ending its processes."""

    def __init__(self, name: str) -> None:
        self._folder = find_parent() / f"mc{os.getpid()}-{name}"
        self._folder.mkdir()
        self._is_v2 = (self._folder / "cgroup.controllers").exists()
        try:
            if self._is_v2:
                self._write("cpu.weight", 100 * WEIGHT)
            else:
                self._write("cpu.shares", 1024 * WEIGHT)
            self.set_limit(None)
        except OSError:
            self.close()
            raise

    def _write(self, name: str, value: object) -> None:
        (self._folder / name).write_text(str(value))

    @property
    def prefix(self) -> tuple[str, ...]:
        """What to put before a command to run it in this group."""
        script = 'echo 0 >"$1/cgroup.procs" && shift && exec "$@"'
        return "sh", "-c", script, "sh", str(self._folder)

    def set_limit(self, cores: float | None) -> None:
        """Limit the group to so many cores, or with None lift its limit."""
        quota = cores and round(cores * PERIOD_MICROSECONDS)
        if self._is_v2:
            self._write("cpu.max", f"{quota or 'max'} {PERIOD_MICROSECONDS}")
        else:
            self._write("cpu.cfs_period_us", PERIOD_MICROSECONDS)
            self._write("cpu.cfs_quota_us", quota or -1)

    def list_pids(self) -> list[int]:
        """Return the ids of the group's processes."""
        return [*map(int, (self._folder / "cgroup.procs").read_text().split())]

    def read_cpu_seconds(self) -> float:
        """Return the CPU time of its processes, and of their children that ended."""
        ticks = 0
        for pid in self.list_pids():
            with suppress(FileNotFoundError, ProcessLookupError):
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]
                ticks += sum(map(int, fields.split()[11:15]))  # utime to cstime.
        return ticks / os.sysconf("SC_CLK_TCK")

    def close(self) -> None:
        """Remove the group, as soon as its last process has exited."""
        end = time.monotonic() + EXIT_SECONDS
        while self._folder.exists():
            try:
                self._folder.rmdir()
            except OSError as error:
                if error.errno != errno.EBUSY or time.monotonic() > end:
                    raise
                time.sleep(0.05)

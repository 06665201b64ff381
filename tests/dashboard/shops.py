"""Run workers of `shop.py`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def run_worker(folder: Path, host: str) -> Iterator[Callable[[str], None]]:
    """Start a worker on *host*, and yield a function that has it run a command."""
    (folder / host).mkdir(0o700, exist_ok=True)
    line = [sys.executable, Path(__file__).with_name("shop.py"), folder / "db", host]
    environ = os.environ | {"MESHCACHE_ARENA_DIR": str(folder / host)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(line, env=environ, text=True, **pipes) as process:

        def run(command: str) -> None:
            print(command, file=process.stdin, flush=True)
            assert "done\n" == process.stdout.readline()

        try:
            yield run
        finally:
            process.kill()

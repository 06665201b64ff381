"""The README, the tutorial and the framework guides work word for word, twice.

A page's files are written, its servers started and its commands run in order, with
default settings. Each command must succeed and print what the page shows. Only
`pip install` is skipped, and ports are replaced by free ones.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```(python|console)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
PORT = re.compile(r"\b(8000|6379)\b")
SERVER = re.compile(r"\b(gunicorn -|uvicorn -|redis-server|rq worker|celery -)")
COMMAND_TIMEOUT = 120

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Shell:
    """A terminal whose only meshcache setting is a private runtime directory."""

    def __init__(self, folder: Path, free_port: Callable[[], int]) -> None:
        self.folder = folder / "checkout"
        self.folder.mkdir()
        self.cwd_file = folder / "cwd"
        self.server_log = folder / "servers.log"
        self.ports = {port: str(free_port()) for port in ("8000", "6379")}
        self.env = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k} | {
            "MESHCACHE_RUNTIME_DIR": str(folder),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
        }
        self.servers: list[subprocess.Popen[bytes]] = []

    def replace_ports(self, text: str) -> str:
        return PORT.sub(lambda match: self.ports[match[0]], text)

    def write_file(self, text: str) -> None:
        """Write a block to the file that its first line names."""
        title = text.partition("\n")[0].removeprefix("# ")
        name = title.removeprefix("at the end of ")
        file, text = self.folder / name, self.replace_ports(text)
        start = "" if name == title else file.read_text().removesuffix(text)
        file.write_text(start + text)

    def start_server(self, command: str) -> None:
        with self.server_log.open("ab") as log:
            server = subprocess.Popen(
                f"exec env {self.replace_ports(command)}",
                shell=True,
                cwd=self.folder,
                env=self.env,
                stdout=log,
                stderr=log,
            )
        self.servers.append(server)

    def is_listening(self, command: str) -> bool:
        """Return whether the last server listens on the port in *command*, if any."""
        assert self.servers[-1].poll() is None, self.server_log.read_text()
        pattern = r"--(?:port |bind 127.0.0.1:)(\d+)"
        port = re.search(pattern, self.replace_ports(command))
        with socket.socket() as probe:
            return not port or probe.connect_ex(("127.0.0.1", int(port[1]))) == 0

    def run(self, command: str) -> str:
        """Run a command, keep its working directory, and return all its output."""
        result = subprocess.run(
            f"{self.replace_ports(command)} && pwd > {self.cwd_file}",
            shell=True,
            cwd=self.folder,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
        )
        assert 0 == result.returncode, f"{command}\n{result.stdout}"
        self.folder = Path(self.cwd_file.read_text().strip())
        return result.stdout.strip()

    def stop_servers(self) -> None:
        # In reverse order: a worker does not exit while it reconnects to its broker.
        for server in reversed(self.servers):
            server.terminate()
            try:
                # An idle RQ worker has no children, and can take a minute to exit.
                server.wait(1 if "rq worker" in str(server.args) else 60)
            except subprocess.TimeoutExpired:
                server.kill()
                server.wait()
        self.servers.clear()


@pytest.fixture
def shell(tmp_path, free_port) -> Iterator[Shell]:
    shell = Shell(tmp_path, free_port)
    yield shell
    shell.stop_servers()


def follow_page(page: Path, shell: Shell, until) -> None:
    """Write a page's files, run its commands in order, and compare their output."""
    compared = 0
    for language, text in BLOCK.findall(page.read_text()):
        if language == "python":
            shell.write_file(text)
        elif text.startswith("$ "):
            for dialogue in text.removeprefix("$ ").split("\n$ "):
                command, _, output = dialogue.partition("\n")
                assert output.strip() == shell.run(command), command
                compared += 1
        else:
            for command in text.splitlines():
                if SERVER.search(command):
                    shell.start_server(command)
                    until(lambda c=command: shell.is_listening(c), 60)
                elif not command.startswith("pip install "):
                    assert "" == shell.run(command), command

    assert compared


@pytest.mark.parametrize(
    ("page", "needs"),
    [
        ("tutorial", ""),
        ("how-to/django", "django gunicorn"),
        ("how-to/dogpile", "dogpile"),
        pytest.param("how-to/fastapi", "fastapi uvicorn", marks=pytest.mark.release),
        pytest.param(
            "how-to/flask", "flask_caching gunicorn", marks=pytest.mark.release
        ),
        pytest.param("how-to/litestar", "litestar uvicorn", marks=pytest.mark.release),
        ("how-to/orm-invalidation", "sqlalchemy"),
        ("how-to/tracing", "opentelemetry.sdk"),
        pytest.param("how-to/workers", "celery rq", marks=pytest.mark.release),
    ],
)
def test_guide_commands_work_as_written_twice(page, needs, shell, until):
    for module in needs.split():
        pytest.importorskip(module)
    for _ in range(2):
        follow_page(ROOT / "docs" / f"{page}.md", shell, until)
        shell.stop_servers()


def test_the_readme_example_loads_once_in_each_of_two_runs(shell):
    (example,) = (
        text
        for language, text in BLOCK.findall((ROOT / "README.md").read_text())
        if language == "python"
    )
    # One hit and one miss: the second run misses too, since the first invalidated.
    shell.write_file(f"# example.py\n{example}print(*load_user.cache_info()[:2])")

    assert ["1 1", "1 1"] == [shell.run("python example.py") for _ in range(2)]

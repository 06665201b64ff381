"""Each framework's page of the documentation is followed word for word.

Its files are written, its servers started, its requests made, and what they answer is
what the page says. Only installing is left out, and ports are free ones.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

PAGES = Path(__file__).parents[2] / "docs" / "how-to"
BLOCK = re.compile(r"^```(python|console)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
PORTS = "8000", "6379"
SERVER = re.compile(r"\b(gunicorn -|uvicorn -|redis-server|rq worker)")

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(120)]


class Shell:
    """A terminal in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "meshcache"
        self.folder.mkdir()
        self.ended = folder / "ended"
        self.ports = {port: free_port() for port in PORTS}
        # As a person has it, and not a test.
        plain = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k}
        self.env = plain | {
            "MESHCACHE_RUNTIME_DIR": str(folder),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
        }
        self.servers: list[subprocess.Popen[bytes]] = []

    def moved(self, text: str) -> str:
        """Return *text* with ports that are free here."""
        for port, free in self.ports.items():
            text = text.replace(port, free)
        return text

    def start(self, command: str) -> None:
        """Run a command that goes on until it is stopped."""
        with (self.folder / "server.log").open("ab") as log:
            server = subprocess.Popen(
                f"exec env {self.moved(command)}",
                shell=True,
                cwd=self.folder,
                env=self.env,
                stdout=log,
                stderr=log,
            )
        self.servers.append(server)

    def serves(self, command: str) -> bool:
        """Whether a server that was started listens where its command says."""
        bound = re.search(r"--(?:port |bind 127.0.0.1:)(\d+)", self.moved(command))
        if bound is None:
            return True
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(bound[1]))) == 0

    def run(self, command: str) -> str:
        """Run a command to its end; return what it says.

        The next one begins in the folder where this one has ended.
        """
        done = subprocess.run(
            f"{self.moved(command)}\npwd > {self.ended}",
            shell=True,
            cwd=self.folder,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        self.folder = Path(self.ended.read_text().strip())
        return done.stdout.strip()

    def close(self) -> None:
        # The latest first: a worker does not end while it looks for its lost Redis.
        for server in reversed(self.servers):
            server.terminate()
            try:
                server.wait(10)
            except subprocess.TimeoutExpired:
                server.kill()  # An idle worker of RQ may go on for minutes.
                server.wait()
        self.servers.clear()


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return str(listening.getsockname()[1])


@pytest.fixture
def shell(tmp_path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    shell.close()


def write(shell: Shell, text: str) -> None:
    """Write a file as its first line says."""
    name = text.partition("\n")[0].removeprefix("# ")
    more = name.startswith("at the end of ")
    path = shell.folder / name.removeprefix("at the end of ")
    with path.open("a" if more else "w") as file:
        file.write(shell.moved(text))


@pytest.mark.parametrize(
    ("page", "needs"),
    [
        ("django", "django"),
        ("dogpile", "dogpile"),
        ("fastapi", "fastapi"),
        ("flask", "flask_caching"),
        ("follow-your-data", "sqlalchemy"),
        ("litestar", "litestar"),
        ("trace-it", "opentelemetry.sdk"),
        ("workers", "rq"),
    ],
)
def test_a_guide_works_word_for_word_twice(page, needs, shell, until):
    pytest.importorskip(needs)
    for _ in range(2):
        follow(PAGES / f"{page}.md", shell, until)
        shell.close()


def test_the_tutorial_prints_what_it_says_twice(shell, until):
    for _ in range(2):
        follow(PAGES.parent / "tutorial.md", shell, until)


def follow(page: Path, shell: Shell, until) -> None:
    """Write a page's files, run its commands in order, and compare their output."""
    compared = 0
    for language, text in BLOCK.findall(page.read_text()):
        if language == "python":
            write(shell, text)
        elif text.startswith("$ "):
            for dialogue in text.removeprefix("$ ").split("\n$ "):
                command, _, output = dialogue.partition("\n")
                assert output.strip() == shell.run(command), command
                compared += 1
        else:
            for command in text.splitlines():
                if SERVER.search(command):
                    shell.start(command)
                    until(lambda c=command: shell.serves(c), 60)
                elif not command.startswith("pip install "):
                    assert not shell.run(command)

    assert compared

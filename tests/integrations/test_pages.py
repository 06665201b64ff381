"""The README, the tutorial and the framework guides work word for word, twice.

A page's files are written, its servers started and its commands run in order, with
default settings. Each command must succeed and print what the page shows, where "..."
matches anything. Only `pip install` is skipped, and ports are replaced by free ones.
Servers are restarted after a file has changed, as the pages tell their reader to do.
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

from tests.manual import DOCS, FOLLOWED, ROOT, Block, list_blocks

PORTS = "6379", "7946", "7956", "8000", "8001"
PORT = re.compile(rf"\b({'|'.join(PORTS)})\b")
SERVER = re.compile(
    r"\b(gunicorn -|uvicorn -|redis-server|rq worker|celery -|meshcache node)"
)
COMMAND_TIMEOUT = 120

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Shell:
    """A terminal whose only meshcache setting is a private runtime directory."""

    def __init__(self, folder: Path, free_port: Callable[[], int]) -> None:
        self.folder = folder / "checkout"
        self.folder.mkdir()
        self.cwd_file = folder / "cwd"
        self.server_log = folder / "servers.log"
        # Their order stays, because `meshcache status` sorts by address.
        self.ports = dict(
            zip(PORTS, sorted(str(free_port()) for _ in PORTS), strict=True)
        )
        self.env = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k} | {
            "MESHCACHE_RUNTIME_DIR": str(folder),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
        }
        self.servers: list[subprocess.Popen[bytes]] = []

    def replace_ports(self, text: str) -> str:
        return PORT.sub(lambda match: self.ports[match[0]], text)

    def write_file(self, block: Block) -> None:
        file, text = self.folder / block.file, self.replace_ports(block.text)
        file.parent.mkdir(exist_ok=True)
        start = file.read_text() if block.extends else ""
        file.write_text(start if text in start else start + text)

    def export(self, command: str) -> None:
        """Keep the variables, with their values as the shell expands them."""
        lines = self.run(command.replace("export", r"printf '%s\n'", 1)).splitlines()
        self.env.update(line.split("=", 1) for line in lines)

    def start_server(self, command: str) -> None:
        command = command.removesuffix(" &")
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
    servers, is_outdated, compared = [], False, 0
    for block in list_blocks(page):
        if block.file:
            shell.write_file(block)
            is_outdated |= block.extends and bool(servers)
        elif block.text.startswith("$ "):
            if is_outdated and "curl" in block.text:
                shell.stop_servers()
                run_commands(servers, shell, until)
                is_outdated = False
            for dialogue in block.text.removeprefix("$ ").split("\n$ "):
                check_dialogue(dialogue, shell, until)
                compared += 1
        elif block.language == "console":
            run_commands(block.text.splitlines(), shell, until)
            servers += filter(SERVER.search, block.text.splitlines())

    assert compared


def run_commands(commands: list[str], shell: Shell, until) -> None:
    for command in commands:
        if command.startswith("export "):
            shell.export(command)
        elif SERVER.search(command):
            shell.start_server(command)
            until(lambda c=command: shell.is_listening(c), 60)
        elif not command.startswith("pip install "):
            assert "" == shell.run(command), command


def check_dialogue(dialogue: str, shell: Shell, until) -> None:
    command, _, shown = dialogue.partition("\n")
    parts = shell.replace_ports(shown).strip().split("...")
    expected = re.compile(".*".join(map(re.escape, parts)), re.DOTALL)
    if command == "meshcache status":  # The reader waits for the hosts to meet.
        until(lambda: expected.fullmatch(shell.run(command)), 60)
    else:
        output = shell.run(command)
        assert expected.fullmatch(output), f"{command}\n{output}"


@pytest.mark.release_unless(page=["guides/testing"])
@pytest.mark.parametrize("page", FOLLOWED)
def test_guide_commands_work_as_written_twice(page, shell, until):
    for module in FOLLOWED[page].split():
        pytest.importorskip(module)
    folder, env = shell.folder, shell.env
    for _ in range(2):
        shell.folder, shell.env = folder, dict(env)  # A new terminal.
        follow_page(DOCS / f"{page}.md", shell, until)
        shell.stop_servers()


def test_the_readme_example_loads_once_in_each_of_two_runs(shell):
    (example,) = (b for b in list_blocks(ROOT / "README.md") if b.language == "python")
    # One hit and one miss: the second run misses too, since the first invalidated.
    program = f"{example.text}print(*load_user.cache_info()[:2])"
    (shell.folder / "example.py").write_text(program)

    assert ["1 1", "1 1"] == [shell.run("python example.py") for _ in range(2)]


USE_DJANGO = """
import django
from django.conf import settings
from django.core.cache import caches
settings.configure(INSTALLED_APPS=INSTALLED_APPS, CACHES=CACHES)
django.setup()
print(type(caches["sessions"]).__name__, caches["sessions"].get("user"))
caches["sessions"].set("user", "Ada")
"""
USE_FLASK = """
import flask, flask_caching
app = flask.Flask("shop")
app.config.from_object("__main__")
cache = flask_caching.Cache(app)
print(cache.set("user", "Grace"), cache.get("user"))
"""


def test_the_settings_for_replacing_redis_work(shell, redis_port):
    pytest.importorskip("django")
    pytest.importorskip("flask_caching")
    blocks = list_blocks(DOCS / "guides/replace-redis.md")
    before, shadow, flask, after = (b.text for b in blocks if b.language == "python")
    shell.ports["6379"] = str(redis_port)

    def run(*parts: str) -> str:
        (shell.folder / "shop.py").write_text(shell.replace_ports("".join(parts)))
        return shell.run("python shop.py")

    assert "RedisCache None" == run(before, USE_DJANGO)
    assert "MigratingCache Ada" == run(before, shadow, USE_DJANGO)
    assert "MeshCache None" == run(before, after, USE_DJANGO)
    assert "True Grace" == run(flask, USE_FLASK)

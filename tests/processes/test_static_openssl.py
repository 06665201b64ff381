"""Connections on a Python whose `_ssl` is built in and has no file, as uv's is."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from meshcache import native

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(native.desk() is None, reason="needs the compiled server"),
]

SETTINGS = {"secret": "s" * 32, "bind": "127.0.0.1:0", "suspicion_alpha": 20}
OWNER = """
import _ssl, ctypes, json, logging, sys
vars(_ssl).pop("__file__", None)
import meshcache
from meshcache.transport import identity
{prelude}
logging.basicConfig()
node = meshcache.Node(**json.loads(sys.argv[1])).start()
node.cache("c").set("key", "value")
print(node.me.address, flush=True)
sys.stdin.readline()
ctypes.PyDLL(None).system(b"echo holding the GIL; read line")
"""


@contextmanager
def run_owner(folder, prelude=""):
    settings = json.dumps(SETTINGS | {"cluster": "uv", "runtime_dir": str(folder)})
    command = sys.executable, "-c", OWNER.format(prelude=prelude), settings
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as owner:
        try:
            yield owner, owner.stdout.readline().strip()
        finally:
            owner.kill()


def test_an_owner_answers_while_its_application_holds_the_gil(tmp_path, make_node):
    with run_owner(tmp_path) as (owner, address):
        settings = SETTINGS | {"observer": True, "host_lane": False, "near_ttl": 0}
        cache = make_node(cluster="uv", seeds=address, **settings).cache("c")
        assert "value" == cache.get("key")
        print(file=owner.stdin, flush=True)
        assert "holding the GIL\n" == owner.stdout.readline()

        assert "value" == cache.get("key")


def test_the_log_and_the_commands_say_that_openssl_is_missing(tmp_path, until):
    def run(command):
        line = sys.executable, "-m", "meshcache", command, "--cluster", "uv"
        environ = os.environ | {
            "MESHCACHE_SECRET": SETTINGS["secret"],
            "MESHCACHE_RUNTIME_DIR": str(tmp_path),
        }
        options = {"env": environ, "capture_output": True, "text": True}
        return subprocess.run(line, check=False, timeout=60, **options).stdout

    with run_owner(tmp_path, "identity.SYSTEM_LIBRARIES = ['absent.so']") as (owner, _):
        until(lambda: "Install the system's OpenSSL" in run("status"), 60)
        until(lambda: "FAILED openssl" in run("doctor"), 60)
        owner.kill()

        assert "Install the system's OpenSSL" in owner.stderr.read()

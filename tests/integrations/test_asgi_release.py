"""A page belongs to its endpoint and its release, and outlives a restart."""

import os
import subprocess
import sys
import time

import pytest

from meshcache.memoized.identity.project import list_files, list_templates

APP = """
import asyncio, subprocess, sys
from pathlib import Path

import meshcache
from meshcache.integrations.asgi import ResponseCache, cached
from names import NAME

@cached(ttl=600)
async def page(scope, receive, send):
    body = Path("templates/page.txt").read_text().format(NAME)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body.encode()})

async def show(message):
    status = dict(message.get("headers", ())).get(b"cache-status")
    print(b"hit" in status if status else message["body"].decode())

meshcache.start()
scope = {"type": "http", "method": "GET", "path": "/tea\\x1b", "headers": []}
asyncio.run(ResponseCache(page)(scope, None, show))
if sys.argv[1:]:
    subprocess.run([sys.executable, "-m", "meshcache", *sys.argv[1:]])
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_deploy_replaces_pages_and_a_restart_keeps_them(tmp_path):
    project = tmp_path / "project"
    (project / "templates").mkdir(parents=True)
    environ = {k: v for k, v in os.environ.items() if not k.startswith("MESHCACHE")}
    environ |= {"MESHCACHE_RUNTIME_DIR": str(tmp_path), "MESHCACHE_CLUSTER": "pages"}

    def deploy(files, *words):
        for name, text in files.items():
            (project / name).write_text(text)
        time.sleep(0.1)
        command = sys.executable, "-B", "app.py", *words
        return subprocess.check_output(command, cwd=project, env=environ, text=True)

    first = {"app.py": APP, "names.py": "NAME = 'Ada'", "templates/page.txt": "Hi {}"}
    assert "False\nHi Ada\n" == deploy(first)
    assert "True\nHi Ada\n" == deploy({})
    assert "False\nBye Ada\n" == deploy({"templates/page.txt": "Bye {}"})
    assert "False\nBye Eve\n" == deploy({"names.py": "NAME = 'Eve'"})
    # An operator finds the page of each release by its path.
    listed = deploy({}, "keys", "responses", "--match", "/tea*")
    assert 3 == listed.count("/tea%1B ")


def test_templates_count_for_pages_but_not_for_results(tmp_path):
    counted = "shop/templates/mail/a.txt", "templates/b.html", "views/c.jinja"
    others = "shop/app.py", "media/d.html", ".cache/e.html", "views/f.csv"
    for name in (*counted, *others):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()

    assert [str(tmp_path / name) for name in counted] == list_templates(str(tmp_path))
    assert [str(tmp_path / "shop/app.py")] == list_files(str(tmp_path))

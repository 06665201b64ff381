"""The structure of the package: import layers, docstrings and function sizes."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "meshcache"
FUNCTION_LINES = 70


def sources() -> list[Path]:
    return sorted(PACKAGE.rglob("*.py"))


def functions(tree: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


BLOCKING = re.compile(
    r"\b(socket|network)\.(socket|create_connection|create_server|getaddrinfo)\("
)
"""What gevent replaces. On a thread of the node's own it would make a hub, and two
threads that do so at the same time can wait for each other for ever."""


@pytest.mark.parametrize(
    "folder", ["transport", "discovery", "host", "runtime", "lifecycle"]
)
def test_node_threads_call_nothing_that_gevent_patches(folder):
    calls = [
        f"{path.name}: {found[0]}"
        for path in (PACKAGE / folder).rglob("*.py")
        for found in BLOCKING.finditer(path.read_text())
    ]

    assert [] == calls


@pytest.mark.slow
def test_the_import_contracts_hold():
    # In a process of its own: the tool switches off every logger it finds.
    tool = Path(sys.executable).with_name("lint-imports")
    result = subprocess.run(
        [tool, "--no-cache"],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == result.returncode, result.stdout + result.stderr


@pytest.mark.slow
def test_no_function_exceeds_the_length_limit():
    long = [
        f"{path.relative_to(PACKAGE)}:{function.name}"
        for path in sources()
        for function in functions(ast.parse(path.read_text()))
        if function.end_lineno - function.lineno >= FUNCTION_LINES
    ]

    assert [] == long


@pytest.mark.slow
def test_every_module_has_a_docstring():
    silent = [
        str(path.relative_to(PACKAGE))
        for path in sources()
        if not ast.get_docstring(ast.parse(path.read_text()))
    ]

    assert [] == silent


def test_no_module_has_a_generic_name():
    names = {"utils", "util", "helpers", "common", "misc"}

    assert set() == {p.stem for p in PACKAGE.rglob("*")} & names


USE = """
import sys, meshcache
with meshcache.Node(cluster="alone", runtime_dir=sys.argv[1]) as node:
    node.wait_ready()
    cache = node.cache("c")
    cache.set("a", 1)
    assert cache.get("a") == 1
    assert cache.get_or_load("b", lambda: 2) == 2
heavy = {"asyncio", "ssl", "encodings.idna"}
print(*sorted(heavy & set(sys.modules)))
"""


@pytest.mark.slow
def test_a_single_node_imports_no_asyncio_ssl_or_idna(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", USE, tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=30,
    )

    assert "\n" == done.stdout

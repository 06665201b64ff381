"""The documents' code runs, and their links and file names resolve.

A block marked `python no-run` needs a framework or a database. It must still compile,
and tests/integrations/test_pages.py runs those of the guides. Every other `python`
block is a complete program.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]
BLOCK = re.compile(r"^```(\S*)([^\n]*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)\s]+)\)")


def documents() -> list[Path]:
    return [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


class Block(NamedTuple):
    """A piece of Python in a document."""

    document: str
    line: int
    runs: bool
    code: str

    def __str__(self) -> str:
        return f"{self.document}:{self.line}"


def blocks() -> list[Block]:
    found = []
    for path in documents():
        text = path.read_text()
        for match in BLOCK.finditer(text):
            language, marks, code = match.groups()
            if language == "python":
                line = text.count("\n", 0, match.start()) + 1
                name = str(path.relative_to(ROOT))
                found.append(Block(name, line, "no-run" not in marks, code))
    return found


def test_required_pages_contain_code_examples():
    shown = {block.document for block in blocks() if block.runs}

    assert "README.md" in shown


@pytest.mark.parametrize("block", blocks(), ids=str)
def test_every_code_block_compiles(block):
    compile(block.code, str(block), "exec")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("block", [b for b in blocks() if b.runs], ids=str)
def test_every_code_block_runs(block, tmp_path):
    (tmp_path / "block.py").write_text(block.code)
    paths = [str(ROOT), *filter(None, sys.path)]
    ours = {
        "PYTHONPATH": os.pathsep.join(paths),
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
    }
    run = subprocess.run(
        [sys.executable, "-W", "error", "block.py"],
        cwd=tmp_path,
        env={k: v for k, v in os.environ.items() if "MESHCACHE" not in k} | ours,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )

    assert 0 == run.returncode, run.stderr
    assert "Traceback" not in run.stderr


@pytest.mark.parametrize("path", documents(), ids=lambda p: str(p.relative_to(ROOT)))
def test_every_link_resolves(path):
    text = BLOCK.sub("", path.read_text())
    inside = [link.partition("#")[0] for link in LINK.findall(text) if ":" not in link]

    assert [] == [link for link in inside if link and not (path.parent / link).exists()]


def test_the_architecture_page_names_only_files_that_exist():
    text = (ROOT / "docs" / "internals" / "architecture.md").read_text()
    names = re.findall(r"`([\w/]+(?:/|\.py|\.h))`", text)
    bases = ROOT, ROOT / "meshcache"

    assert names
    assert [] == [n for n in names if not any((base / n).exists() for base in bases)]


def test_source_files_name_only_pages_that_exist():
    sources = [*(ROOT / "meshcache").rglob("*.py"), *(ROOT / "demos").rglob("*.py")]
    text = "\n".join(path.read_text() for path in sources)
    pages = set(re.findall(r"docs/[\w/-]+\.md", text))

    assert pages
    assert set() == {page for page in pages if not (ROOT / page).exists()}

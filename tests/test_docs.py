"""The manual's code runs, and its links, commands and settings exist.

The `python` blocks of a page form one program. A comment after a `print`, or one that
begins with "prints:", is its expected output. Blocks whose first line names a file are
left to tests/integrations/test_pages.py, which follows their page's commands.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshcache.cli import main
from meshcache.config import Config
from tests.manual import DOCS, FOLLOWED, ROOT, list_blocks

DOCUMENTS = [
    ROOT / "README.md",
    *sorted(DOCS.rglob("*.md")),
    *sorted((ROOT / "demos").rglob("*.md")),
    *sorted((ROOT / ".github").glob("*.md")),
]
LINK = re.compile(r"\]\(([^)\s]+)\)")
OUTPUT = re.compile(r"^ *print\(.*\)  # (.*)$|  # prints: (.*)$", re.MULTILINE)
CHECKS = {
    "deploy.md": """
from django.conf import settings
settings.configure()
meshcache.node().wait_ready()
assert ready(None).status_code == 200
""",
    "monitoring.md": """
from prometheus_client import generate_latest
meshcache.Cache("users").get_or_load(7, str)
for name in "hits_total", "misses_total", "loads_total", "evictions_total":
    assert f"meshcache_cache_{name}{{" in generate_latest().decode(), name
""",
}
"""Uses what the examples of a page only define."""


def name_document(path: Path) -> str:
    return str(path.relative_to(ROOT))


def assemble_program(path: Path) -> str:
    blocks = list_blocks(path)
    return "\n".join(b.text for b in blocks if b.language == "python" and not b.file)


def list_shell_lines() -> Iterator[str]:
    for path in DOCUMENTS:
        for block in list_blocks(path):
            if block.language == "sh":
                yield from block.text.splitlines()


def test_every_page_with_files_or_dialogues_is_followed():
    pages = {
        str(path.relative_to(DOCS).with_suffix(""))
        for path in DOCS.rglob("*.md")
        for block in list_blocks(path)
        if (block.file and block.language == "python") or block.text.startswith("$ ")
    }

    assert pages == FOLLOWED.keys()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "path", [*filter(assemble_program, DOCUMENTS)], ids=name_document
)
def test_the_examples_of_a_page_print_what_it_shows(path, tmp_path):
    check_examples(path, tmp_path)


def check_examples(path: Path, tmp_path: Path) -> None:
    program = assemble_program(path)
    check = CHECKS.get(path.name, "")
    (tmp_path / "examples.py").write_text(f"{program}\nimport meshcache\n{check}")
    ours = {
        "PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)]),
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
        "DASHBOARD_TOKEN": "a-token-for-this-test",
        "MESHCACHE_GATEWAY_PASSWORD": "a-password-for-this-test",
        "SENTRY_DSN": "",
    }
    run = subprocess.run(
        [sys.executable, "-W", "error", "examples.py"],
        cwd=tmp_path,
        env={k: v for k, v in os.environ.items() if "MESHCACHE" not in k} | ours,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )

    assert (0, "") == (run.returncode, run.stderr)
    assert [*map("".join, OUTPUT.findall(program))] == run.stdout.splitlines()


def test_the_command_line_accepts_the_commands_that_are_shown():
    lines = [line for line in list_shell_lines() if line.startswith("meshcache ")]
    # A command keeps the help option of its first context, for the later tests too.
    parent = main.context_class(main, **main.context_settings)

    assert lines
    for line in lines:
        _, name, *arguments = shlex.split(line, comments=True)
        if name != "--version" and "--help" not in arguments:
            main.commands[name].make_context(name, arguments, parent)


def test_a_variable_that_is_pasted_into_a_shell_reaches_its_programs():
    unexported = re.compile(r"(MESHCACHE_\w+=\S+ *)+(#.*)?")

    assert [] == [*filter(unexported.fullmatch, list_shell_lines())]


def test_no_page_prints_a_secret_or_a_password():
    text = "\n".join(path.read_text() for path in DOCUMENTS)
    values = re.findall(r"MESHCACHE_\w*(?:SECRETS?|PASSWORD)(?:=|: )(.*)", text)

    assert values
    assert [] == [value for value in values if not re.fullmatch(r'"\$\(.*\)"', value)]


def test_the_variables_that_are_shown_are_settings():
    text = "\n".join(path.read_text() for path in DOCUMENTS)
    shown = {name.lower() for name in re.findall(r"\bMESHCACHE_(\w+)", text)}
    others = {"disable", "isolate_tests", "native", "preset"}

    assert others == shown - Config.__dataclass_fields__.keys()


@pytest.mark.parametrize("path", DOCUMENTS, ids=name_document)
def test_every_link_resolves(path):
    text = re.sub(r"(?ms)^```.*?^```", "", path.read_text())
    inside = [link.partition("#")[0] for link in LINK.findall(text) if ":" not in link]

    assert [] == [link for link in inside if link and not (path.parent / link).exists()]


def test_the_architecture_page_names_only_files_that_exist():
    text = (DOCS / "internals" / "architecture.md").read_text()
    names = re.findall(r"`([\w/]+(?:/|\.py|\.h))`", text)
    bases = ROOT, ROOT / "meshcache"

    assert names
    assert [] == [n for n in names if not any((base / n).exists() for base in bases)]


@pytest.mark.parametrize("folder", ["meshcache", "demos", "tests", ".ci", "docs"])
def test_messages_and_comments_name_only_pages_that_exist(folder):
    """The index is left out, because `.ci/site` makes it from the README."""
    suffixes = {"", ".py", ".h", ".md", ".toml", ".yaml", ".yml", ".html", ".js"}
    files = [f for f in (ROOT / folder).rglob("*") if f.suffix in suffixes]
    text = b"\n".join(file.read_bytes() for file in files if file.is_file())
    pages = re.findall(rb"\bdocs/(?!index\b)[\w/-]+\.(?:md|svg|png)", text)

    assert pages
    assert set() == {page for page in pages if not (ROOT / page.decode()).exists()}


def test_the_product_names_a_page_only_by_its_full_path():
    text = "\n".join(path.read_text() for path in (ROOT / "meshcache").rglob("*.py"))
    pages = set(re.findall(r"[\w./-]+\.md\b", text))

    assert "docs/guides/redis-clients.md" in pages
    assert set() == {page for page in pages if not (ROOT / page).exists()}

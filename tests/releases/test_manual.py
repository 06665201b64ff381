"""The examples of the previous release's manual run on this one."""

from __future__ import annotations

import subprocess

import pytest

from tests import test_docs
from tests.integrations import test_pages
from tests.manual import FOLLOWED, ROOT
from tests.releases.test_upgrade import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.processes]

shell = test_pages.shell


def run_git(*arguments: str) -> str:
    done = subprocess.run(
        ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        pytest.skip(f"needs a clone with commit {PREVIOUS} in its history")
    return done.stdout


@pytest.fixture
def fetch_page(tmp_path):
    def fetch(name: str):
        page = tmp_path / "manual" / name
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(run_git("show", f"{PREVIOUS}:{name}"))
        return page

    return fetch


def test_the_examples_print_what_that_manual_shows(fetch_page, tmp_path):
    found = run_git("grep", "-l", "^```python", PREVIOUS, "--", "README.md", "docs")
    pages = [fetch_page(line.partition(":")[2]) for line in found.splitlines()]
    programs = [*filter(test_docs.assemble_program, pages)]

    assert len(programs) > 5
    for number, page in enumerate(programs):
        (folder := tmp_path / str(number)).mkdir()
        test_docs.check_examples(page, folder)


@pytest.mark.release_unless(page=["guides/testing", "guides/orm"])
@pytest.mark.parametrize("page", FOLLOWED)
def test_the_commands_of_its_guides_work_as_written(page, fetch_page, shell, until):
    for module in FOLLOWED[page].split():
        pytest.importorskip(module)

    test_pages.follow_page(fetch_page(f"docs/{page}.md"), shell, until)

"""A deploy that changes a template or a prompt gives new results."""

from __future__ import annotations

import pytest

HEAD = "from pathlib import Path\nHERE = Path(__file__).parent\n"
ENGINE = """import jinja2
def vat():
    loader = jinja2.FileSystemLoader(HERE / "views")
    return jinja2.Environment(loader=loader).get_template("card.html").render()
"""
METHOD = """class Card:
    def render(self): return (HERE / "templates" / "card.xml").read_text()
def vat(): return Card().render()
"""
PROMPT = 'def vat(): return (HERE / "prompts" / "card.txt").read_text()'
PLAIN = "def vat(): return 'same'"
REPORT = "class Card: text = 'same'\ndef vat(): return Card.text"
LOG = """def vat():
    with open(HERE / "log.txt", "a") as log:
        print("called", file=log)
    return "same"
"""


def deploy(project, code, file, **options):
    """Return what the releases with an old, the same and a new *file* give."""
    project.write({"billing.py": HEAD + code})
    results = []
    for text in "old", "old", "new":
        project.write({file: text})
        results.append(project.run(**options))
    return results


@pytest.mark.parametrize(
    ("code", "file"),
    [
        (ENGINE, "views/card.html"),
        (METHOD, "templates/card.xml"),
        (PROMPT, "prompts/card.txt"),
    ],
    ids=["engine", "release", "prompt"],
)
def test_a_changed_template_gives_a_new_result(project, node, code, file):
    if code is ENGINE:
        pytest.importorskip("jinja2")
    project.node = node

    results = deploy(project, code, file)

    assert [("old", "load"), ("old", "hit"), ("new", "load")] == results


@pytest.mark.parametrize(
    ("code", "file"),
    [(PLAIN, "templates/card.html"), (REPORT, "report.html"), (LOG, "log.txt")],
    ids=["plain", "output", "log"],
)
def test_a_file_that_a_function_does_not_render_keeps_its_result(
    project, node, code, file
):
    project.node = node

    assert ("same", "hit") == deploy(project, code, file)[-1]


def test_only_the_code_counts_if_the_function_says_so(project, node):
    project.node = node

    results = deploy(project, PROMPT, "prompts/card.txt", identity="code")

    assert ("old", "hit") == results[-1]


@pytest.mark.parametrize(
    ("code", "file"),
    [(ENGINE, "views/card.html"), (PROMPT, "prompts/card.txt")],
    ids=["engine", "prompt"],
)
def test_a_removed_working_folder_keeps_the_results(
    project, node, monkeypatch, code, file
):
    pytest.importorskip("jinja2")
    project.node = node
    (folder := project.root / "removed").mkdir()
    monkeypatch.chdir(folder)
    folder.rmdir()

    assert ("old", "hit") == deploy(project, code, file)[1]

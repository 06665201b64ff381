"""The API reference shows the docstrings of the public names.

In the page, the text between `<!-- api: NAME -->` and `<!-- end -->` is generated. Run
`python -m tests.test_api_page` to bring it up to date.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, get_origin

import pytest

import meshcache
from meshcache.runtime.lifecycle import STOP_TIMEOUT

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "api.md"
BLOCK = re.compile(r"<!-- api: (\S+) -->\n.*?<!-- end -->", re.DOTALL)
SECTION = re.compile(
    r"^(Args|Attributes|Raises|Returns|Yields):\n((?: .*\n?)+)", re.MULTILINE
)
INTERNAL = {
    *("after_fork_in_child", "attach", "await_successor", "catch_up", "copy_with"),
    *("count_anew", "find_store_folder", "register", "renew", "start_lazily"),
    *("stop_at_exit", "Node.release", "waits_for_backups", "reports_health"),
    *("dates_backlogs", "starts_with_worker"),
}
"""Methods that only meshcache calls. They keep working, because they were released."""

CONSTRUCTED = {"Cache", "Node", "Simulator"}
"""The classes whose constructor an application calls."""

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


@cache
def parse_module(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(resolve_name(name)))


def index_definitions(body: list[ast.stmt]) -> dict[str, Definition]:
    """Return the definitions by name. Of overloads, the implementation comes last."""
    return {node.name: node for node in body if isinstance(node, Definition)}


def find_definition(thing: Any) -> Definition:
    return index_definitions(parse_module(thing.__module__).body)[thing.__name__]


def format_section(match: re.Match[str]) -> str:
    title, body = match.groups()
    if title in {"Returns", "Yields"}:
        text = " ".join(body.split())
        return f"{title} {text[0].lower()}{text[1:]}\n"
    items = re.findall(r"^    (\S[^:]*): (.*(?:\n     .*)*)", body, re.MULTILINE)
    lines = (f"- `{name}`: {' '.join(text.split())}\n" for name, text in items)
    return f"{title.replace('Args', 'Arguments')}:\n\n{''.join(lines)}"


def format_docstring(node: Definition) -> str:
    return SECTION.sub(format_section, ast.get_docstring(node) or "").rstrip()


def format_call(name: str, node: Definition | None) -> str:
    """Return the signature without annotations, or only the name of a property."""
    if node is None or isinstance(node, ast.ClassDef):
        return f"`{name}`"
    if any("property" in ast.unparse(each) for each in node.decorator_list):
        return f"`{name}`"
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = re.sub(r"^self\b(, /)?(, )?", "", ast.unparse(node.args))
    arguments = arguments.replace("STOP_TIMEOUT", str(STOP_TIMEOUT))
    prefix = "await " if isinstance(node, ast.AsyncFunctionDef) else ""
    if any(isinstance(each, ast.Yield) for each in ast.walk(node)):
        prefix = ""
    return f"`{prefix}{name}({arguments})`"


def describe(path: str) -> Iterator[str]:
    """Yield the paragraphs about a function, or about a class and its members."""
    thing = resolve_name(path)
    thing, name = get_origin(thing) or thing, path.rpartition(".")[2]
    node = find_definition(thing)
    yield f"### {name}"
    if not isinstance(node, ast.ClassDef):
        yield from (format_call(path, node), format_docstring(node))
        return
    ours = [c for c in thing.__mro__ if c.__module__.startswith("meshcache.")]
    body = [each for base in reversed(ours) for each in find_definition(base).body]
    members = index_definitions(body)
    constructor = members.get("__init__") if name in CONSTRUCTED else None
    yield from (format_call(path, constructor), text := format_docstring(node))
    fields = getattr(thing, "_fields", None) or getattr(thing, "__members__", None)
    if fields and "Attributes:" not in text:
        yield f"It has {', '.join(f'`{field}`' for field in fields)}."
    for member, found in members.items():
        if member[0] != "_" and not {member, f"{name}.{member}"} & INTERNAL:
            yield from (f"#### {format_call(member, found)}", format_docstring(found))


def render_page() -> str:
    def render_block(match: re.Match[str]) -> str:
        parts = f"<!-- api: {match[1]} -->", *describe(match[1]), "<!-- end -->"
        return "\n\n".join(filter(None, parts))

    return BLOCK.sub(render_block, PAGE.read_text(encoding="utf-8"))


@pytest.mark.slow
def test_the_page_is_up_to_date():
    assert PAGE.read_text(encoding="utf-8") == render_page(), (
        "run: python -m tests.test_api_page"
    )


def test_every_public_name_is_on_the_page_or_among_the_errors():
    pages = PAGE, PAGE.with_name("errors.md")
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    named = set(re.findall(r"`(?:meshcache\.)?(\w+)", text))

    assert set() == set(meshcache.__all__) - named


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")

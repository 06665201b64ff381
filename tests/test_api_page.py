"""The API reference shows the docstrings of the public names.

In its pages, the text between `<!-- api: NAME -->` and `<!-- end -->` is generated. Run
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
import meshcache.testing
from meshcache.lifecycle.lifecycle import STOP_TIMEOUT

DOCS = Path(__file__).parents[1] / "docs"
PAGES = DOCS / "reference/api.md", DOCS / "internals/simulator.md"
BLOCK = re.compile(r"<!-- api: (\S+) -->\n.*?<!-- end -->", re.DOTALL)
SECTION = re.compile(
    r"^(Args|Attributes|Raises|Returns|Yields):\n((?: .*\n?)+)", re.MULTILINE
)
INTERNAL = {
    *("after_fork_in_child", "attach", "await_successor", "catch_up", "copy_with"),
    *("count_anew", "find_store_folder", "register", "renew", "start_lazily"),
    *("stop_at_exit", "Node.release", "waits_for_backups", "reports_health"),
    *("dates_backlogs", "starts_with_worker", "backs_up_loads"),
}
"""Methods that only meshcache calls. They keep working, because they were released."""

CONSTRUCTED = {
    *("Cache", "Node", "Simulator", "ResponseCache", "Dashboard", "MeshCacheCollector"),
}
"""The classes whose constructor an application calls."""

ADAPTERS = {
    "meshcache.integrations.asgi": ["ResponseCache", "cached", "lifespan"],
    "meshcache.integrations.cachelib": ["MeshCache"],
    "meshcache.integrations.django": ["MeshCache", "MigratingCache", "depends_on"],
    "meshcache.integrations.dogpile": ["MeshCache"],
    "meshcache.integrations.flask": ["MigratingCache"],
    "meshcache.integrations.limits": ["AsyncMeshStorage", "MeshStorage"],
    "meshcache.integrations.litestar": ["MeshCache"],
    "meshcache.integrations.sqlalchemy": ["depends_on"],
    "meshcache.exporters.opentelemetry": ["observe", "trace"],
    "meshcache.exporters.prometheus": ["MeshCacheCollector"],
    "meshcache.exporters.sentry": ["trace"],
    "meshcache.dashboard.asgi": ["Dashboard"],
    "meshcache.testing.plugin": ["meshcache_node", "meshcache_time"],
}
"""Stable names for other libraries, whose methods those libraries document.

Users rely on each of them, whether or not a guide still shows it. Never remove one.
"""

STABLE = {
    "meshcache": meshcache.__all__,
    "meshcache.testing": meshcache.testing.__all__,
    **ADAPTERS,
}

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
    thing, (module, _, name) = get_origin(thing) or thing, path.rpartition(".")
    node = find_definition(thing)
    is_ambiguous = sum(name in names for names in ADAPTERS.values()) > 1
    yield f"### {'.'.join(path.split('.')[-2:]) if is_ambiguous else name}"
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
    if module in ADAPTERS:
        return
    for member, found in members.items():
        text = format_docstring(found)
        is_twin = member[0] == "a" and member[1:] in members and "\n" not in text
        is_internal = member[0] == "_" or {member, f"{name}.{member}"} & INTERNAL
        if not is_twin and not is_internal:
            yield from (f"#### {format_call(member, found)}", text)


def tabulate_errors() -> Iterator[str]:
    yield "| error | is also a | meaning |\n|---|---|---|"
    for name in meshcache.__all__:
        error = getattr(meshcache, name)
        if isinstance(error, type) and Exception in error.__mro__[2:]:
            bases = [b for b in error.__bases__ if b is not meshcache.MeshCacheError]
            listed = ", ".join(f"`{base.__name__}`" for base in bases)
            meaning = " ".join(error.__doc__.partition("\n\n")[0].split())
            yield f"| `{name}` | {listed} | {meaning} |"


def tabulate_stable_names() -> Iterator[str]:
    yield "| module | names |\n|---|---|"
    for module, names in STABLE.items():
        yield f"| `{module}` | {', '.join(f'`{name}`' for name in names)} |"


def render_page(page: Path) -> str:
    tables = {"errors": tabulate_errors, "stable-names": tabulate_stable_names}

    def render_block(match: re.Match[str]) -> str:
        name = match[1]
        body = ["\n".join(tables[name]())] if name in tables else describe(name)
        parts = f"<!-- api: {name} -->", *body, "<!-- end -->"
        return "\n\n".join(filter(None, parts))

    return BLOCK.sub(render_block, page.read_text(encoding="utf-8"))


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_page_is_up_to_date(page):
    assert page.read_text(encoding="utf-8") == render_page(page), (
        "run: python -m tests.test_api_page"
    )


@pytest.mark.slow
def test_every_stable_name_exists():
    for module, names in STABLE.items():
        assert [] == [name for name in names if not hasattr(resolve_name(module), name)]


def test_every_public_name_is_described():
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    text = re.sub(r"(?s)<!-- api: stable-names -->.*?<!-- end -->", "", text)
    named = set(re.findall(r"`(?:meshcache\.)?(\w+)", text))

    assert set() == set(meshcache.__all__) - named


def test_the_guides_use_only_stable_names():
    pages = [DOCS / "tutorial.md", *(DOCS / "guides").glob("*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    used = set(re.findall(r'"(meshcache\.[\w.]+)\.(\w+)"', text))
    used |= {("meshcache", name) for name in re.findall(r"meshcache\.(\w+)\(", text)}
    for module, names in re.findall(r"from (meshcache\S*) import (.+)", text):
        used |= {(module, name.split()[0]) for name in names.split(",")}

    assert ("meshcache.integrations.django", "MigratingCache") in used
    assert set() == {(m, name) for m, name in used if name not in STABLE.get(m, ())}


if __name__ == "__main__":
    for each in PAGES:
        each.write_text(render_page(each), encoding="utf-8")

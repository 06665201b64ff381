"""Facts about a module's globals that only its source file has.

A file is parsed only if its text suggests that the answer is not empty.
"""

from __future__ import annotations

import ast
import re
from functools import lru_cache
from pathlib import Path
from typing import Final

from meshcache.codec.syntax import parse_source
from meshcache.memoized.identity.bytecode import summarize_code

ARGUMENT_NAMES: Final = {"argv", "parse_args", "parse_known_args", "docopt"}
"""Code that mentions one of these reads the command line."""

_IGNORE_COMMENT: Final = b"# meshcache: ignore"
_COMMAND_LINE_NAMES: Final = ARGUMENT_NAMES | {"click", "typer"}
_COMMAND_LINE: Final = re.compile("|".join(_COMMAND_LINE_NAMES).encode())
_ASSIGNMENTS: Final = ast.Assign, ast.AnnAssign, ast.AugAssign
_DEFINITIONS: Final = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef


def read_source(file: object) -> bytes:
    """Return a module's source as it is now; empty if there is none."""
    try:
        return Path(str(file)).read_bytes() if str(file).endswith(".py") else b""
    except OSError:
        return b""


def _parse(source: bytes) -> ast.Module:
    try:
        module: ast.Module = parse_source(source)
    except (SyntaxError, ValueError):  # It was edited after the import.
        return ast.Module([], [])
    return module


def list_ignored_globals(source: bytes) -> frozenset[str]:
    """Return the names whose assignment ends with `# meshcache: ignore`."""
    return _find_ignored(source) if _IGNORE_COMMENT in source else frozenset()


@lru_cache(maxsize=64)
def _find_ignored(source: bytes) -> frozenset[str]:
    lines, names = source.splitlines(), set[str]()
    for node in ast.walk(_parse(source)):
        if isinstance(node, _ASSIGNMENTS) and _IGNORE_COMMENT in b"".join(
            lines[node.lineno - 1 : node.end_lineno]
        ):
            names |= _list_bound_names(node)
    return frozenset(names)


def list_command_line_globals(source: bytes) -> frozenset[str]:
    """Return the globals that are made from the command line, directly or not."""
    return _find_derived(source) if _COMMAND_LINE.search(source) else frozenset()


@lru_cache(maxsize=64)
def _find_derived(source: bytes) -> frozenset[str]:
    derived: set[str] = set()
    statements: list[tuple[set[str], set[str]]] = []
    for node in _parse(source).body:
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        code = compile(ast.Module([node], []), "", "exec", flags, dont_inherit=True)
        summary = summarize_code(code)
        reads = {each.name for each in summary.references}
        writes = {each.name for each in summary.assigned | summary.mutated}
        writes |= _list_bound_names(node)
        if reads and summary.names & _COMMAND_LINE_NAMES:
            derived |= writes
        statements.append((reads, writes))
    size = 0
    while size < (size := len(derived)):
        derived.update(*(writes for reads, writes in statements if reads & derived))
    return frozenset(derived)


def _list_bound_names(node: ast.AST) -> set[str]:
    """Return the variables that a statement assigns, or whose items it assigns."""
    if isinstance(node, _DEFINITIONS):
        return {node.name}
    if isinstance(getattr(node, "ctx", None), ast.Store):
        root = node
        while isinstance(root, ast.Attribute | ast.Subscript):
            root = root.value
        if isinstance(root, ast.Name):
            return {root.id}
    return set().union(*map(_list_bound_names, ast.iter_child_nodes(node)))

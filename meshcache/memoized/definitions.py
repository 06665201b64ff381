"""The source statements that define a module's globals.

Python discards a module's top-level code after running it. For an object whose value
cannot be compared between processes, such as a database engine, the source is the only
record of how it was made.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, Final, TypeAlias

from meshcache.memoized.bytecode import CodeSummary, summarize_code

__all__ = ["Definitions", "Module", "Namespace", "Statement"]

Namespace: TypeAlias = dict[str, Any]

_IGNORE_COMMENT: Final = b"# meshcache: ignore"
_FUNCTIONS: Final = ast.FunctionDef, ast.AsyncFunctionDef
_BLOCKS: Final = ast.stmt, ast.ExceptHandler, ast.match_case


@dataclass
class Statement:
    """A statement's text, preceded by the conditions and loops that enclose it."""

    text: str
    ignored: bool = False

    @cached_property
    def summary(self) -> CodeSummary:
        """The names that the statement uses."""
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        try:
            code = compile(self.text, "<definition>", "exec", flags, dont_inherit=True)
        except SyntaxError:  # `x = yield` is valid only inside its function.
            return CodeSummary(digest=self.text)
        return summarize_code(code)


@dataclass
class Definitions:
    """The definitions in one file, by global name.

    Attributes:
        statements: those that assign or modify the name. For a class, the statements
            of its body other than methods.
        imports: the module and the name that it was imported from; star imports are
            listed under "*".
        decorators: the text of the decorators, for every `def` and `class`. A class
            includes those of its methods.
    """

    statements: dict[str, list[Statement]] = field(default_factory=dict)
    imports: dict[str, list[tuple[str, str]]] = field(default_factory=dict)
    decorators: dict[str, list[str]] = field(default_factory=dict)


class Module:
    """A loaded module's globals and their definitions."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.name: str = namespace.get("__name__") or ""
        self.file: str = namespace.get("__file__") or ""

    @cached_property
    def definitions(self) -> Definitions:
        """The definitions in the module's file as it is now."""
        try:
            return _parse_source(Path(self.file).read_bytes())
        except (OSError, SyntaxError, ValueError):
            return Definitions()

    def find_origins(self, name: str) -> Iterator[tuple[Namespace, str]]:
        """Yield each module that *name* was imported from, and its name there."""
        imports = self.definitions.imports
        starred = [(module, name) for module, _ in imports.get("*", ())]
        for relative, original in (*imports.get(name, ()), *starred):
            absolute = relative.lstrip(".")
            if level := len(relative) - len(absolute):
                package = self.namespace.get("__package__") or ""
                absolute = f"{package.rsplit('.', level - 1)[0]}.{absolute}".strip(".")
            namespace = getattr(sys.modules.get(absolute), "__dict__", {})
            if original in namespace:
                yield namespace, original


@lru_cache(maxsize=512)
def _parse_source(source: bytes) -> Definitions:
    indexer = _Indexer(source)
    indexer.add_block(ast.parse(source).body, [], None)
    return indexer.definitions


class _Indexer:
    def __init__(self, source: bytes) -> None:
        self.definitions = Definitions()
        self._lines = source.splitlines()

    def add_block(
        self, nodes: Iterable[ast.AST], context: list[str], owner: str | None
    ) -> None:
        """Index statements under *context*, inside the class *owner* if given."""
        for node in nodes:
            if isinstance(node, ast.ImportFrom):
                module = "." * node.level + (node.module or "")
                for alias in node.names:
                    name, origin = alias.asname or alias.name, (module, alias.name)
                    self.definitions.imports.setdefault(name, []).append(origin)
            elif isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
                texts = self.definitions.decorators.setdefault(owner or node.name, [])
                texts += map(ast.unparse, node.decorator_list)
                if isinstance(node, ast.ClassDef):
                    self.add_block(node.body, context, owner or node.name)
                else:
                    self._add_function(node)
            elif hasattr(node, "body") or isinstance(node, ast.Match):
                self._add_compound(node, context, owner)
            elif isinstance(node, ast.stmt):
                names = [owner] if owner else _find_targets(node)
                lines = self._lines[node.lineno - 1 : node.end_lineno]
                ignored = not owner and any(_IGNORE_COMMENT in line for line in lines)
                self._add(names, [*context, ast.unparse(node)], ignored=ignored)

    def _add_function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        """Index a function that assigns globals, along with its local variables."""
        if any(isinstance(child, ast.Global) for child in node.body):
            # Command-line libraries supply the parameters through decorators.
            decorators = list(map(ast.unparse, node.decorator_list))
            self._add([argument.arg for argument in node.args.args], decorators)
            self.add_block(node.body, [], None)

    def _add_compound(
        self, node: ast.AST, context: list[str], owner: str | None
    ) -> None:
        children = list(ast.iter_child_nodes(node))
        header = [child for child in children if not isinstance(child, _BLOCKS)]
        parts = (getattr(part, "context_expr", part) for part in header)
        texts = [ast.unparse(part) for part in parts if isinstance(part, ast.expr)]
        for part in header:
            self._add(_find_targets(part), context + texts)
        body = (child for child in children if isinstance(child, _BLOCKS))
        self.add_block(body, context + texts, owner)

    def _add(
        self, names: Iterable[str], lines: list[str], *, ignored: bool = False
    ) -> None:
        statement = Statement("\n".join(lines), ignored)
        for name in set(names):
            self.definitions.statements.setdefault(name, []).append(statement)


def _find_targets(node: ast.AST) -> Iterator[str]:
    """Yield the names that a statement assigns, or whose objects it may modify."""
    targets = [
        child
        for child in ast.walk(node)
        if isinstance(getattr(child, "ctx", None), ast.Store | ast.Del)
    ]
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        called = node.value.func
        if not isinstance(called, ast.Attribute):
            targets += node.value.args[:1]
        elif called.attr != "run":  # `app.run(port=...)` does not configure `app`.
            targets.append(called)
    for target in targets:
        root = target
        while isinstance(root, ast.Attribute | ast.Subscript):
            root = root.value
        if isinstance(root, ast.Name):
            yield root.id

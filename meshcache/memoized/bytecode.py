"""Summaries of code objects: a digest, and the names that the code reads and writes."""

from __future__ import annotations

import dis
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_64_hexdigest

__all__ = ["CodeSummary", "Import", "Item", "Reference", "Step", "summarize_code"]

_GLOBAL_LOADS: Final = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_ATTRIBUTE_LOADS: Final = {"LOAD_ATTR", "LOAD_METHOD"}
_NAMED_LOADS: Final = _GLOBAL_LOADS | _ATTRIBUTE_LOADS | {"LOAD_DEREF"}
_CONSTANT_LOADS: Final = {"LOAD_CONST", "LOAD_SMALL_INT"}
_ITEM_WRITES: Final = {"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"}
_CONSTRUCTORS: Final = {"__init__", "__post_init__"}
_MUTATING_METHODS: Final = {
    *("add", "append", "clear", "discard", "extend", "insert", "move_to_end"),
    *("pop", "popitem", "remove", "setdefault", "update"),
}


class Item(NamedTuple):
    """A subscript with a literal key."""

    key: str | int


Step: TypeAlias = str | Item
"""An attribute name or a subscript."""


class Reference(NamedTuple):
    """A global name and the steps that follow it, as in `shop.RATES["de"]`."""

    name: str
    steps: tuple[Step, ...] = ()


class Import(NamedTuple):
    """An import statement. A relative module name starts with dots."""

    module: str
    names: tuple[str, ...]


@dataclass
class CodeSummary:
    """Facts about a code object and the code nested in it.

    Attributes:
        digest: independent of the file name and of line numbers.
        references: the globals that it reads.
        imports: the imports that it runs.
        names: every global and attribute name that it mentions.
        strings: its string literals.
        writes: globals, attributes and closure variables that it assigns or mutates.
    """

    digest: str = ""
    references: list[Reference] = field(default_factory=list)
    imports: list[Import] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    strings: set[str] = field(default_factory=set)
    writes: set[str] = field(default_factory=set)


@lru_cache(maxsize=4096)
def summarize_code(code: CodeType) -> CodeSummary:
    """Return the summary of *code*. Callers must not modify it."""
    summary = CodeSummary()
    summary.digest = xxh3_64_hexdigest(ascii(_scan_constant(code, summary)).encode())
    summary.references = list(dict.fromkeys(summary.references))
    return summary


def _scan_constant(value: object, summary: CodeSummary) -> object:
    """Add a constant to *summary*; return a form with the same repr in any process."""
    if isinstance(value, CodeType):
        _scan_instructions(value, summary)
        return (
            (value.co_code, value.co_exceptiontable),
            (value.co_names, value.co_varnames, value.co_freevars),
            _scan_constant(value.co_consts, summary),
        )
    if isinstance(value, tuple):
        return tuple(_scan_constant(item, summary) for item in value)
    if isinstance(value, frozenset):
        return sorted(ascii(_scan_constant(item, summary)) for item in value)
    if isinstance(value, str):
        summary.strings.add(value)
    return value


def _scan_instructions(code: CodeType, summary: CodeSummary) -> None:
    ops = [op for op in dis.get_instructions(code) if op.opname != "EXTENDED_ARG"]
    summary.names.update(code.co_names)
    summary.writes.update(_find_writes(code, ops))
    for index, op in enumerate(ops):
        if op.opname in _GLOBAL_LOADS:
            summary.references.append(Reference(op.argval, _read_steps(ops, index + 1)))
        elif op.opname == "IMPORT_NAME":
            level, names = ops[index - 2].argval, ops[index - 1].argval
            summary.imports.append(Import("." * level + op.argval, names or ()))


def _read_steps(ops: list[dis.Instruction], index: int) -> tuple[Step, ...]:
    steps: list[Step] = []
    while index + 1 < len(ops):
        op, following = ops[index : index + 2]
        is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"
        is_literal = op.opname in _CONSTANT_LOADS and type(op.argval) in {str, int}
        if op.opname in _ATTRIBUTE_LOADS:
            steps.append(op.argval)
            index += 1
        elif is_literal and is_subscript and not following.is_jump_target:
            steps.append(Item(op.argval))
            index += 2
        else:
            break
    return tuple(steps)


def _find_writes(code: CodeType, ops: list[dis.Instruction]) -> set[str]:
    writes: set[str] = set()
    # `a.b[k] = v` and `a.b.append(v)` start at the same source position as `a.b`.
    loaded_at: dict[object, str] = {}
    for op in ops:
        start = op.positions and (op.positions.lineno, op.positions.col_offset)
        mutates = op.opname in _ATTRIBUTE_LOADS and op.argval in _MUTATING_METHODS
        if mutates or op.opname in _ITEM_WRITES:
            if start in loaded_at:
                writes.add(loaded_at[start])
        elif op.opname in _NAMED_LOADS:
            loaded_at[start] = op.argval
        elif (
            op.opname == "STORE_GLOBAL"
            or (op.opname == "STORE_DEREF" and op.argval in code.co_freevars)
            or (op.opname == "STORE_ATTR" and code.co_name not in _CONSTRUCTORS)
        ):
            writes.add(op.argval)
    return writes

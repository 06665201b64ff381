"""Summaries of code objects: a digest, and the variables that the code uses."""

from __future__ import annotations

import dis
from collections import defaultdict
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_64_hexdigest

_GLOBAL_LOADS: Final = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_CELL_LOADS: Final = {"LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"}
_ATTRIBUTE_LOADS: Final = {"LOAD_ATTR", "LOAD_METHOD"}
_CONSTANT_LOADS: Final = {"LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"}
_ITEM_WRITES: Final = {"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"}
_PREFIXES: Final = {"EXTENDED_ARG", "PRECALL"}
_MUTATING_METHODS: Final = {
    *("add", "append", "clear", "discard", "extend", "insert", "move_to_end"),
    *("pop", "popitem", "remove", "setdefault", "update"),
}


class Item(NamedTuple):
    """A literal key, in a subscript or a call of `get`."""

    literal: str | int


Step: TypeAlias = str | Item
"""An attribute name or a key."""


class Reference(NamedTuple):
    """A global or captured variable and the steps after it, as in `shop.RATES["de"]`.

    `is_lookup` means that the result is only searched for a computed key.
    """

    name: str
    steps: tuple[Step, ...] = ()
    is_lookup: bool = False


@dataclass
class CodeSummary:
    """Facts about a code object and the code nested in it.

    Attributes:
        digest: independent of the file name and of line numbers.
        references: the variables that it reads.
        assigned: the variables and attributes that it assigns.
        mutated: the containers that it changes in place.
        imports: the modules that it imports; relative names start with a dot.
        names: every global and attribute name that it mentions.
        strings: its string literals.
    """

    digest: str = ""
    references: list[Reference] = field(default_factory=list)
    assigned: set[Reference] = field(default_factory=set)
    mutated: set[Reference] = field(default_factory=set)
    imports: list[str] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    strings: set[str] = field(default_factory=set)


@lru_cache(maxsize=4096)
def summarize_code(code: CodeType) -> CodeSummary:
    """Return the summary of *code*. Callers must not modify it."""
    summary = CodeSummary()
    stable = _scan_constant(code, summary, code.co_freevars)
    summary.digest = xxh3_64_hexdigest(ascii(stable).encode())
    summary.references = list(dict.fromkeys(summary.references))
    return summary


def _scan_constant(
    value: object, summary: CodeSummary, captured: tuple[str, ...]
) -> object:
    """Add a constant to *summary*; return a form with the same repr in any process."""
    if isinstance(value, CodeType):
        _scan_instructions(value, summary, captured)
        return (
            (value.co_code, value.co_exceptiontable),
            (value.co_names, value.co_varnames, value.co_freevars),
            _scan_constant(value.co_consts, summary, captured),
        )
    if isinstance(value, tuple):
        return tuple(_scan_constant(item, summary, captured) for item in value)
    if isinstance(value, frozenset):
        return sorted(ascii(_scan_constant(item, summary, captured)) for item in value)
    if isinstance(value, str):
        summary.strings.add(value)
    return value


def _scan_instructions(
    code: CodeType, summary: CodeSummary, captured: tuple[str, ...]
) -> None:
    ops = [op for op in dis.get_instructions(code) if op.opname not in _PREFIXES]
    summary.names.update(code.co_names)
    # `a[k] = v` and `a[k].append(v)` start at the same source position as `a`.
    by_start: dict[object, list[int]] = defaultdict(list)
    for index, op in enumerate(ops):
        by_start[_get_start(op)].append(index)
    for index, op in enumerate(ops):
        name, kind = op.argval, op.opname
        if kind in _GLOBAL_LOADS or (kind in _CELL_LOADS and name in captured):
            steps, end = _read_steps(ops, index + 1)
            uses = [ops[later] for later in by_start[_get_start(op)] if later >= end]
            _add_reference(summary, Reference(name, steps), uses)
        elif kind == "STORE_GLOBAL" or (kind == "STORE_DEREF" and name in captured):
            summary.assigned.add(Reference(name))
        elif kind == "IMPORT_NAME":
            summary.imports.append("." * ops[index - 2].argval + name)


def _get_start(op: dis.Instruction) -> object:
    return op.positions and (op.positions.lineno, op.positions.col_offset)


def _is_subscript(op: dis.Instruction) -> bool:
    return op.opname == "BINARY_SUBSCR" or op.argrepr == "[]"


def _read_steps(ops: list[dis.Instruction], index: int) -> tuple[tuple[Step, ...], int]:
    """Return the steps that start at *index*, and the index after them."""
    steps: list[Step] = []
    while index + 1 < len(ops):
        op, following = ops[index : index + 2]
        is_literal = op.opname in _CONSTANT_LOADS and type(op.argval) in {str, int}
        if op.opname in _ATTRIBUTE_LOADS:
            steps.append(op.argval)
            index += 1
        elif is_literal and _is_subscript(following) and not following.is_jump_target:
            steps.append(Item(op.argval))
            index += 2
        else:
            if is_literal and steps[-1:] == ["get"] and _ends_call(ops, index + 1):
                steps[-1] = Item(op.argval)
            break
    return tuple(steps), index


def _ends_call(ops: list[dis.Instruction], index: int) -> bool:
    """Whether a call follows its first argument, perhaps after a simple default."""
    has_default = ops[index].opname in _CONSTANT_LOADS | _GLOBAL_LOADS
    call = ops[index + has_default]
    return call.opname == "CALL" and call.arg == 1 + has_default


def _add_reference(
    summary: CodeSummary, reference: Reference, uses: list[dis.Instruction]
) -> None:
    """Record a reference; *uses* are the instructions that act on its result."""
    name, steps, _ = reference
    is_indexed = any(map(_is_subscript, uses))
    if steps and steps[-1] in _MUTATING_METHODS:
        summary.mutated.add(Reference(name, steps[:-1]))
    for op in uses:
        is_mutator = op.opname in _ATTRIBUTE_LOADS and op.argval in _MUTATING_METHODS
        if op.opname == "STORE_ATTR" and not is_indexed:
            summary.assigned.add(Reference(name, (*steps, op.argval)))
        elif op.opname == "STORE_ATTR" or op.opname in _ITEM_WRITES or is_mutator:
            summary.mutated.add(reference)
    is_lookup = is_indexed or steps[-1:] == ("get",)
    summary.references.append(Reference(name, steps, is_lookup))

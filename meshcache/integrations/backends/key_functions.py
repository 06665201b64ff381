"""Recognize a `KEY_FUNCTION` that cannot find a tenant in its thread.

A task can call such a function itself, and need not wait for the ORM's thread. Its code
names only constants, context variables, the tools below, and functions like itself.
"""

from __future__ import annotations

import builtins
import dis
import re
from collections.abc import Iterator
from contextvars import ContextVar
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

_MAX_FUNCTIONS: Final = 32
_CONSTANTS: Final = frozenset({str, bytes, int, float, bool, re.Pattern, ContextVar})
_MODULES: Final = frozenset(
    {"hashlib", "_hashlib", "_blake2", "_md5", "hmac", "xxhash", "xxhash._xxhash"}
    | {"base64", "binascii", "zlib", "json", "re", "string", "unicodedata", "uuid"}
    | {"urllib.parse", "django.utils.crypto", "django.utils.encoding"}
)
"""Those whose functions only compute."""
_BUILTINS: Final = frozenset(
    {"str", "bytes", "int", "repr", "ascii", "format", "hex", "ord", "chr", "len"}
    | {"isinstance", "type", "any", "all", "min", "max", "map", "filter", "sorted"}
    | {"list", "tuple", "set", "dict", "range", "TypeError", "ValueError"}
)
_UNKNOWN: Final = object()


def is_same_in_all_threads(function: object) -> bool:
    """Return True only if the thread that calls *function* cannot matter to it."""
    return type(function) is FunctionType and _check_function(function)


@lru_cache(maxsize=64)
def _check_function(function: FunctionType) -> bool:
    functions = [function]
    for each in functions:
        for value in _iter_named(each):
            if _only_computes(value):
                continue
            # A function may keep a tenant among its attributes.
            if type(value) is not FunctionType or vars(value):
                return False
            if len(functions) >= _MAX_FUNCTIONS:
                return False
            functions.append(value)
    return True


def _only_computes(value: Any) -> bool:
    cls = type(value)
    if cls is ModuleType:
        return value.__name__ in _MODULES
    if cls is FunctionType or cls is type or cls is type(len):
        if value.__module__ == "builtins":
            return value.__name__ in _BUILTINS
        return value.__module__ in _MODULES
    return cls in _CONSTANTS


def _iter_named(function: FunctionType) -> Iterator[object]:
    """Yield what a function can reach, other than through its arguments.

    None is not among the constants, since the name may get an object later.
    """
    defaults = *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()
    yield from (each for each in defaults if each is not None)
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:
            yield _UNKNOWN
    names = vars(builtins) | function.__globals__
    codes = [function.__code__]
    for code in codes:
        codes += (each for each in code.co_consts if isinstance(each, CodeType))
        for instruction in dis.get_instructions(code):
            if instruction.opname in {"LOAD_GLOBAL", "LOAD_NAME"}:
                yield names.get(instruction.argval, _UNKNOWN)
            elif instruction.opname == "IMPORT_NAME":
                yield "" if instruction.argval in _MODULES else _UNKNOWN

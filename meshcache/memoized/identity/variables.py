"""The environment variables that code names, in full or by a prefix such as "SHOP_"."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from types import CodeType
from typing import Final

PER_WORKER: Final = {
    *("HOSTNAME", "POD_NAME", "POD_IP", "NODE_NAME", "DYNO", "PORT"),
    *("WORKER", "WORKER_ID", "WORKER_NAME", "RUN_MAIN"),
}
"""Variables that usually differ between workers. One changes a function's identity only
if that function reads it."""
_UNRELATED: Final = PER_WORKER | {"HOME", "PATH", "PWD", "SHELL", "TERM", "USER"}
_OWN_PREFIXES: Final = "MESHCACHE_", "PYTHON", "PYTEST_"
_UPPER_CASE: Final = re.compile(r"[A-Z][A-Z0-9_]+")
_IGNORED_LINE: Final = re.compile(rb"^.*# meshcache: ignore", re.MULTILINE)
# Each pattern starts with a literal, which makes the search several times faster.
_LITERALS: Final = [
    re.compile(pattern)
    for pattern in (
        rb'"([A-Z][A-Z0-9_]+)["{%]',
        rb"'([A-Z][A-Z0-9_]+)['{%]",
        rb"""env(?:iron(?:\.get)?|_prefix *=)?[\[( ]*["'](\w+)""",
    )
]
_FIELD: Final = re.compile(rb"\n[ \t]+(\w+) *:")


def find_in_source(source: bytes) -> set[str]:
    """Return the possible names and prefixes in a source file, in upper case."""
    if b"# meshcache: ignore" in source:
        source = _IGNORED_LINE.sub(b"", source)
    patterns = [*_LITERALS, _FIELD] if b"BaseSettings" in source else _LITERALS
    return {name.decode().upper() for each in patterns for name in each.findall(source)}


def find_in_bytecode(constant: object) -> set[str]:
    """Return the possible names and prefixes among compiled constants."""
    if isinstance(constant, CodeType):
        return find_in_bytecode(constant.co_consts)
    if isinstance(constant, tuple | frozenset):
        return set().union(*map(find_in_bytecode, constant))
    is_name = isinstance(constant, str) and _UPPER_CASE.fullmatch(constant)
    return {str(constant)} if is_name else set()


def match_literals(strings: Iterable[str]) -> list[str]:
    """Return the variables of this process that a function's *strings* name."""
    # The shell sets "_" to the program's path.
    names = {text for text in strings if text.isidentifier() and text != "_"}
    prefixes = tuple(n for n in names if n[-1] == "_" and _UPPER_CASE.fullmatch(n))
    if prefixes:
        names.update(key for key in os.environ if key.startswith(prefixes))
    return sorted(name for name in names if name in os.environ)


def match_release(names: Collection[str]) -> list[str]:
    """Return the variables of this process that count with a release's *names*."""
    prefixes = tuple(name for name in names if name[-1] == "_" and name.strip("_"))
    return sorted(
        key
        for key in os.environ
        # pydantic-settings ignores case, and nests with two underscores.
        if (key.upper().partition("__")[0] in names or key.upper().startswith(prefixes))
        and key.upper() not in _UNRELATED
        and not key.startswith(_OWN_PREFIXES)
    )

"""Redis glob patterns: `*`, `?`, `[a-z]` and `[^a]`."""

from __future__ import annotations

import re
from itertools import groupby, takewhile
from typing import Final

_TOKEN: Final = rb"(?s)\\.|\[(?:\\.|[^\]])*\]?|."
_CLASS_ITEM: Final = rb"(?s)\\.|.-.|."


def compile_glob(*patterns: bytes) -> re.Pattern[bytes]:
    """Return a regular expression whose `fullmatch` finds what any pattern matches."""
    return re.compile(b"|".join(map(_translate_glob, patterns)), re.DOTALL)


def _translate_glob(pattern: bytes) -> bytes:
    """Make the parts between stars atomic, to rule out exponential backtracking."""
    tokens = re.findall(_TOKEN, pattern)
    groups = [list(group) for star, group in groupby(tokens, b"*".__eq__) if not star]
    parts = [b"".join(map(_translate_token, group)) for group in groups]
    if b"*" not in tokens:
        return b"".join(parts)
    first = b"" if tokens[0] == b"*" else parts.pop(0)
    last = b"" if tokens[-1] == b"*" else parts.pop()
    middle = b"".join(b"(?>.*?%b)" % part for part in parts)
    return first + middle + b".*" + last


def find_literal_prefix(*patterns: bytes) -> bytes:
    """Return bytes that begin every key which one of *patterns* matches."""
    literals = (re.sub(rb"(?s)\\(.)|[*?\[].*", rb"\1", each) for each in patterns)
    columns = zip(*literals, strict=False)
    return bytes(each[0] for each in takewhile(lambda c: len({*c}) == 1, columns))


def find_literal_part(pattern: bytes, prefix: bytes) -> bytes:
    """Return the longest bytes that every match contains, besides a known *prefix*."""
    parts = [b""]
    for token in re.findall(_TOKEN, pattern):
        if token in {b"*", b"?"} or _is_class(token):
            parts.append(b"")
        else:
            parts[-1] += token[-1:]
    return max([parts[0][len(prefix) :], *parts[1:]], key=len)


def escape_literal(literal: bytes) -> bytes:
    """Return a pattern that matches only *literal*."""
    return re.sub(rb"[*?\[\\]", rb"\\\g<0>", literal)


def _is_class(token: bytes) -> bool:
    return token.startswith(b"[") and len(token) > 1


def _translate_token(token: bytes) -> bytes:
    if token == b"?":
        return b"."
    if _is_class(token):
        inner = token[1:].removesuffix(b"]")
        negated, inner = inner.startswith(b"^"), inner.removeprefix(b"^")
        items = b"".join(map(_translate_class_item, re.findall(_CLASS_ITEM, inner)))
        if not items:
            return b"." if negated else b"(?!)"
        return b"[" + b"^" * negated + items + b"]"
    return re.escape(token[-1:])


def _translate_class_item(item: bytes) -> bytes:
    if len(item) == len(b"a-z"):
        low, high = sorted((item[:1], item[2:]))
        return re.escape(low) + b"-" + re.escape(high)
    return re.escape(item[-1:])

"""The default codec's encoder in Python, which is the reference for native/pack.h.

It walks the value itself, because msgpack's packer cannot stop at a size limit and
writes some types, such as bytearray, as others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Final, TypeAlias

from msgpack import Packer

from meshcache.codec.blocks import LARGE, Block, LimitExceeded, pack_block_header
from meshcache.codec.extensions import CONTAINER_MARKS, Reduced

MAX_DEPTH: Final = 1024
"""The levels of arrays and maps that msgpack can decode."""

_ATOMS: Final = frozenset({type(None), bool, int, float, str, bytes})
_WORTH_REMEMBERING: Final = 256
"""The encoded size from which a container that occurs again is copied, not walked."""

_MAX_IDLE_PACKERS: Final = 16
_idle: Final[list[Packer]] = []
"""Making a packer costs more than packing a small value. pop and append are atomic."""

_Open: TypeAlias = tuple[Iterator[Any], object, int]
"""A container in progress: its remaining items, itself and its offset."""


def pack_value(
    reduce: Callable[[Any], Reduced], value: object, limit: int, head: bytes
) -> bytes:
    """Return *head*, followed by the encoding of *value*.

    Args:
        reduce: encodes the types that msgpack does not have.
        value: the value.
        limit: the maximum size of the result.
        head: the envelope, or nothing.

    Raises:
        LimitExceeded: the result would be larger than *limit*.
        ValueError: the value nests too deeply or contains itself.
    """
    try:
        packer = _idle.pop()
    except IndexError:
        packer = Packer(unicode_errors="surrogatepass")
    out = bytearray(head)
    # Shared parts can expand a small value without bound, so measure it first.
    if _walk(packer, reduce, value, limit, out, expand=False):
        out = bytearray(head)
        _walk(packer, reduce, value, limit, out, expand=True)
    # A packer keeps its buffer, and one that raised may hold a partial value.
    if len(out) <= LARGE and len(_idle) < _MAX_IDLE_PACKERS:
        _idle.append(packer)
    return bytes(out)


def _walk(  # noqa: C901, PLR0912 - one loop, since calls would double its time
    packer: Packer,
    reduce: Callable[[Any], Reduced],
    root: object,
    limit: int,
    out: bytearray,
    *,
    expand: bool,
) -> int:
    """Append *root* to *out*; return the bytes of repeated containers left out."""
    pack, skipped = packer.pack, 0
    stack: list[_Open] = [(iter((root,)), None, 0)]
    # By id and depth. An entry holds its container, so that the id stays unique.
    written: dict[tuple[int, int], tuple[object, int, int]] = {}
    while stack:
        for item in stack[-1][0]:
            if len(out) + skipped > limit:
                raise LimitExceeded(len(out) + skipped)
            if type(item) in _ATOMS:
                try:
                    out += pack(item)
                except OverflowError:
                    out += reduce(item)[0]
            elif written and (known := written.get((id(item), len(stack)))):
                _, start, end = known
                if expand:
                    out += out[start:end]
                else:
                    skipped += end - start
            elif type(item) is Block:
                _write_block(item, limit, out)
            else:
                header, items = _open(packer, reduce, item)
                stack.append((iter(items), item, len(out) + skipped))
                out += header
                if len(stack) > MAX_DEPTH:
                    raise ValueError(
                        f"it nests too deeply ({MAX_DEPTH} levels), or contains itself"
                    )
                break
        else:
            _, container, start = stack.pop()
            if (end := len(out) + skipped) - start >= _WORTH_REMEMBERING:
                written[id(container), len(stack)] = container, start, end
    _check_limit(len(out) + skipped, limit)
    return skipped


def _open(
    packer: Packer, reduce: Callable[[Any], Reduced], value: Any
) -> tuple[bytes, Iterable[object]]:
    """Return the header of *value* and its items, which other threads cannot change."""
    cls = type(value)
    if cls is dict:
        pairs = value.copy().items()
        return packer.pack_map_header(len(pairs)), chain.from_iterable(pairs)
    if cls is list:
        items = value.copy()
        return packer.pack_array_header(len(items)), items
    if cls in CONTAINER_MARKS:
        items = tuple(value)
        return packer.pack_array_header(len(items) + 1) + CONTAINER_MARKS[cls], items
    return reduce(value)


def _write_block(block: Block, limit: int, out: bytearray) -> None:
    size = sum(map(len, block))
    _check_limit(len(out) + size, limit)
    out += pack_block_header(size, len(out))
    for view in block:
        out += view


def _check_limit(size: int, limit: int) -> None:
    if size > limit:
        raise LimitExceeded(size)

"""Generates the wire protocol reference from the message definitions."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from enum import IntEnum
from inspect import cleandoc
from typing import Annotated, Any, Final, get_args, get_origin

from meshcache.model import Member, State
from meshcache.wire import messages
from meshcache.wire.fields import Bound
from meshcache.wire.frames import (
    MAGIC,
    MAX_LABEL,
    PROTOCOL,
    PROTOCOL_OLDEST,
    hints,
)
from meshcache.wire.handover import CarriedEntry
from meshcache.wire.messages import (
    CONTROL,
    DATA,
    WRONG_CLUSTER,
    Accusation,
    Found,
    Item,
    LoaderName,
    Reason,
    Status,
    Verb,
    WrongCluster,
)
from meshcache.wire.recovery import Delivery, HistoryGap, Invalidation, Scope
from meshcache.wire.replication import StreamCursor

__all__ = ["page"]

_INTRODUCTION: Final = f"""\
# The wire protocol

<!-- Made by `python -m tests.wire.describe > docs/reference/wire.md`. -->

Everything that two nodes say to each other is a frame over ZeroMQ, and a frame is one
message in one part. This is protocol {PROTOCOL}.

A node's id announces its *revision* of the protocol: byte 6 is 0x80 plus the revision,
and any other value means revision 0. Kinds from 70 on are not sent to revision 0.

Requests that a host's store can answer are no messages: `wire/requests.py` has their
layout. They go over plain TCP, each after its length (4 bytes, little-endian), and
within TLS where the cluster has a key.

Frames for a worker whose port is blocked go through its host's fixed port, in the
envelope of `wire/relay.py` (revision 1).

## Frames

| bytes | what |
|---|---|
| {len(MAGIC)} | `{MAGIC.decode()}` |
| 1 | the newest protocol the sender understands, here {PROTOCOL} |
| 1 | the oldest, here {PROTOCOL_OLDEST} |
| 1 | the length of the label, at most {MAX_LABEL} |
| as many | the label: the cluster's name, in UTF-8 |
| 1 | the kind of the message |
| the rest | its fields, in order, as one msgpack array |

Two nodes talk when their protocol ranges meet and their labels are equal. A frame that
does not fit is dropped, and counted under one of these reasons:

| reason | what did not fit |
|---|---|
| `magic` | it is no frame of meshcache, or ends within its header |
| `cluster` | its label names another cluster |
| `protocol` | the protocol ranges do not meet |
| `kind` | there is no such message |
| `body` | its rest is not msgpack, or holds what no message holds |
| `field` | a field has another type, or is out of its bounds |

A node that drops a frame for `cluster` or `protocol` answers with a `WrongCluster`, so
that the sender's log says the same. To a sender of another cluster its label is empty:
strangers are not told the cluster's name.

In msgpack a record, as each message is, is an array of its fields; an enum is its
number; text is UTF-8. Lengths count bytes, the characters of a text, or the items of a
list. Maps, floats and extensions are not used.
"""

_RECORDS: Final = (
    Member,
    Accusation,
    Item,
    Found,
    CarriedEntry,
    LoaderName,
    Invalidation,
    HistoryGap,
    StreamCursor,
)
_ENUMS: Final[tuple[type[IntEnum], ...]] = (
    State,
    Verb,
    Status,
    Reason,
    Scope,
    Delivery,
)
_NAMES: Final[dict[Any, str]] = {int: "integer", bytes: "bytes", str: "text"}


def page() -> str:
    """Return the whole page, in Markdown."""
    theory = cleandoc(messages.__doc__ or "").partition("\n\n")[2]
    parts = [_INTRODUCTION, "## Who says what\n", f"{theory}\n"]
    for title, kinds in (("Control", CONTROL), ("Data", DATA)):
        parts += [f"## {title} messages\n", *_messages(kinds)]
    parts += ["## Between strangers\n", *_messages({WRONG_CLUSTER: WrongCluster})]
    parts += ["## Records\n"]
    for record in _RECORDS:
        parts += [f"### {record.__name__}\n", *_record(record)]
    return "\n".join([*parts, *_enums()])


def _messages(kinds: dict[int, type[Any]]) -> Iterator[str]:
    for kind, message in kinds.items():
        yield f"### {kind} {message.__name__}\n"
        yield from _record(message)


def _record(record: type[Any]) -> Iterator[str]:
    yield f"{cleandoc(record.__doc__ or '')}\n"
    fields = hints(record)
    if not fields:
        yield "It has no fields.\n"
        return
    yield "| field | type | bounds |"
    yield "|---|---|---|"
    for name, hint in fields.items():
        kind, bounds = _type(hint)
        yield f"| `{name}` | {kind} | {bounds} |"
    yield ""


def _type(hint: Any) -> tuple[str, str]:
    """Return what a field is called, and between what it must lie."""
    if get_origin(hint) is not Annotated:
        if hint is bool:
            return "boolean", "true or false"
        return f"`{hint.__name__}`", "see below"
    inner, bound = get_args(hint)[:2]
    if get_origin(inner) is tuple:
        item, bounds = _type(get_args(inner)[0])
        of = "" if bounds == "see below" else f" of {bounds}"
        return f"list of {item}{of}", f"{_length(bound)} items"
    if inner is int:
        return _NAMES[int], f"{_number(bound.low)} to {_number(bound.high)}"
    unit = "bytes" if inner is bytes else "characters"
    return _NAMES[inner], f"{_length(bound)} {unit}"


def _length(bound: Bound) -> str:
    if bound.low == bound.high:
        return f"{bound.low:,}"
    return f"{bound.low:,} to {bound.high:,}"


_READABLE: Final = 100_000


def _number(value: int) -> str:
    """Return *value* as people read it: the large ones by their power of two."""
    if abs(value) <= _READABLE:
        return f"{value:,}"
    sign, size = "-" if value < 0 else "", abs(value)
    if size & (size + 1) == 0:
        return f"{sign}2^{size.bit_length()} - 1"
    assert size & (size - 1) == 0
    return f"{sign}2^{size.bit_length() - 1}"


def _enums() -> Iterator[str]:
    yield "## Enums\n"
    for enum in _ENUMS:
        yield f"### {enum.__name__}\n"
        yield f"{cleandoc(enum.__doc__ or '')}\n"
        yield "| number | name |"
        yield "|---|---|"
        for member in enum:
            yield f"| {member.value} | {member.name} |"
        yield ""


if __name__ == "__main__":
    sys.stdout.write(page())

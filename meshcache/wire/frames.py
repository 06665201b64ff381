"""Encoding and validation of frames, each of which carries one message.

    "MC" | newest protocol | oldest protocol | label length | label | kind | msgpack

The protocol bytes give the range of versions that the sender supports. Two nodes
communicate if their ranges overlap. The label is the cluster name, so clusters that
meet at a reused address reject each other instead of merging.

Frames are untrusted. Declared lengths cannot exceed the frame, and each field is
checked against its `Annotated` type and `Bound`; a violation raises
`RemoteProtocolError`. Multipart messages are not used, because ZeroMQ limits the size
of a part but not their number.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import (
    Annotated,
    Any,
    Final,
    TypeAlias,
    cast,
    final,
    get_args,
    get_origin,
    get_type_hints,
)

import msgpack

from meshcache.errors import LocalProtocolError, RemoteProtocolError
from meshcache.model import Member, State
from meshcache.wire.fields import Bound, check_lengths
from meshcache.wire.messages import (
    CONTROL,
    DATA,
    WRONG_CLUSTER,
    Message,
    WrongCluster,
)

MAGIC: Final = b"MC"
PROTOCOL: Final = 2
PROTOCOL_OLDEST: Final = 2
MAX_LABEL: Final = 64
_LABEL_AT: Final = len(MAGIC) + 2
_MAX_FIELDS: Final = 16
"""A wrong field count up to this number is reported with the message's name."""

Check: TypeAlias = Callable[[Any], Any]
"""Validates a decoded field: returns its value or raises ValueError."""


def _integer(bound: Bound) -> Check:
    low, high = bound

    def check(value: Any) -> int:
        if type(value) is not int or not low <= value <= high:
            # Do not quote a peer's value: its repr may be larger than the frame, or too
            # deeply nested to compute.
            got = value if type(value) is int else type(value).__name__
            raise ValueError(f"expected an integer of {low} to {high}, got {got}")
        return value

    return check


def _sized(kind: type[bytes | str], bound: Bound) -> Check:
    low, high = bound

    def check(value: Any) -> Any:
        if type(value) is not kind or not low <= len(value) <= high:
            raise ValueError(f"expected {kind.__name__} of length {low} to {high}")
        return value

    return check


def _sequence(item: Check, bound: Bound) -> Check:
    low, high = bound

    def check(value: Any) -> tuple[Any, ...]:
        if type(value) is not tuple or not low <= len(value) <= high:
            raise ValueError(f"expected a list of {low} to {high}")
        return tuple(map(item, value))

    return check


def _integers(each: Bound, bound: Bound) -> Check:
    """Check a list of integers at once: an invalidation may have thousands."""
    one_by_one = _sequence(_integer(each), bound)

    def check(value: Any) -> Any:
        right = (
            type(value) is tuple
            and bound.low <= len(value) <= bound.high
            and {*map(type, value)} == {int}
            and each.low <= min(value) <= max(value) <= each.high
        )
        return value if right else one_by_one(value)

    return check


def _enum(kind: type[IntEnum]) -> Check:
    members = dict(kind._value2member_map_)

    def check(value: Any) -> Any:
        if type(value) is not int or value not in members:
            raise ValueError(f"expected one of {kind.__name__}")
        return members[value]

    return check


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError("expected true or false")
    return value


def _record(kind: type[Any]) -> Check:
    checks = [_make_check(hint) for hint in hints(kind).values()]
    make: Callable[[list[Any]], Any] = kind._make

    def check(value: Any) -> Any:
        if type(value) is not tuple or len(value) != len(checks):
            raise ValueError(f"expected the {len(checks)} fields of {kind.__name__}")
        return make([check(field) for check, field in zip(checks, value, strict=True)])

    return check


# `Member` belongs to a lower layer than the wire protocol, so its limits are here.
_MEMBER_BOUNDS: Final[dict[str, Any]] = {
    "node_id": Annotated[bytes, Bound(16, 16)],
    "epoch": Annotated[int, Bound(0, 2**64 - 1)],
    "incarnation": Annotated[int, Bound(0, 2**32 - 1)],
    "state": State,
    "address": Annotated[str, Bound(1, 255)],
    "data_address": Annotated[str, Bound(1, 255)],
    "host": Annotated[str, Bound(0, 128)],
    "weight": Annotated[int, Bound(0, 2**32 - 1)],
    "store": Annotated[int, Bound(0, 2**64 - 1)],
}


def hints(kind: type[Any]) -> dict[str, Any]:
    """Return the types of a record's fields, with their bounds, by name."""
    if kind is Member:
        return _MEMBER_BOUNDS
    return get_type_hints(kind, include_extras=True)


def _make_check(hint: Any) -> Check:
    if get_origin(hint) is Annotated:
        inner, bound = get_args(hint)[:2]
        if get_origin(inner) is tuple:
            item = get_args(inner)[0]
            if get_args(item)[:1] == (int,):
                return _integers(get_args(item)[1], bound)
            return _sequence(_make_check(item), bound)
        return _integer(bound) if inner is int else _sized(inner, bound)
    if hint is bool:
        return _boolean
    if issubclass(hint, IntEnum):
        return _enum(hint)
    return _record(hint)


def _max_list_length(hint: Any) -> int:
    """Return the maximum length of any list or record within this type."""
    if get_origin(hint) is Annotated:
        inner, bound = get_args(hint)[:2]
        if get_origin(inner) is not tuple:
            return 0
        longest: int = bound.high
        return max(longest, _max_list_length(get_args(inner)[0]))
    if issubclass(hint, int):
        return 0
    fields = hints(hint)
    return max([len(fields), *map(_max_list_length, fields.values())])


REFUSAL: Final = MAGIC + bytes((PROTOCOL, PROTOCOL_OLDEST, 0, WRONG_CLUSTER, 0x90))
"""The reply to a node of another cluster. It does not reveal this cluster's name."""

_KIND_OF: Final[dict[type[Any], int]] = {
    cls: kind
    for kind, cls in (*CONTROL.items(), *DATA.items(), (WRONG_CLUSTER, WrongCluster))
}
_CHECK_OF: Final[dict[int, Check]] = {
    kind: _record(cls) for cls, kind in _KIND_OF.items()
}
_MAX_LENGTH_OF: Final = {
    kind: max(_MAX_FIELDS, _max_list_length(cls)) for cls, kind in _KIND_OF.items()
}


@final
class FrameCodec:
    """Encodes and decodes the frames of one cluster. Thread-safe: it has no state."""

    __slots__ = ("_headers", "_prefix", "label")

    def __init__(self, label: str) -> None:
        encoded = label.encode()
        assert len(encoded) <= MAX_LABEL
        self.label = label
        self._prefix = (
            MAGIC + bytes((PROTOCOL, PROTOCOL_OLDEST, len(encoded))) + encoded
        )
        self._headers = {
            cls: self._prefix + bytes((kind,)) for cls, kind in _KIND_OF.items()
        }

    def encode(self, message: Message) -> bytes:
        """Return *message* as one frame.

        Raises:
            LocalProtocolError: a field does not fit msgpack; nothing was sent.
        """
        header = self._headers[type(message)]
        try:
            body = cast("bytes", msgpack.packb(message, unicode_errors="surrogatepass"))
            return header + body
        except (ValueError, OverflowError, TypeError) as error:
            raise LocalProtocolError(f"{type(message).__name__}: {error}") from error

    def decode(self, frame: bytes) -> Message:
        """Return the message in *frame*.

        Raises:
            RemoteProtocolError: with `reason` "magic", "protocol", "cluster", "kind",
                "body" or "field"; the message describes the violation.
        """
        at = len(self._prefix)
        if not frame.startswith(self._prefix):
            at = self._parse_foreign_header(frame)
        if len(frame) <= at:
            raise RemoteProtocolError("kind", "the frame ends before its kind byte")
        check = _CHECK_OF.get(frame[at])
        if check is None:
            raise RemoteProtocolError("kind", f"no message has the kind {frame[at]}")
        packed = memoryview(frame)[at + 1 :]
        try:
            check_lengths(packed)
            body = msgpack.unpackb(
                packed,
                use_list=False,
                unicode_errors="surrogatepass",
                max_array_len=min(_MAX_LENGTH_OF[frame[at]], len(packed)),
                max_map_len=0,
                max_ext_len=0,
            )
        except (
            ValueError,
            TypeError,
            RecursionError,
            msgpack.UnpackException,
        ) as error:
            raise RemoteProtocolError(
                "body", f"the frame's body is not valid msgpack: {error}"
            ) from error
        try:
            return cast("Message", check(body))
        except ValueError as error:
            raise RemoteProtocolError("field", str(error)) from error

    def _parse_foreign_header(self, frame: bytes) -> int:
        """Return the offset of the kind in a frame of a compatible protocol version.

        Raises:
            RemoteProtocolError: the frame is malformed, or of another cluster or
                protocol.
        """
        if frame[: len(MAGIC)] != MAGIC:
            raise RemoteProtocolError("magic", f"not a meshcache frame: {frame[:8]!r}")
        if len(frame) <= _LABEL_AT:
            raise RemoteProtocolError("magic", "the frame ends within its header")
        newest, oldest, length = frame[len(MAGIC) : _LABEL_AT + 1]
        label = frame[_LABEL_AT + 1 : _LABEL_AT + 1 + length]
        if not label:
            raise RemoteProtocolError(
                "cluster",
                f"a seed or former peer address of cluster {self.label!r} "
                "belongs to another cluster",
            )
        if label != self.label.encode():
            theirs = label.decode(errors="replace")
            raise RemoteProtocolError(
                "cluster",
                f"a peer of cluster {theirs!r} reached cluster {self.label!r}: "
                "an address was reused, or a seed belongs to another cluster",
            )
        if oldest > PROTOCOL or newest < PROTOCOL_OLDEST:
            raise RemoteProtocolError(
                "protocol",
                f"the peer speaks protocols {oldest} to {newest}, this node "
                f"{PROTOCOL_OLDEST} to {PROTOCOL}: upgrade the older of the two",
            )
        return _LABEL_AT + 1 + length

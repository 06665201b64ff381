"""Messages that members exchange for Redis and Memcached clients."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple, TypeAlias

from meshcache.wire.fields import MAX_ITEMS, U64, Blob, Bound, Key


class ListMatchingKeys(NamedTuple):
    """Requests a page of the keys that start with `prefix`. Answered by `Listed`.

    With `any_state`, it includes backups and handovers. If there are `globs`, the host
    may leave out the keys that match none of them.
    """

    rid: U64
    epoch: U64
    prefix: Key
    cursor: U64
    globs: Annotated[tuple[Blob, ...], Bound(0, 8)]
    any_state: bool


class Listed(NamedTuple):
    """The keys of one page, and the next cursor, which is 0 at the end."""

    rid: U64
    cursor: U64
    keys: Annotated[tuple[Key, ...], Bound(0, MAX_ITEMS)]


class Publish(NamedTuple):
    """A pub/sub message on a channel. It is sent once to every member."""

    channel: Blob
    message: Blob


Gateway: TypeAlias = ListMatchingKeys | Listed | Publish

GATEWAYS: Final[dict[int, type[Gateway]]] = {
    117: ListMatchingKeys,
    42: Listed,
    48: Publish,
}

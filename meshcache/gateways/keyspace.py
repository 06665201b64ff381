"""One cache as clients of other protocols see it: bytes under bytes.

A key that is UTF-8 is the `str` that Python knows it by, any other is `bytes`. A value
is `bytes`, and a counter an `int`. Python may store `str` there too.

Every operation is a generator of steps, as those of a cache are, and ends without one
where this host holds the key. What decides by what is there is one thing, `change`: it
reads, has the caller decide, and writes if nobody has written meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, final

from xxhash import xxh3_64_intdigest

from meshcache.cache import Cache
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.envelope import MARK, Envelope, Kind, unwrap
from meshcache.codec.extensions import MARK_HEADER
from meshcache.codec.fields import NO_EXPIRY, expiry_of, ttl_of
from meshcache.codec.messages import Item, Status, Verb
from meshcache.engine.ops import FindKeys, Got, Listing
from meshcache.errors import (
    NodeClosed,
    PeerUnavailable,
    SerializationError,
    ValueTooLarge,
)
from meshcache.hashing import key_hash
from meshcache.nodes import Node
from meshcache.operations.remote import read_remote
from meshcache.operations.steps import Answer, Steps
from meshcache.operations.writes import (
    checked,
    clear,
    delete_many,
    write_many,
    write_one,
)
from meshcache.redaction import redact_key
from meshcache.runtime.runtime import Runtime
from meshcache.store.layout import SEGMENT_SHIFT
from meshcache.store.listing import list_keys
from meshcache.store.record import Entry
from meshcache.store.segment import Code
from meshcache.store.store import Stuck

__all__ = ["ELSEWHERE", "Decision", "Keyspace", "Stored", "as_bytes"]

ELSEWHERE: Final[Any] = object()
"""What `peek` returns of a key that another host holds."""

Result = TypeVar("Result")


class Stored(NamedTuple):
    """What is stored under a key.

    Attributes:
        value: `bytes`, `str`, `int`, or whatever else Python has stored.
        expires: monotonic seconds; `NEVER` for ever.
        flags: 32 bits that a client of Memcached has given it.
        version: of its write; none has the same.
    """

    value: Any
    expires: float = NEVER
    flags: int = 0
    version: int = 0


Decision: TypeAlias = tuple[Stored | None, Result]
"""What is to be stored, None for nothing, and what the caller is to be told."""


def as_bytes(value: object) -> bytes | None:
    """Return what a client reads of a value; None if that is not for clients."""
    if type(value) is bytes:
        return value
    if type(value) is int:
        return b"%d" % value
    if type(value) is str:
        return value.encode(errors="surrogatepass")
    return None


@final
class Keyspace:
    """A cache by its bytes. For one event loop at a time."""

    def __init__(self, name: str, node: Node) -> None:
        # Its clients have near caches of their own, and say how long a value lives.
        cache = Cache(name, node=node, ttl=None, jitter=0.0, near_ttl=0)
        self.cache: Final = cache
        self.region: Final = cache.region
        self.name: Final = name
        self._longest: Final = node.config.max_key_bytes
        self._most: Final = node.config.max_value_bytes or 0
        self._text: Final = self.region.prefix + b"s"
        self._bytes: Final = self.region.prefix + b"b"
        self._encode: Final = self.region.codec.encode
        self._decode: Final = self.region.codec.decode

    def runtime(self) -> Runtime:
        """Return what the node runs on.

        Raises:
            NodeClosed: it does not run.
        """
        runtime = self.region.runtime or self.region.attached()
        if runtime is None:
            raise NodeClosed(f"{self.region.node!r} does not run")
        return runtime

    def full(self, key: bytes) -> bytes:
        """Return the key as the cluster knows it.

        Raises:
            ValueTooLarge: it is over `max_key_bytes`.
        """
        full = (self._text if key.isascii() or _is_text(key) else self._bytes) + key
        if len(full) > self._longest:
            self.region.checked_key(self.runtime(), full)
        return full

    def locate(self, key: bytes) -> tuple[bytes, int]:
        """Return what `full` does, and its hash."""
        full = self.full(key)
        return full, key_hash(full)

    def key_of(self, full: bytes) -> bytes | None:
        """Return the client's key of a full one; None if clients cannot name it."""
        if full.startswith((self._text, self._bytes)):
            return full[len(self._text) :]
        return None

    # --- reading -----------------------------------------------------------------

    def peek(self, key: bytes) -> Any:
        """Return the value of a key of this host's, None, or `ELSEWHERE`."""
        runtime = self.region.runtime or self.runtime()
        full, hashed = self.locate(key)
        found = runtime.gets[hashed >> SEGMENT_SHIFT](full, hashed, monotonic())
        if found is None:
            if not runtime.store.holds(hashed):
                return ELSEWHERE
            self.region.counters.miss()
            return None
        self.region.counters.host()
        if found.value[:1] != MARK:
            try:
                return self._decode(found.value)
            except SerializationError:
                return None
        held = self._open(found.value, found.version, found.expires)
        return None if held is None else held.value

    def values(self, keys: list[bytes]) -> Steps[list[Any]]:
        """Return the value of each key, or None; one request goes to each host."""
        values = [self.peek(key) for key in keys]
        elsewhere = [at for at, value in enumerate(values) if value is ELSEWHERE]
        if elsewhere:
            found = yield from self.find_many([keys[at] for at in elsewhere])
            for at, stored in zip(elsewhere, found, strict=True):
                values[at] = None if stored is None else stored.value
        return values

    def find(self, key: bytes) -> Steps[Stored | None]:
        """Return what is stored under *key*."""
        found = yield from self.find_many([key])
        return found[0]

    def find_many(self, keys: list[bytes]) -> Steps[list[Stored | None]]:
        """Return what is stored under each of *keys*; one request goes to each host."""
        located = [self.locate(key) for key in keys]
        raw = yield from self._look(located)
        return [None if got is None else self._open(*got[:3]) for got in raw]

    def _look(self, located: list[tuple[bytes, int]]) -> Steps[list[Entry | None]]:
        """Return the bytes, version and expiry of each key, be it fresh or old."""
        runtime, now = self.runtime(), monotonic()
        found: list[Entry | None] = []
        elsewhere: list[int] = []
        for index, (full, hashed) in enumerate(located):
            entry = runtime.store.get(full, hashed, now)
            if entry is None and not runtime.store.holds(hashed):
                elsewhere.append(index)
            found.append(entry)
        if elsewhere:
            # As any read: what cannot be reached is not there.
            answers = yield from read_remote(runtime, [located[i] for i in elsewhere])
            for index, got in zip(elsewhere, answers, strict=True):
                found[index] = None if got is None else _raw(got)
        return found

    def _open(self, stored: bytes, version: int, expires: float) -> Stored | None:
        """Return what the bytes hold; None of what is old, an error or unreadable."""
        try:
            if stored[:1] != MARK:
                return Stored(self._decode(stored), expires, 0, version)
            envelope = unwrap(stored)
            if envelope.kind is Kind.ERROR:
                return None
            value = self._decode(envelope.opened().body)
        except SerializationError:
            return None
        until = envelope.fresh_until(expires)
        if until <= monotonic():
            return None
        return Stored(value, until, envelope.flags, version)

    def list_some(self, cursor: int) -> Steps[tuple[int, list[bytes]]]:
        """Return some keys, and the cursor for more: 0 after the last.

        It goes from host to host, in the order of a number that each has. A key that is
        there all the time, and on one host, is found.

        Raises:
            PeerUnavailable: a host does not answer.
        """
        runtime = self.runtime()
        homes = {_order(m.home): m.home for m in runtime.members() if m.routable}
        order = min((n for n in homes if n >= cursor >> _PLACE), default=None)
        if order is None:
            return 0, []
        place = cursor & (1 << _PLACE) - 1 if order == cursor >> _PLACE else 0
        if homes[order] == runtime.me.home:
            try:
                now = monotonic()
                found = yield from list_keys(
                    runtime.store, self.region.prefix, place, now
                )
            except Stuck:
                raise _stands_still("the keys were not listed") from None
        else:
            asked = FindKeys(homes[order], self.region.prefix, place)
            answer: Answer = yield asked
            if not isinstance(answer.outcome, Listing):
                raise PeerUnavailable(
                    f"the keys of {self.name} were not listed: a host does not answer; "
                    "ask again once the cluster has settled"
                )
            found = answer.outcome.cursor, list(answer.outcome.keys)
        place, full = found
        after = order << _PLACE | place if place else order + 1 << _PLACE
        if not place and not any(n > order for n in homes):
            after = 0
        return after, [key for key in map(self.key_of, full) if key is not None]

    def list_all(self) -> Steps[list[bytes]]:
        """Return all keys. Other clients are served in between."""
        cursor, keys = yield from self.list_some(0)
        while cursor:
            yield 0.0
            cursor, more = yield from self.list_some(cursor)
            keys += more
        return keys

    # --- writing -----------------------------------------------------------------

    def put_now(
        self, key: bytes, value: object, ttl_ms: int = NO_EXPIRY, flags: int = 0
    ) -> bool:
        """Store a value if that can be done at once; return whether it was.

        Raises:
            ValueTooLarge: it is over `max_value_bytes`.
        """
        full, hashed = self.locate(key)
        body = self._written(full, value, flags)
        return self.runtime().set_now(full, hashed, body, ttl_ms)

    def put(
        self, key: bytes, value: object, ttl_ms: int = NO_EXPIRY, flags: int = 0
    ) -> Steps[None]:
        """Store a value, whatever is there."""
        full = self.full(key)
        item = Item(full, self._written(full, value, flags), ttl_ms, 0)
        yield from write_one(self.region, self.runtime(), Verb.SET, item)

    def add(
        self, key: bytes, value: object, ttl_ms: int = NO_EXPIRY, flags: int = 0
    ) -> Steps[bool]:
        """Store a value if nothing is there; return whether it was."""
        expires = expiry_of(ttl_ms, monotonic())
        new = Stored(value, expires, flags)
        return self.change(
            key, lambda old: (new, True) if old is None else (old, False)
        )

    def put_many(self, pairs: dict[bytes, bytes]) -> Steps[None]:
        """Store many values for ever; one request goes to each host."""
        keys = [self.full(key) for key in pairs]
        values = [
            self._written(full, value, 0)
            for full, value in zip(keys, pairs.values(), strict=True)
        ]
        columns = keys, values, [NEVER] * len(keys)
        told = yield from write_many(self.region, self.runtime(), Verb.SET, *columns)
        for _, item, result in told[1]:
            checked(item, result)

    def remove_many(self, keys: list[bytes]) -> Steps[int]:
        """Forget many keys; return how many there were."""
        names = [self.full(key) for key in keys]
        return delete_many(self.region, self.runtime(), names)

    def clear(self) -> Steps[None]:
        """Forget everything, on all members."""
        return clear(self.region, self.runtime())

    def remove(self, key: bytes) -> Steps[bool]:
        """Forget a key; return whether anything was there."""
        item = Item(self.full(key), b"", 0, 0)
        result = yield from write_one(self.region, self.runtime(), Verb.DELETE, item)
        return result.status is Status.HIT

    def touch(self, key: bytes, ttl_ms: int) -> Steps[bool]:
        """Give what is there a new life; return whether there was anything."""
        item = Item(self.full(key), b"", ttl_ms, 0)
        result = yield from write_one(self.region, self.runtime(), Verb.TOUCH, item)
        return result.status is Status.HIT

    def change_now(
        self, key: bytes, decide: Callable[[Stored | None], Decision[Result]]
    ) -> Result | None:
        """Do as `change` does, if that can be done at once; return None if not."""
        runtime = self.region.runtime or self.runtime()
        full, hashed = self.locate(key)
        now = monotonic()
        found = runtime.gets[hashed >> SEGMENT_SHIFT](full, hashed, now)
        if found is None and not runtime.store.holds(hashed):
            return None
        before = None if found is None else self._open(*found)
        after, result = decide(before)
        if after is before:
            return result
        value = None if after is None else self._written(full, after.value, after.flags)
        expires = now if after is None else after.expires
        version = 0 if found is None else found.version
        write = runtime.store.writes[hashed >> SEGMENT_SHIFT]
        code = write(full, hashed, value, expires, now, time_ns(), version)
        if code < Code.VERSION:
            return None
        runtime.store.tell_watchers()
        return result

    def _written(self, full: bytes, value: object, flags: int) -> bytes:
        """Return what is written of a value.

        Raises:
            ValueTooLarge: it is over `max_value_bytes`.
        """
        if type(value) is bytes and len(value) < _SHORT and MARK_HEADER not in value:
            body = _HEADS[len(value)] + value  # As the codec has it.
        else:
            body = self._encode(value)
        if flags:
            body = Envelope(body, flags=flags).wrap()
        if len(body) > self._most:
            self.region.check_size(self.runtime(), full, body)
        return body

    def change(
        self, key: bytes, decide: Callable[[Stored | None], Decision[Result]]
    ) -> Steps[Result]:
        """Have *decide* say what shall be there in place of what is, atomically.

        It is called again if somebody else has written meanwhile. To change nothing it
        returns what it was given; what it raises ends the operation.
        """
        located = self.locate(key)
        while True:
            (raw,) = yield from self._look([located])
            before = None if raw is None else self._open(*raw)
            after, result = decide(before)
            if after is before:
                return result
            version = 0 if raw is None else raw.version
            if (yield from self._replace(key, located, version, after)):
                return result

    def _replace(
        self,
        key: bytes,
        located: tuple[bytes, int],
        version: int,
        after: Stored | None,
    ) -> Steps[bool]:
        """Store *after*, or remove the key, if that version is there still."""
        full, hashed = located
        runtime, now = self.runtime(), monotonic()
        value, expires = None, 0.0
        if after is not None:
            value = self._written(full, after.value, after.flags)
            expires = after.expires
        if not runtime.store.holds(hashed):
            # The owner's host compares the version, as the store does here.
            item = Item(full, value or b"", ttl_of(expires, now), 0, version)
            verb = Verb.DELETE if value is None else Verb.SET
            result = yield from write_one(self.region, runtime, verb, item)
            return result.status is Status.HIT
        try:
            code = yield from runtime.store.write(
                full, hashed, value, expires, now, time_ns(), version
            )
        except Stuck:
            raise _stands_still(f"{redact_key(key)} was not written") from None
        if code == Code.TOO_LARGE:
            raise ValueTooLarge(f"no memory for the value of {redact_key(key)}")
        return code not in {Code.CHANGED, Code.AWAY}


def _stands_still(what: str) -> PeerUnavailable:
    return PeerUnavailable(
        f"{what}: a process of this host stands still; try again once it goes on"
    )


def _order(home: bytes) -> int:
    """Return the number by which a host has its place in a listing."""
    return xxh3_64_intdigest(home) >> 64 - _HOSTS | 1


_SHORT: Final = 256
_HEADS: Final = tuple(bytes((0xC4, length)) for length in range(_SHORT))
"""What msgpack writes before bytes of such a length."""

_PLACE: Final = 36
"""Bits of a cursor for the place within a host, and for the host."""
_HOSTS: Final = 27


def _raw(got: Got) -> Entry:
    return Entry(got.value, got.version, got.expires)


def _is_text(key: bytes) -> bool:
    try:
        key.decode()
    except UnicodeDecodeError:
        return False
    return True

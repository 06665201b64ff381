"""Asking the stores of other hosts, past this node's engine.

Each key goes to the host that holds it, and many keys of one host as one request. All
hosts are asked before any is waited for. What cannot be had within one time-out,
counted from the start, is not there.

Where this host keeps a copy of what another one holds, that is looked at first; and if
a host does not answer, the one that has the copy is asked.

An answer may come before the invalidation that belongs to it. So both bear the
generation of the key's partition, and one that is new ends what all processes of this
host keep near of that partition: nobody here reads anything older than was read here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias, cast

from meshcache.clock import monotonic
from meshcache.codec.messages import Item as Change
from meshcache.codec.messages import Status, Verb
from meshcache.codec.requests import (
    AWAY,
    BUSY,
    FILL,
    HIT,
    LEASED,
    MAX_STRINGS,
    READ,
    TAKE,
    WRITE,
    Item,
    change,
    fill,
    lease_of,
    terms,
    want,
)
from meshcache.engine.ops import (
    ALONE,
    Busy,
    EndLoad,
    FetchCopies,
    FetchedKeys,
    FetchKeys,
    FollowHosts,
    Got,
    Granted,
    Tier,
    Unreached,
)
from meshcache.hashing import PARTITION_SHIFT
from meshcache.model import home_of
from meshcache.operations.invalidations import is_invalidated
from meshcache.operations.lookups import Keys, Shares, share
from meshcache.operations.steps import Answer, AskHosts, Found, Steps
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import WriteResult
from meshcache.store.generations import Stamp
from meshcache.store.partitions import State, state_of
from meshcache.transport.streams import Part

__all__ = [
    "ALONE",
    "Came",
    "fill_remote",
    "give_back",
    "is_soon_here",
    "read_copy",
    "read_one",
    "read_remote",
    "take_one",
    "take_remote",
    "write_remote",
]

Outcome: TypeAlias = Got | Granted | Busy | None

Came: TypeAlias = tuple[int, Item]
"""The index of a key, and what came of it."""

Take: TypeAlias = Callable[[list[int], Sequence[int], Sequence[Item]], Iterable[Came]]
"""Takes what is of use of an answer as it came, and returns the rest.

Given are the indexes of the keys; the generations that the partitions of all keys had
before they were asked for, as a later write ends by that what is kept near; and what
came, which may be less."""

TAKEOVER: Final = 0.02
"""Seconds for which a host is asked again that is about to take over a partition: the
one before has just given it up."""

BREATH: Final = 0.0005
"""Seconds before that."""

_ENDS: Final = {
    int(status): status
    for status in (Status.MISS, Status.HIT, Status.TOO_LARGE, Status.NOT_A_NUMBER)
}
"""How a write may have gone. All else is that it was not done."""


def _take_nothing(
    at: list[int], _before: Sequence[int], items: Sequence[Item]
) -> Iterable[Came]:
    return zip(at, items, strict=False)


class _Question(NamedTuple):
    """What is asked of each host: `strings` has one for each key, after `terms`.

    Without, it is the key.

    Where nobody answers, the outcome is `lost`, or a copy that is `newer_than` what the
    caller has. What `take` takes has none.
    """

    kind: int
    terms: tuple[bytes, ...]
    strings: Sequence[bytes] | None
    lost: Outcome
    take: Take = _take_nothing
    newer_than: Sequence[int] = ()
    ask_owner: bool = False


def read_one(
    runtime: Runtime, key: bytes, hashed: int, *, ask_owner: bool = False
) -> Steps[Got | None]:
    """Read one key of another host; None for a miss or a failure.

    With *ask_owner*, skip this host's replica, which lags behind the owner.
    """
    copy = None if ask_owner else _copied(runtime, key, hashed)
    if copy is not None:
        return copy
    until = monotonic() + runtime.config.request_timeout
    came = yield from _ask_one(runtime, READ, (key,), hashed, until)
    if came is not None:
        return cast("Got | None", _outcome(runtime, *came))
    question = _Question(READ, (), None, None, ask_owner=ask_owner)
    found: list[Outcome] = []
    yield from _ask(runtime, question, ((key, hashed),), until, found)
    return cast("Got | None", found[0])


def take_one(  # noqa: PLR0917 - as `take_remote`
    runtime: Runtime,
    key: bytes,
    hashed: int,
    seconds: float,
    tags: tuple[int, ...],
    newer_than: int,
) -> Steps[Got | Granted | Busy]:
    """Do what `take_remote` does, for one key."""
    copy = _copied(runtime, key, hashed)
    if copy is not None and copy.version > newer_than:
        return copy
    until = monotonic() + runtime.config.request_timeout
    strings = terms(runtime.me.node_id, seconds, tags), want(key, newer_than)
    came = yield from _ask_one(runtime, TAKE, strings, hashed, until)
    if came is not None:
        found = _outcome(runtime, *came)
        return ALONE if found is None else found
    keys, newer = ((key, hashed),), (newer_than,)
    (one,) = yield from take_remote(runtime, keys, seconds, tags, newer, until)
    return one


def _ask_one(
    runtime: Runtime, kind: int, strings: tuple[bytes, ...], hashed: int, until: float
) -> Steps[tuple[Stamp, Item] | None]:
    """Ask for one key, and return what came of it with the stamp of before.

    It is what most questions come to, without the lists that many keys need. None for
    what is to be asked in the long way.
    """
    upstreams, partition = runtime.upstreams, hashed >> PARTITION_SHIFT
    home = runtime.routes[partition]
    upstream = upstreams.by_host.get(home)
    if upstream is None or upstream.gone or runtime.recovery.pending:
        return None
    upstream.used = True
    if not upstreams.heard[partition]:
        # What others of this host keep near may be older than what is read now.
        runtime.store.renew((partition,))
    stamp = runtime.store.stamp(hashed)
    answers: Found = yield AskHosts([Part(upstream, kind, strings)], until)
    (items,) = answers
    if items is None and not upstream.gone:
        runtime.silent(upstream)
    if items and items[0][0] == AWAY:
        runtime.moved(hashed, home, items[0][2])
        return None
    return (stamp, items[0]) if items else None


def read_remote(
    runtime: Runtime, keys: Keys, take: Take = _take_nothing, *, ask_owner: bool = False
) -> Steps[list[Got | None]]:
    """Return what other hosts have stored of *keys*.

    None for what cannot be had, and for what *take* has taken.
    """
    until = monotonic() + runtime.config.request_timeout
    take = _take_nothing if runtime.recovery.pending else take
    question = _Question(READ, (), None, None, take, ask_owner=ask_owner)
    found: list[Outcome] = []
    yield from _ask(runtime, question, keys, until, found)
    return cast("list[Got | None]", found)


def take_remote(  # noqa: PLR0917
    runtime: Runtime,
    keys: Keys,
    seconds: float,
    tags: tuple[int, ...],
    newer_than: Sequence[int],
    until: float = 0.0,
) -> Steps[list[Got | Granted | Busy]]:
    """Return what is stored, or a lease for so many seconds, or that somebody has it.

    A value that is not `newer_than` its version will not do. `ALONE` for what cannot
    be had: in one time-out, or by the time *until*.
    """
    until = until or monotonic() + runtime.config.request_timeout
    pairs = zip(keys, newer_than, strict=True)
    wants = [want(key, version) for (key, _), version in pairs]
    first = terms(runtime.me.node_id, seconds, tags)
    question = _Question(TAKE, (first,), wants, ALONE, newer_than=newer_than)
    found: list[Outcome] = []
    try:
        yield from _ask(runtime, question, keys, until, found)
    except BaseException:
        give_back(runtime, keys, found)
        raise
    return cast("list[Got | Granted | Busy]", found)


def give_back(runtime: Runtime, keys: Keys, found: Sequence[Outcome]) -> None:
    """Let others have the leases among *found*: this caller will not load."""
    for at, one in zip(keys, found, strict=False):
        if isinstance(one, Granted) and one.lease is not None:
            back = EndLoad(None, one.store, one.lease, *at, None)
            runtime.finish(back, None)


def fill_remote(
    runtime: Runtime, granted: Granted, key: bytes, value: bytes, seconds: float
) -> Steps[bool]:
    """Hand in what a lease of another host has brought; False if that was not done.

    It is stored when this returns, so that all who read it then find it.
    """
    upstream = runtime.upstreams.by_host.get(home_of(granted.store))
    if upstream is None or granted.lease is None:
        return False
    until = monotonic() + runtime.config.request_timeout
    part = Part(upstream, FILL, (fill(granted.lease, seconds), key, value))
    answers: Found = yield AskHosts([part], until)
    (items,) = answers
    return bool(items)


def write_remote(
    runtime: Runtime, verb: Verb, items: Sequence[Change], keys: Keys, until: float
) -> Steps[list[WriteResult | Unreached | None]]:
    """Have other hosts do a write of each item, and return how it went.

    None for what was not done: the engine knows whom else to ask.
    """
    question = _Question(WRITE, (bytes((verb,)),), [*map(change, items)], None)
    by_host, _ = yield from _by_host(runtime, keys, list(range(len(keys))))
    by_host.pop(runtime.me.home, None)
    parts = _parts(runtime, question, by_host)
    answers: Found = yield AskHosts([part for part, _ in parts], until)
    found: list[WriteResult | Unreached | None] = [None] * len(keys)
    wrote = runtime.upstreams.wrote
    for (part, at), came in zip(parts, answers, strict=True):
        # So that all processes of this host read what one of them has written.
        runtime.store.renew_keys([keys[index][1] for index in at])
        if came is None:
            if not part.upstream.gone:
                runtime.silent(part.upstream)
            address, store = part.upstream.address, part.upstream.peer.member.store
            for index in at:
                found[index] = Unreached(address, unknown=True, store=store)
            continue
        for index, (status, number, _, generation, _) in zip(at, came, strict=False):
            if status in _ENDS:
                found[index] = WriteResult(_ENDS[status], number)
                wrote(keys[index][1], generation)
    return found


def _ask(
    runtime: Runtime,
    question: _Question,
    keys: Keys,
    until: float,
    found: list[Outcome],
) -> Steps[None]:
    """Ask for *keys* until *found* has an outcome for each, or time is over."""
    found += [question.lost] * len(keys)
    left = _look_at_copies(runtime, question, keys, found)
    silent: list[int] = []
    copies = runtime.config.replicas
    patient_until, first = min(until, monotonic() + TAKEOVER), True
    while left and monotonic() < until:
        seen = runtime.tags.moves
        by_host, before = yield from _by_host(runtime, keys, left)
        here, _ = by_host.pop(runtime.me.home, ((), ()))
        away = _look_here(runtime, question, keys, here, found)
        parts = _parts(runtime, question, by_host)
        known = runtime.upstreams.by_host
        # Of a host without anybody to ask the engine knows whether another takes over.
        nowhere = away if question.kind == TAKE and not copies else silent
        for host in by_host.keys() - known.keys():
            nowhere += by_host[host][0]
        answers: Found = yield AskHosts([part for part, _ in parts], until)
        again: list[int] = []
        soon: list[int] = []
        for (part, at), items in zip(parts, answers, strict=True):
            if items is not None:
                for index, item in question.take(at, before, items):
                    if item[0] == AWAY:
                        home = part.upstream.peer.member.home
                        moved = runtime.moved(keys[index][1], home, item[2])
                        # Between two hosts it may be neither's for a moment.
                        next_time = again if moved and first else soon
                        (next_time if moved or item[2] else away).append(index)
                        continue
                    stamp = runtime.store.stamp(keys[index][1])
                    stamp.generation, stamp.seen = before[index], seen
                    found[index] = _outcome(runtime, stamp, item)
                again += at[len(items) :]
            elif part.upstream.gone:
                again += at
            else:
                runtime.silent(part.upstream)
                silent += at
        if soon and monotonic() < patient_until:
            yield BREATH
        else:
            away, soon = away + soon, []
        yield from _fetch(question, keys, away, found)
        left, first = again + soon, False
    silent += left
    if silent and copies:
        yield from _fetch_copies(question, keys, silent, found)
    _hide_invalidated(runtime, question, keys, found)


def _hide_invalidated(
    runtime: Runtime, question: _Question, keys: Keys, found: list[Outcome]
) -> None:
    """Treat the values that a pending invalidation covers as unavailable."""
    for index, key in enumerate(keys) if runtime.recovery.pending else ():
        if is_invalidated(runtime, *key, found[index]):
            found[index] = question.lost


def _fetch(
    question: _Question, keys: Keys, away: list[int], found: list[Outcome]
) -> Steps[None]:
    """Find keys that are moving between hosts: the engine knows where they are."""
    if question.kind == TAKE or not away:
        for index in away:
            found[index] = Busy()
        return
    answer: Answer = yield FetchKeys(tuple(keys[index] for index in away))
    if isinstance(answer.outcome, FetchedKeys):
        for index, got in zip(away, answer.outcome.found, strict=True):
            found[index] = got


def is_soon_here(runtime: Runtime, hashed: int) -> Steps[bool]:
    """Whether this host holds a key by now, or after a moment if it takes it over."""
    until, floors = monotonic() + TAKEOVER, runtime.store.shared.floors
    while state_of(floors[hashed >> PARTITION_SHIFT]) is State.PRECOPY:
        if monotonic() > until:
            break
        yield BREATH
    return runtime.store.holds(hashed)


def _copied(runtime: Runtime, key: bytes, hashed: int) -> Got | None:
    """Return what this host has of a key as a copy, if that is as good as its holder's.

    It is while this process hears of writes there, and has heard of all since it last
    asked for something of that partition.
    """
    if not runtime.config.replicas:
        return None
    upstreams, partition = runtime.upstreams, hashed >> PARTITION_SHIFT
    upstream = upstreams.by_host.get(runtime.routes[partition])
    if upstream is None or not upstreams.heard[partition]:
        return None
    upstream.used = True
    stamp = runtime.store.stamp(hashed)
    copy = runtime.store.get_copy(key, hashed, monotonic())
    if copy is None:
        return None
    value, version, expires = copy
    got = Got(value, expires, version, Tier.HOST, stamp)
    return None if is_invalidated(runtime, key, hashed, got) else got


def _look_at_copies(
    runtime: Runtime, question: _Question, keys: Keys, found: list[Outcome]
) -> list[int]:
    """Look for keys in the copies that this host keeps; return those that are left."""
    if question.ask_owner or not runtime.config.replicas:
        return list(range(len(keys)))
    left = []
    for index, key in enumerate(keys):
        copy = _copied(runtime, *key)
        least = question.newer_than[index] if question.newer_than else 0
        if copy is not None and copy.version > least:
            found[index] = copy
        else:
            left.append(index)
    return left


def read_copy(runtime: Runtime, key: bytes, hashed: int) -> Steps[Got | None]:
    """Return what there is of a key whose holder does not answer: its copy."""
    if not runtime.config.replicas:
        return None
    answer: Answer = yield FetchCopies(((key, hashed),))
    outcome = answer.outcome
    got = outcome.found[0] if isinstance(outcome, FetchedKeys) else None
    return None if is_invalidated(runtime, key, hashed, got) else got


def _fetch_copies(
    question: _Question, keys: Keys, silent: list[int], found: list[Outcome]
) -> Steps[None]:
    """Find copies of keys whose hosts do not answer."""
    answer: Answer = yield FetchCopies(tuple(keys[index] for index in silent))
    if isinstance(answer.outcome, FetchedKeys):
        for index, got in zip(silent, answer.outcome.found, strict=True):
            least = question.newer_than[index] if question.newer_than else 0
            if got is not None and got.version > least:
                found[index] = got


def _by_host(
    runtime: Runtime, keys: Keys, indexes: list[int]
) -> Steps[tuple[Shares, Sequence[int]]]:
    """Sort keys by the hosts that hold them, and find whom to ask there.

    Returns:
        that, and how the generations of all keys stand before they are asked for.
    """
    mine, upstreams = runtime.me.home, runtime.upstreams
    words = runtime.generations, upstreams.heard
    by_host, before, known = share(keys, indexes, runtime.routes, *words)
    unknown = [
        host
        for host in by_host
        if host != mine
        and (host not in upstreams.by_host or upstreams.by_host[host].gone)
    ]
    if unknown:
        yield FollowHosts(tuple(unknown))
        by_host, before, known = share(keys, indexes, runtime.routes, *words)
    if not known:
        # What others of this host keep near may be older than what is read now.
        theirs = {
            keys[index][1] >> PARTITION_SHIFT
            for host, (at, _) in by_host.items()
            for index in at
            if host != mine
        }
        runtime.store.renew({p for p in theirs if not upstreams.heard[p]})
        by_host, before, _ = share(keys, indexes, runtime.routes, *words)
    return by_host, memoryview(before).cast("Q")


def _look_here(
    runtime: Runtime,
    question: _Question,
    keys: Keys,
    indexes: Iterable[int],
    found: list[Outcome],
) -> list[int]:
    """Look for the keys that have come to this host; return those that are to come."""
    store, away = runtime.store, []
    for index in indexes:
        key, hashed = keys[index]
        if question.kind == TAKE:
            found[index] = Busy()  # Its lease is to be had here: see `lease.acquire`.
            continue
        stamp = store.stamp(hashed)
        entry = store.get(key, hashed, monotonic())
        if entry is not None:
            value, version, expires = entry
            found[index] = Got(value, expires, version, Tier.HOST, stamp)
        elif not store.holds(hashed):
            away.append(index)
    return away


def _parts(
    runtime: Runtime, question: _Question, by_host: Shares
) -> list[tuple[Part, list[int]]]:
    """Return whom to ask for what. Hosts of which nobody answers are left out."""
    config, kind, terms, parts = runtime.config, question.kind, question.terms, []
    most, size = min(config.max_batch_keys, MAX_STRINGS - 1), config.max_batch_bytes
    for host, (at, keys) in by_host.items():
        upstream = runtime.upstreams.by_host.get(host)
        if upstream is not None:
            upstream.used = True
            strings = keys
            if question.strings is not None:
                strings = [*map(question.strings.__getitem__, at)]
            if len(strings) <= most and sum(map(len, strings)) <= size:
                parts.append((Part(upstream, kind, [*terms, *strings]), at))
                continue
            for piece in _pieces(strings, most, size):
                asked = [*terms, *strings[piece]]
                parts.append((Part(upstream, kind, asked), at[piece]))
    return parts


def _pieces(strings: list[bytes], most: int, size: int) -> list[slice]:
    """Cut what one node is asked for into requests of *most* strings, *size* bytes."""
    pieces, first, left = [], 0, size
    for index, string in enumerate(strings):
        left -= len(string)
        if index > first and (left < 0 or index - first == most):
            pieces.append(slice(first, index))
            first, left = index, size - len(string)
    return [*pieces, slice(first, None)]


def _outcome(runtime: Runtime, stamp: Stamp, item: Item) -> Outcome:
    """Return what came of a key, and the stamp under which it may be kept near."""
    status, value, version, generation, seconds = item
    kept: Stamp | None = stamp
    if runtime.upstreams.heard[stamp.partition] != generation:
        kept = _overtaken(runtime, stamp, generation)
    if status == HIT:
        return Got(value, monotonic() + seconds, version, Tier.PEER, kept)
    if status == LEASED:
        lease = lease_of(value)
        return ALONE if lease is None else Granted(lease, version, Tier.FILL, stamp)
    return Busy() if status == BUSY else None


def _overtaken(runtime: Runtime, stamp: Stamp, generation: int) -> Stamp | None:
    """Take note of a write of which no invalidation has told.

    Returns:
        the stamp, if nothing older can be near.
    """
    if not stamp.stands:
        return None  # An invalidation has come since, and may be newer.
    heard, partition = runtime.upstreams.heard, stamp.partition
    known, heard[partition] = heard[partition], generation
    if not known:
        return stamp
    runtime.store.renew((partition,))
    return None

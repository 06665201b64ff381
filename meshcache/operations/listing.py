"""List the keys of the whole cluster, one page and one host at a time.

A cursor combines a number for the host with a position in that host's store. It stays
below 2**53, because JavaScript clients of the Redis gateway parse it as a number.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from xxhash import xxh3_64_intdigest

from meshcache.clock import LocalDelay, monotonic
from meshcache.engine.ops import FindKeys, Listing
from meshcache.errors import PeerUnavailable
from meshcache.model import State
from meshcache.operations.outages import OutageWait
from meshcache.operations.region import MAX_KEY
from meshcache.operations.steps import Steps
from meshcache.patterns import compile_glob, find_literal_prefix
from meshcache.runtime.runtime import Runtime
from meshcache.store.listing import list_keys
from meshcache.store.store import LockUnavailable

_POLL_INTERVAL: Final = 0.02
_POSITION_BITS: Final = 34
_HOST_HASH_BITS: Final = 18
"""One more bit is left free for resolving collisions."""

_RESTART: Final = 1
"""A cursor before the first host, which unlike 0 does not end a scan."""


def scan_keys(
    runtime: Runtime,
    prefix: bytes,
    cursor: int,
    *,
    globs: Sequence[bytes] = (),
    any_state: bool = False,
    outage_timeout: float | None = None,
) -> Steps[tuple[int, list[bytes]]]:
    """Return the next cursor and a page of the full keys that start with *prefix*.

    A scan starts and ends with cursor 0, and a page may be empty. It finds every key
    that exists on the same host throughout the scan. With *any_state*, it also finds
    those in backups and handovers, which their owner may no longer have. If there are
    *globs*, it finds only the keys that match one of them.

    If a host goes while it is asked, a cluster with backups is scanned again.

    Raises:
        PeerUnavailable: a host did not respond, or no seed has answered yet.
    """
    yield from _wait_for_cluster(runtime)
    live = (member for member in runtime.members() if member.state <= State.SUSPECT)
    hosts = _number_hosts(m.host_id for m in live if any_state or m.routable)
    first, position = divmod(cursor, 1 << _POSITION_BITS)
    remaining = [number for number in hosts if number >= first]
    if not remaining:
        return 0, []
    host = remaining[0]
    position = position if host == first else 0
    prefix = max(prefix, find_literal_prefix(*globs)[:MAX_KEY], key=len)
    op = FindKeys(hosts[host], prefix, position, any_state, tuple(globs))
    page = yield from _scan_host(runtime, op, outage_timeout)
    if page is None and runtime.ownership.awaits_backups and not any_state:
        return _RESTART, []  # The hosts before it have left out its backups.
    position, keys = page or (0, [])
    if globs and keys:  # A host skips slow globs.
        keys = [*filter(compile_glob(*globs).fullmatch, keys)]
    if position:
        return host << _POSITION_BITS | position, keys
    return (host + 1 << _POSITION_BITS if remaining[1:] else 0), keys


def _wait_for_cluster(runtime: Runtime) -> Steps[None]:
    """Wait until this host knows its peers, so that a key scan is complete."""
    shared = runtime.store.shared
    for _ in range(int(runtime.config.request_timeout / _POLL_INTERVAL) + 1):
        if shared.is_only_host or not runtime.alone:
            return
        yield LocalDelay(_POLL_INTERVAL)
    raise PeerUnavailable(
        "cannot list keys: this process has not reached the other hosts yet; check "
        "MESHCACHE_SEEDS, or retry when they are reachable"
    )


def _number_hosts(host_ids: Iterable[bytes]) -> dict[int, bytes]:
    """Number hosts by hash, so that a cursor stays valid when others join or leave."""
    numbered, number = {}, 0
    for hashed, host_id in sorted(
        {(xxh3_64_intdigest(host_id), host_id) for host_id in host_ids}
    ):
        number = max(number + 1, hashed >> 64 - _HOST_HASH_BITS)
        numbered[number] = host_id
    return numbered


def _scan_host(
    runtime: Runtime, op: FindKeys, outage_timeout: float | None
) -> Steps[tuple[int, list[bytes]] | None]:
    """Return the next position and a page of one host; None if that is gone."""
    host_id, prefix, position, any_state, globs = op
    if host_id == runtime.me.host_id:
        store, now = runtime.store, monotonic()
        unfed = runtime.ownership.find_unfed_backups(runtime.members())
        steps = list_keys(
            store, prefix, position, now, globs=globs, any_state=any_state, unfed=unfed
        )
        try:
            return (yield from steps)
        except LockUnavailable:
            raise PeerUnavailable(
                "cannot list keys: a paused process on this host holds a store lock; "
                "retry when it has resumed or exited"
            ) from None
    wait = OutageWait(runtime, monotonic(), outage_timeout)
    while not isinstance(outcome := (yield op), Listing):
        members = (each for each in runtime.members() if each.host_id == host_id)
        if all(m.state > State.SUSPECT or not m.weight for m in members):
            return None  # It has no keys, or they are moving or lost.
        if not (yield from wait.pause()):
            raise PeerUnavailable(
                "cannot list keys: a host did not respond; retry when it is reachable"
            )
    wait.record_success()
    return outcome.cursor, list(outcome.keys)

"""Read an entry together with its metadata, through a cache or by name."""

from __future__ import annotations

from typing import Any, NamedTuple

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.envelope import read_metadata
from meshcache.codec.keys import full_key
from meshcache.hashing import key_hash, strip_variant
from meshcache.model import Member
from meshcache.operations.listing import scan_keys
from meshcache.operations.reads import look_up
from meshcache.operations.region import Region
from meshcache.operations.remote.copies import read_copy
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.results import ReadResult, Tier
from meshcache.runtime.runtime import Runtime


class CacheEntry(NamedTuple):
    """A stored value and its metadata.

    Attributes:
        value: the value.
        tier: where a read is served from now: "near", "host" or "peer".
        stale: whether it is past its TTL, so that only loads with `stale` or
            `stale_if_error` return it.
        age: seconds since it was stored, by the owner's wall clock.
        ttl: seconds until it is stale; negative if it is, None if it never expires.
        version: orders the writes of this key; greater is newer.
        owner: the member that owns it, if any.
    """

    value: Any
    tier: str
    stale: bool
    age: float
    ttl: float | None
    version: int
    owner: Member | None


class EncodedKey(NamedTuple):
    """A key as it is stored within its cache, for one that cannot be built."""

    encoded: bytes


def locate_stored(name: str, key: object) -> tuple[bytes, int]:
    """Return the full key and hash of *key* in the cache or function *name*."""
    prefix = name.encode() + b"\0"
    if type(key) is EncodedKey:
        return prefix + key.encoded, key_hash(prefix + key.encoded)
    return full_key(prefix, key)


def read_entry(
    region: Region, runtime: Runtime | None, key: object
) -> Steps[CacheEntry | None]:
    """Return the entry of *key*, fresh or stale."""
    full, hashed = region.locate_key(runtime, key)
    near_key = region.near_key(key)
    near_entry = region.entries.get(near_key)
    near = near_entry is not None and near_entry.is_valid(monotonic())
    cached = yield from look_up(region, runtime, near_key, full, hashed)
    if runtime is None or cached is None or cached.failure is not None:
        return None
    got = cached.got
    until = read_metadata(got.value)[0].fresh_until(got.expires)
    return CacheEntry(
        value=cached.value,
        tier="near" if near else got.tier.value,
        stale=not cached.fresh,
        age=max(0.0, time_ns() / 1e9 - (got.version >> 16) / 1e3),
        ttl=None if until == NEVER else until - monotonic(),
        version=got.version,
        owner=runtime.table.owner_of(hashed),
    )


# --- Find an entry by name, without the cache's codec or the function's code --------


def find_stored(
    runtime: Runtime, name: str, key: object, *, ask_owner: bool = True
) -> Steps[ReadResult | None]:
    """Return the undecoded entry of *key* in the cache or memoized function *name*.

    A memoized call is stored under a variant that depends on the function's code, so
    this scans the cluster's keys for it, and returns the newest variant.

    Unless *ask_owner*, this host's copy is used. No copy is made.
    """
    wanted, hashed = locate_stored(name, key)
    candidates, cursor = {wanted}, None
    while "|" in name and cursor != 0:
        cursor, page = yield from scan_keys(runtime, wanted, cursor or 0)
        candidates.update(each for each in page if strip_variant(each) == wanted)
    found = []
    for each in candidates:
        if (entry := runtime.store.get(each, hashed, monotonic())) is not None:
            found.append(
                ReadResult(entry.value, entry.expires, entry.version, Tier.HOST, None)
            )
        elif not runtime.store.holds(hashed):
            result = (
                None if ask_owner else read_copy(runtime, each, hashed, renews=False)
            )
            if result is None:
                read = read_one(runtime, each, hashed, ask_owner=True, waits=False)
                result = (yield from read) or None
            if result is not None:
                found.append(result)
    return max(found, key=lambda result: result.version, default=None)

"""Find an entry by name and key, without the cache's codec or the function's code."""

from __future__ import annotations

from meshcache.clock import monotonic
from meshcache.codec.keys import full_key
from meshcache.hashing import strip_variant
from meshcache.operations.listing import scan_keys
from meshcache.operations.remote.copies import read_copy
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.results import ReadResult, Tier
from meshcache.runtime.runtime import Runtime


def find_stored(
    runtime: Runtime, name: str, key: object, *, ask_owner: bool = True
) -> Steps[ReadResult | None]:
    """Return the undecoded entry of *key* in the cache or memoized function *name*.

    A memoized call is stored under a variant that depends on the function's code, so
    this scans the cluster's keys for it, and returns the newest variant.

    Unless *ask_owner*, this host's copy is used. No copy is made.
    """
    wanted, hashed = full_key(name.encode() + b"\0", key)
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
            found += [] if result is None else [result]
    return max(found, key=lambda result: result.version, default=None)

"""Pass the TTL of a loader's values to the load under `depends_on` that reads them.

See `runtime.loading.lifetimes`.
"""

from __future__ import annotations

from meshcache.model import UNSET
from meshcache.operations.freshness import StorePolicy
from meshcache.operations.reads import UNSTORED, CachedValue, inherit_rest
from meshcache.operations.region import Region
from meshcache.runtime.loading.chain import dependents, get_dependent, inherit_ttl


def pass_on_ttl(region: Region, policy: StorePolicy) -> bool:
    """Do so before a read; return False if that must find the entry, not just a value.

    `pass_on_expiry` then does the rest.
    """
    if (load := get_dependent()) is None:
        return True
    if region.identity is None:
        return False
    if load.given is not None:
        load.given.add_source(f"the results and the TTL of {region.label}")
    if callable(policy.ttl) or policy.none_ttl is not UNSET:
        return False
    inherit_ttl(region.resolve_ttl(policy.ttl))
    return True


def pass_on_expiry(region: Region, policy: StorePolicy, cached: CachedValue) -> None:
    """Do so for an entry that has been read or loaded."""
    if not dependents or get_dependent() is None:
        return
    has_deadline = region.identity is None or callable(policy.ttl) or not cached.fresh
    if has_deadline and cached.got is not UNSTORED:
        inherit_rest(cached.got)
    else:
        inherit_ttl(region.resolve_ttl(policy.ttl_of(cached.value)))

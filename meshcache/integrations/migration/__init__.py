"""Move a framework's cache between Redis and meshcache by rolling deploys.

    Redis alone - shadow - redis-first - (sync) - mesh-first - meshcache alone

Neighbouring stages can run together. All neighbours but the middle pair take their
answers from the same cache. For that pair the caches are equal: `sync` makes them so,
and a mutex for each key gives both the same order of writes.

A backend makes each call on the cache that answers, through that cache's own backend,
and describes its effect. `mirror` applies the effect to the other cache, and `shadow`
repeats the call in the background. `monitor` publishes each process's stage and figures
in the `ledger`, from which `sync` and `report` learn about the whole site.
"""

__all__: list[str] = []

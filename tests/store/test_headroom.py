"""Which entries count when a store estimates its room for other hosts' keys."""

from __future__ import annotations

import pytest

from meshcache import Cache
from meshcache.clock import monotonic
from meshcache.store import reserves
from meshcache.store.headroom import estimate_max_share

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("use", "has_room"),
    [
        ("loaded", True),
        ("expired", True),
        ("set", False),
        ("read", False),
        ("reserved", False),
    ],
)
def test_only_cold_and_dead_entries_leave_room(make_node, monkeypatch, use, has_room):
    monkeypatch.setattr(reserves, "_declared", {})
    node, reserve = make_node(max_bytes="4MB"), "1MB" if use == "reserved" else None
    cache = Cache("pages", node=node, ttl=600, near_ttl=0, reserve=reserve)
    for key in range(1500):
        if use in {"set", "expired"}:
            cache.set(key, bytes(3000))
        else:
            cache.get_or_load(key, lambda: bytes(3000))
        if use == "read":
            cache.get(key)
    store, later = node._runtime.store, 1000 if use == "expired" else 0
    reserves.renew_reservations(store, monotonic())

    assert has_room == (estimate_max_share(store, monotonic() + later) == 1)

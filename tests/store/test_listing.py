"""A delete by pattern is cheap, and still counts only the entries that existed."""

from __future__ import annotations

import meshcache
from meshcache.integrations.keys import delete_keys
from meshcache.store.entries import Entries
from meshcache.testing import isolated, time_travel


def test_a_delete_by_pattern_looks_up_no_key_that_does_not_match(monkeypatch):
    looked_up, live_version = [], Entries.live_version

    def record(entries, key, *rest):
        looked_up.append(key)
        return live_version(entries, key, *rest)

    with isolated(), time_travel() as clock:
        cache = meshcache.Cache("c")
        cache.set_many({f"{number}:page": 1 for number in range(100)})
        cache.set_many({"live:user": 1, "deleted:user": 1})
        cache.set("expired:user", 1, ttl=1)
        cache.set("invalidated:user", 1, tags="old")
        cache.delete("deleted:user"), cache.invalidate_tags("old"), clock.advance(2)
        monkeypatch.setattr(Entries, "live_version", record)

        assert 1 == delete_keys(cache, "*:user")
        assert not any(b"page" in key for key in looked_up)
        assert "live:user" not in cache
        assert "7:page" in cache

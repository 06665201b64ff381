"""Gateways of this release and the previous one serve the same keys."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.releases.test_upgrade import CHECKOUT, previous, settle, start  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_commands_stay_atomic_during_an_upgrade(start, previous, free_port, wire):  # noqa: F811
    ports = {previous: free_port(), CHECKOUT: free_port()}
    settle(*(start(path, own_host=True, redis=port) for path, port in ports.items()))
    old, new = map(wire, ports.values())
    keys = [f"key{number}" for number in range(16)]
    for key in keys:
        assert "OK" == new.call("SET", key, 0, "NX", "EX", 1000)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda c: [c.call("INCR", key) for key in 10 * keys], [old, new]))

    for key in keys:
        new.call("WATCH", key)
        assert 21 == old.call("INCR", key)
        assert new.transact(f"DEL {key}") is None
        new.call("WATCH", key)
        assert [22] == new.transact(f"INCR {key}")
        assert 800 < old.call("TTL", key) < 1100
        assert [1, 1] == new.transact(f"DEL {key}", f"HSET {key} a 1")
        assert b"1" == new.call("HGET", key, "a")
    old.call("SUBSCRIBE", "c")
    new.say(b"".join(b"PUBLISH c %d\r\n" % number for number in range(3000)))
    assert list(range(3000)) == [int(old.reply()[2]) for _ in range(3000)]

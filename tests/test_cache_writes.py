"""The sync and async write methods, with local and remote owners."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from itertools import count
from typing import Any

import pytest

from meshcache import MISSING, ConfigError, KeyMissing, Node, NotANumber


class Reversed:
    """A codec of the application's: text, back to front."""

    name = "reversed"

    def encode(self, value: Any) -> bytes:
        return repr(value)[::-1].encode()

    def decode(self, data: bytes) -> Any:
        return eval(data.decode()[::-1])


# --- on a condition --------------------------------------------------------------


def test_if_version_succeeds_only_for_the_current_version(spot, do):
    cache, far, key = spot.cache(), spot.far(), spot.key()
    do(cache, "set", key, "first")
    seen = [do(each, "get_entry", key).version for each in (cache, far)]

    assert seen[0] == seen[1]
    assert do(far, "set", key, "second", if_version=seen[1])
    assert not do(cache, "set", key, "third", if_version=seen[0])
    assert "second" == do(cache, "get", key)


def test_if_version_0_requires_a_missing_key(spot, do):
    cache, key = spot.cache(), spot.key()

    assert not do(cache, "set", key, 1, if_version=1 << 60)
    assert do(cache, "set", key, 1, if_version=0)
    assert not do(cache, "set", key, 2, if_version=0)
    assert 1 == do(cache, "get", key)


def test_if_version_with_a_ttl_of_zero_deletes_conditionally(spot, do):
    cache, key = spot.cache(), spot.key()
    do(cache, "set", key, 1)
    version = do(cache, "get_entry", key).version

    assert not do(cache, "set", key, None, ttl=0, if_version=version + 1)
    assert do(cache, "set", key, None, ttl=0, if_version=version)
    assert not do(cache, "contains", key)


@pytest.mark.parametrize("version", [-1, True, "1", 1.0, 2**64 - 1, 2**64])
def test_an_invalid_version_is_refused(spot, do, version):
    cache, key = spot.cache(), spot.key()

    with pytest.raises(ConfigError, match="if_version="):
        do(cache, "set", key, 1, if_version=version)

    assert not do(cache, "contains", key)


def test_exactly_one_concurrent_conditional_set_succeeds(pair, name, together):
    caches = [node.cache(name) for node in pair]
    for key in range(4):
        caches[0].set(key, None)
        version = caches[0].get_entry(key).version

        done = together(
            8,
            lambda i, key=key, version=version: caches[i % 2].set(
                key, i, if_version=version
            ),
        )

        assert 1 == done.count(True)
        assert 7 == done.count(False)
        assert done.index(True) == caches[0].get(key)


@pytest.mark.parametrize("codec", ["msgpack", "json"])
@pytest.mark.parametrize("token", ["mine", "", 7, None])
def test_touch_and_delete_with_if_value_require_that_value(spot, do, codec, token):
    cache, key = spot.cache(codec=codec, jitter=0), spot.key()

    assert not do(cache, "delete", key, if_value=token)
    assert do(cache, "add", key, token, ttl=30)
    assert not do(cache, "touch", key, ttl=60, if_value="theirs")
    assert not do(cache, "delete", key, if_value="theirs")
    assert 29 < do(cache, "get_entry", key).ttl <= 30
    assert do(cache, "touch", key, ttl=60, if_value=token)
    assert 59 < do(cache, "get_entry", key).ttl <= 60
    assert do(cache, "delete", key, if_value=token)
    assert not do(cache, "contains", key)


# --- counting --------------------------------------------------------------------


@pytest.mark.parametrize("codec", ["msgpack", "json", "bytes", Reversed()])
@pytest.mark.parametrize("copy", [False, True])
def test_a_counter_reads_as_an_integer_with_every_codec(spot, do, codec, copy):
    cache, key = spot.cache(codec=codec, copy=copy), spot.key()

    assert 300 == do(cache, "incr", key, 300)
    assert -5 == do(cache, "decr", key, 305)
    for reader in (cache, spot.far(codec=codec, copy=copy)):
        assert [-5, -5] == [do(reader, "get", key) for _ in range(2)]
        assert {key: -5} == do(reader, "get_many", [key])
        assert -5 == do(reader, "get_entry", key).value


@pytest.mark.parametrize("codec", ["msgpack", "json", "bytes"])
@pytest.mark.parametrize("number", [0, 7, 53, -1, 2**70])
def test_incr_works_on_an_integer_stored_by_set(spot, do, codec, number):
    cache, key = spot.cache(codec=codec), spot.key()
    do(cache, "set", key, number)

    assert number + 1 == do(cache, "incr", key)
    assert number + 1 == do(cache, "get", key)


@pytest.mark.parametrize(
    ("codec", "stored"),
    [
        *(("msgpack", value) for value in ("7", None, True, 1.0)),
        *(("json", value) for value in ("7", [7])),
        *(("bytes", value) for value in (b"7", b"\xc0\x07")),
        (Reversed(), 12),  # Only the codec knows that this is an integer.
    ],
)
def test_incr_refuses_a_non_integer_and_leaves_it_unchanged(spot, do, codec, stored):
    cache, key = spot.cache(codec=codec), spot.key()
    do(cache, "set", key, stored)

    with pytest.raises(NotANumber, match="is not an integer"):
        do(cache, "incr", key)

    assert repr(stored) == repr(do(cache, "get", key, MISSING))


def test_incr_without_initial_requires_an_existing_key(spot, do):
    cache, key = spot.cache(), spot.key()

    with pytest.raises(KeyMissing, match=r"^nothing is stored under #\w+ in") as got:
        do(cache, "incr", key, initial=None)

    assert isinstance(got.value, KeyError)
    assert not do(cache, "contains", key)
    do(cache, "set", key, 1)
    assert 2 == do(cache, "incr", key, initial=None)
    assert 0 == do(cache, "decr", key, 2, initial=None)


# --- time ------------------------------------------------------------------------


def test_a_ttl_may_be_a_timedelta(spot, do):
    cache, key = spot.cache(jitter=0), spot.key()

    do(cache, "set", key, 1, ttl=timedelta(minutes=5))

    assert 299 < do(cache, "get_entry", key).ttl <= 300
    assert 1 == do(cache, "get_or_load", key, lambda: 2, load_timeout=timedelta(0, 5))


@pytest.mark.parametrize("ttl", [0, -0.001, float("-inf"), timedelta(days=-1)])
def test_a_ttl_of_zero_or_less_deletes_the_key(spot, do, until, ttl):
    cache, key = spot.cache(), spot.key()
    do(cache, "set", key, "old")
    do(spot.far(), "get", key)

    do(cache, "set", key, "new", ttl=ttl)

    assert MISSING is do(cache, "get", key, MISSING)
    until(lambda: do(spot.far(), "get", key, MISSING) is MISSING, 2.0)
    assert do(cache, "add", key, "added", ttl=ttl)
    assert "loaded" == do(cache, "get_or_load", key, lambda: "loaded", ttl=ttl)
    assert MISSING is do(cache, "get", key, MISSING)
    do(cache, "set", key, "touched")
    assert do(cache, "touch", key, ttl=ttl)
    assert MISSING is do(cache, "get", key, MISSING)


# --- while others come and go ----------------------------------------------------


@pytest.mark.slow
@pytest.mark.release
def test_writes_succeed_while_hosts_are_replaced(make_node):
    # A busy machine makes no answer late.
    patient = {"host_lane": False, "linger": 0, "request_timeout": 10}
    here, *others = (make_node(**patient) for _ in range(3))
    here.wait_ready(peers=2)
    cache, over, failed = here.cache("c"), threading.Event(), []

    def write(change: Callable[[int], object]) -> None:
        for number in count():
            if over.is_set():
                return
            try:
                change(number % 200)
            except Exception as error:  # noqa: BLE001 - it is what came of it
                failed.append(error)

    changes = [
        lambda key: cache.set(key, 1),
        cache.delete,
        lambda key: cache.incr((key, "count")),
        lambda key: cache.add((key, "lock"), 1, ttl=0.1),
        lambda key: (cache.invalidate_tags("red"), over.wait(0.01)),
    ]
    writers = [threading.Thread(target=write, args=(change,)) for change in changes]
    for writer in writers:
        writer.start()
    for node in others:
        over.wait(0.5)
        node.stop()
        make_node(**patient)
    over.wait(0.5)
    over.set()
    for writer in writers:
        writer.join()

    assert [] == failed


# --- pages that must not fail ----------------------------------------------------


@pytest.fixture
def closed(tmp_path, cluster) -> Node:
    """A node that was stopped: nothing can be written there."""
    node = Node(cluster=cluster, runtime_dir=tmp_path).start()
    node.stop()
    return node


def test_on_unreachable_ignore_counts_and_logs_failed_writes(closed, do, caplog):
    cache = closed.cache("pages", on_unreachable="ignore")

    assert [False] * 4 == [
        do(cache, "set", "k", 1),
        do(cache, "add", "k", 1),
        do(cache, "touch", "k"),
        do(cache, "delete", "k", if_value=1),
    ]
    assert ["k"] == do(cache, "set_many", {"k": 1})
    assert 0 == do(cache, "delete_many", ["k"])
    assert 5 == do(cache, "incr", "k", 2, initial=3)
    with pytest.raises(KeyMissing):
        do(cache, "incr", "k", initial=None)
    assert None is do(cache, "clear")
    assert None is do(cache, "invalidate_tags", "red")
    assert 10 == closed.stats()["unwritten"]
    assert 1 == len(caplog.records)
    assert "on the node first (ignored" in caplog.text


def test_an_invalid_on_unreachable_is_refused(closed):
    with pytest.raises(ConfigError, match='must be "raise" or "ignore"'):
        closed.cache("pages", on_unreachable="pass")

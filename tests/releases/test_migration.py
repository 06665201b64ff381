"""Stores that earlier releases left behind: lingering, full, damaged or abandoned."""

from __future__ import annotations

import pytest

from meshcache.host.seals import has_seal
from meshcache.host.upgrade import supersede
from meshcache.store.layout import RELEASED_LAYOUTS
from tests.releases import test_upgrade
from tests.releases.test_upgrade import (
    CHECKOUT,
    expect_invalidated,
    invalidate,
    populate,
    settle,
)

pytestmark = test_upgrade.pytestmark
previous, earlier = test_upgrade.previous, test_upgrade.earlier
start = test_upgrade.start

STORED = "sorted(cache('full').get_many(range(9000)))"
OUTBOX = "cache('any').region.bind().recovery.outbox"


@pytest.fixture(scope="module")
def old_layout(pytestconfig):
    """The latest release whose stores must be converted."""
    return test_upgrade.install_cached(test_upgrade.RELEASE_0_4, pytestconfig)


def list_old_stores(tmp_path):
    return [path for n in RELEASED_LAYOUTS for path in tmp_path.glob(f"host/*/*.{n}")]


@pytest.mark.release_unless(earlier=[test_upgrade.PREVIOUS], native=["yes"])
@pytest.mark.parametrize("native", ["yes", "no"])
def test_a_full_store_keeps_every_entry_and_has_exact_tags(
    start, earlier, native, tmp_path
):
    settings = {"max_bytes": "8MB", "near_ttl": 0}
    old = start(earlier, **settings)
    old("[cache('full').set(k, bytes(999), tags=f't{k % 9}') for k in range(9000)]")
    old("cache('full').invalidate_tags('t0')")
    stored = old(STORED)
    old.stop()
    start(CHECKOUT, native=native, **settings).stop()

    new = start(CHECKOUT, native=native, **settings)
    new("[cache('full').invalidate_tags(f'other{n}') for n in range(3000)]")

    assert 4000 < len(stored) < 8000
    assert stored == new(STORED)
    assert len(stored) == new("cache('full').region.bind().store.usage()['full'][0]")
    assert [] == list_old_stores(tmp_path)
    new("cache('next').set_many({key: bytes(999) for key in range(4000)})")
    assert 4000 == new("len(cache('next').get_many(range(4000)))")
    assert 0 == new("node.stats()['store']['resets']")


def test_a_resized_store_keeps_its_entries_counters_and_locks(start, old_layout):
    old = start(old_layout, max_bytes="8MB")
    larger = start(old_layout, max_bytes="16MB")
    larger.expect("node.stats()['store']['max_bytes']", 16_000_000, 30)
    populate(old)
    invalidate(old)
    old("cache('counters').incr('visits', 41)")
    token = old("(lock := cache('jobs').lock('job', ttl=500)).acquire() and lock.token")
    old.stop()
    larger.stop()

    new = start(CHECKOUT, max_bytes="16MB")

    expect_invalidated(new)
    assert 42 == new("cache('counters').incr('visits')")
    assert not new("cache('jobs').lock('job').acquire(blocking=False)")
    assert token < new("(lock := cache('jobs').lock('next')).acquire() and lock.token")


@pytest.mark.parametrize(
    ("earlier", "module"),
    [
        pytest.param(test_upgrade.RELEASE_0_2, "outbox", marks=pytest.mark.release),
        pytest.param(
            test_upgrade.RELEASE_0_4, "invalidation", marks=pytest.mark.release
        ),
        (test_upgrade.PREVIOUS, "invalidation"),
    ],
    indirect=["earlier"],
)
def test_the_outbox_is_migrated_and_delivered(start, earlier, module):
    old = start(earlier)
    populate(old)
    invalidate(old)
    # Releases have different names for a record's fields.
    fields = "each[0][0], int(each[0][1]), *each[0][2:], *each[1:4]"
    read_log = f"[str([{fields}]) for each in {OUTBOX}.broadcasts.read()]"
    logged = old(read_log)
    old("cache('queued').set_many({'stale': 1, 'fresh': 1})")
    # Stop delivering, as if the key's owner were away.
    old(f"setattr(meshcache.engine.{module}.replay.Replayer, '_delete_keys', id)")
    key = "cache('queued').region.locate_key(None, 'stale')[0]"
    old(f"list({OUTBOX}.queue_keys([{key}], meshcache.store.changes.Clock(0, 0)))")
    old.process.kill()
    old.process.wait()

    new = start(CHECKOUT)

    assert len(logged) >= 2  # Since 0.12, a clear also invalidates a tag.
    assert logged == new(read_log)
    new.expect("cache('queued').get_many(['stale', 'fresh'])", {"fresh": 1}, 30)


@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param(test_upgrade.RELEASE_0_1, marks=pytest.mark.release),
        pytest.param(test_upgrade.RELEASE_0_2, marks=pytest.mark.release),
        test_upgrade.RELEASE_0_4,
    ],
    indirect=True,
)
def test_a_damaged_store_is_replaced_by_an_empty_one(start, earlier, tmp_path):
    old = start(earlier)
    old("cache('full').set_many(dict.fromkeys(range(100), 1))")
    old.stop()
    (folder,) = list_old_stores(tmp_path)
    (folder / "2").write_bytes(bytes(5000))

    new = start(CHECKOUT)
    new("cache('full').set(1, 1)")

    assert [1] == new(STORED)
    assert not folder.exists()


def test_a_reload_that_kills_the_last_old_worker_keeps_its_entries(
    start, previous, tmp_path
):
    old = start(previous)
    populate(old)
    new = start(CHECKOUT)
    settle(old, new)
    invalidate(new)

    old.process.kill()

    new.expect("read('kept')", ["old"] * 60, 60)
    new.expect("read('set')", ["new"] * 60, 60)
    expect_invalidated(new)
    assert [] == list_old_stores(tmp_path)


def test_a_reload_whose_workers_never_meet_keeps_the_changes_of_both(start, old_layout):
    old = start(old_layout, near_ttl=60)
    old("write('kept', 'old'), write_samples()")
    old("cache('both').set_many({'deleted': 1, 'replaced': 1, 'same': 1})")
    old("cache('both').set('tagged', 1, tags=['tag'])")
    # Seeds without a directory share the store's folder, but find no member.
    new = start(CHECKOUT, near_ttl=60, directory=False, seeds=["127.0.0.1:1"])
    new("write('set', 'old'), write('deleted', 'old'), write('cleared', 'old')")
    new("write('tagged', 'old', tags=['tag']), [read(name) for name in caches]")
    new("cache('both').delete('deleted'), cache('both').set('replaced', 2)")
    new("cache('both').invalidate_tags('tag')")
    invalidate(old)

    old.process.kill()

    new.expect("read('kept')", ["old"] * 60, 60)
    expect_invalidated(new)
    both = new("cache('both').get_many(['deleted', 'replaced', 'same', 'tagged'])")
    assert {"replaced": 2, "same": 1} == both


def test_a_host_that_restarts_on_the_new_release_keeps_its_share(start, previous):
    other = start(previous, own_host=True)
    joining = {"seeds": [other("node.me.address")], "secret": test_upgrade.SECRET}
    old = start(previous, **joining)
    settle(other, old)
    populate(old)
    store = old("node.me.store")
    old.process.kill()
    old.process.wait()
    settle(other)
    invalidate(other)

    new = start(CHECKOUT, **joining)
    settle(other, new)

    assert store == new("node.me.store")
    expect_invalidated(new)
    expect_invalidated(other)


def test_a_rollback_does_not_reopen_a_superseded_store(start, old_layout, tmp_path):
    other = start(old_layout, own_host=True)
    joining = {"seeds": [other("node.me.address")], "secret": test_upgrade.SECRET}
    old = start(old_layout, **joining)
    settle(other, old)
    old.process.kill()
    old.process.wait()
    (folder,) = list_old_stores(tmp_path)

    store = supersede(folder)

    assert store not in {0, start(old_layout, **joining)("node.me.store")}


@pytest.mark.parametrize("is_upgrade", [True, False])
def test_a_sealed_store_opens_in_the_other_release_after_a_reboot(
    start, pytestconfig, tmp_path, is_upgrade
):
    sealing = test_upgrade.install_cached(test_upgrade.PREVIOUS, pytestconfig)
    first, second = (sealing, CHECKOUT) if is_upgrade else (CHECKOUT, sealing)
    before = start(first, boot_id="an earlier boot")
    populate(before)
    invalidate(before)
    before("cache('counters').incr('visits', 41)")
    before.stop()
    (folder,) = tmp_path.glob("host/*/*.11")
    assert has_seal(folder)

    after = start(second)

    expect_invalidated(after)
    assert 42 == after("cache('counters').incr('visits')")
    after("caches['kept'].invalidate_tags('kept')")
    assert [None] * 60 == after("read('kept')")

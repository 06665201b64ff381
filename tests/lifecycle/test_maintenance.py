"""Each task runs at its interval, and promptly when it becomes urgent."""

from __future__ import annotations

import asyncio
import shutil
import time

import pytest

import meshcache
from meshcache.clock import NEVER, monotonic
from meshcache.engine.effects import Changed
from meshcache.lifecycle import lifecycle, maintenance, member, wallclock
from meshcache.lifecycle.maintenance import Event, Maintenance, Task
from meshcache.lifecycle.servers import rq
from meshcache.model import State
from meshcache.operations.records import list_keepers


@pytest.fixture
def list_runs(monkeypatch):
    """Return when a task runs in a minute, beside one that always fails."""

    def play(event_at=None, urgent=(0, 0), **options):
        now, runs = 0.0, []
        monkeypatch.setattr(maintenance, "monotonic", lambda: now)
        task = Task(
            lambda: runs.append(now),
            is_urgent=lambda: urgent[0] <= now < urgent[1],
            **options,
        )
        table = Maintenance()
        table.add({"divide": Task(lambda: 1 / 0), "count": task})
        for now in (n / 4 for n in range(240)):
            if now == event_at:
                table.report(Event.HOSTS)
            if now.is_integer():
                table.check_conditions(now)
            table.run_due(now)
        return runs

    return play


def test_a_task_ignores_the_events_and_failures_of_others(list_runs, caplog):
    assert [0, 10, 20, 30, 40, 50] == list_runs(event_at=33)
    assert 1 == caplog.text.count("task to divide has failed")


def test_a_task_backs_off_after_its_event(list_runs):
    runs = list_runs(event_at=30.5, after=(Event.HOSTS,))

    after = [30.5, 31, 31.5, 32, 32.75, 34, 35.75, 38.5, 40, 44.75, 50]
    assert after == [at for at in runs if at > 30]


def test_a_task_is_repeated_while_its_condition_holds(list_runs):
    assert [0, 23, 23.5, 24, 24.5] == list_runs(urgent=(22.5, 24.2), every=NEVER)


def test_an_urgent_task_keeps_its_minimum_gap(list_runs):
    assert [0, 25, 50] == list_runs(urgent=(0, 60), min_gap=25)


class Causes:
    """Brings about the events and conditions on a real node."""

    def __init__(self, node, make_node) -> None:
        self.node, self.make_node = node, make_node
        self.runner, self.runtime = node._runner, node._runtime
        self.patch = pytest.MonkeyPatch()

    def start_sibling(self):
        self.make_node()

    def start_host(self):
        self.host = self.make_node(host_lane=False).wait_ready(peers=2)

    def use_backend(self):
        self.cache = meshcache.Cache("pages", node=self.node)
        self.cache.region.check = lambda *_: None
        self.cache.get("home")

    def forget_link(self):
        address, transport = self.runner._discovery.next_sibling, self.runner._transport
        self.patch.setattr(transport, "_kept", f"not {address}")

    def exhaust_memory(self):
        self.patch.setattr(member, "has_cap", lambda _header: True)

    def replace_segments(self):
        store = self.runtime.store
        store.segments = type(store.segments)([*store.segments])

    def step_clock(self):
        self.patch.setattr(wallclock, "time_ns", lambda: time.time_ns() + 10**9)

    def close_loop(self):
        async def read():
            await asyncio.gather(*map(self.cache.aget, range(100)))

        self.loop = asyncio.new_event_loop()
        self.loop.run_until_complete(read())
        self.loop.close()

    def break_link(self):
        reachability = self.runtime.upstreams.reachability
        self.patch.setattr(type(reachability), "check", lambda _self: None)
        reachability.broken = {b"gone": "a host"}

    def age_script(self):
        self.node._worker_check_at = monotonic()

    def age_records(self):
        self.node._monitor._check_at = monotonic()

    def stop_server(self):
        self.patch.setattr(rq, "is_stopping", lambda: True)

    def age_clear(self):
        # Or the sibling, which shares the store, could settle it first.
        self.patch.setattr(member, "settle_clears", lambda *_: None)
        shared = self.runtime.store.shared
        shared.clear(b"pages", 1)
        shared.mark_tags(range(1, shared.tags.capacity + 2), 1)

    def remove_store(self):
        shutil.rmtree(self.node.find_store_folder())


CAUSES = {
    Event.NEIGHBOURS: Causes.start_sibling,
    Event.HOSTS: Causes.start_host,
    Event.BACKEND: Causes.use_backend,
    "scan the directory": Causes.forget_link,
    "manage memory": Causes.exhaust_memory,
    "settle clears": Causes.age_clear,
    "follow a resize, and allow growth": Causes.replace_segments,
    "close unused connections": Causes.close_loop,
    "log incidents": Causes.break_link,
    "notice that a script serves": Causes.age_script,
    "check the caches": Causes.age_records,
    "follow the clock": Causes.step_clock,
    "drain while the server lingers": Causes.stop_server,
    "check the store": Causes.remove_store,
}


@pytest.fixture
def script(make_node, cluster, tmp_path, monkeypatch):
    """A node that has every task: that of a script with seeds, in uWSGI's master."""
    monkeypatch.setattr(lifecycle, "is_uwsgi_master", lambda: True)
    monkeypatch.setattr(lifecycle, "has_forked", lambda: False)
    monkeypatch.setattr(lifecycle, "is_worker", lambda: False)
    monkeypatch.setattr(lifecycle, "WORKER_CHECK_SHARE", NEVER)
    monkeypatch.setattr("meshcache.memoized.monitor.MIN_CHECK_INTERVAL", NEVER)
    monkeypatch.setattr(maintenance, "BACKOFF_SECONDS", 0.0)
    seeds = [make_node(host_lane=False)._runtime.me.address]
    node = meshcache.Node(cluster=cluster, runtime_dir=tmp_path, seeds=seeds)
    node.start_lazily()
    yield node
    node.stop()


@pytest.mark.slow
def test_each_event_and_condition_runs_its_tasks_on_an_idle_node(
    script, make_node, until
):
    rows, causes = script._runner.maintenance._table, Causes(script, make_node)
    for row in rows:  # No interval may stand in for an event.
        row.task, row.due_at = row.task._replace(every=NEVER), -NEVER
    script._runner.maintenance._wake()

    assert all(row.task.after or row.task.is_urgent for row in rows)
    assert {*Event, *(r.name for r in rows if r.task.is_urgent)} == CAUSES.keys()
    for cause, bring_about in CAUSES.items():
        waiting = [r for r in rows if cause in {r.name, *r.task.after}]
        until(
            lambda: all(r.due_at == NEVER and r.allowed_at < monotonic() for r in rows)
        )
        began = monotonic()
        try:
            bring_about(causes)
            until(lambda w=waiting, at=began: min(r.allowed_at for r in w) > at)
        finally:
            causes.patch.undo()
        assert not any(row.has_failed for row in rows)
    until(lambda: script._runner not in {None, causes.runner})  # With a new store.


@pytest.mark.slow
def test_a_uwsgi_master_drains_to_a_worker_without_waiting_for_a_task(
    make_node, monkeypatch, until
):
    """A worker that stops meanwhile would leave the handover to it."""
    monkeypatch.setattr(lifecycle, "has_forked", lambda: True)
    make_node(host_lane=False)
    with monkeypatch.context() as in_master:
        in_master.setattr(lifecycle, "is_uwsgi_master", lambda: True)
        master = make_node().wait_ready(1, 30)
    master._runner.maintenance.stop(5.0)

    make_node()

    until(lambda: not master.me.weight)
    assert master._runtime.handle.has_retired(master.me.epoch)
    master.cache("c").set("key", 1)
    assert 1 == master.cache("c").get("key")


@pytest.mark.slow
def test_a_worker_that_comes_or_goes_on_another_machine_is_no_event(node, monkeypatch):
    runner, events = node._runner, []
    me = runner.runtime.me
    there = me._replace(node_id=b"a" * 16, host="elsewhere", store=me.store + 1)
    worker = there._replace(node_id=b"b" * 16)
    sibling = me._replace(node_id=b"c" * 16)
    runner.maintenance.stop(5.0)
    runner.maintenance.report = lambda event: events.append((changed, event))
    monkeypatch.setattr(runner, "_on_event", lambda _event: None)
    members = me, there, worker, sibling  # One message can bring several.
    monkeypatch.setattr(type(runner.runtime), "members", lambda _self: members)

    dead = worker._replace(state=State.DEAD)
    for changed in (there, worker, sibling, worker._replace(state=State.LEFT), dead):
        runner._handle_event(Changed(changed, None))

    near, far = Event.NEIGHBOURS, Event.HOSTS
    assert [(there, far), (sibling, near), (dead, far)] == events


@pytest.mark.slow
def test_the_link_to_the_last_sibling_closes_after_it_has_left(
    make_pair, monkeypatch, until
):
    stays, leaves = make_pair(link_idle="1s")
    links, discovery = stays._runner._transport._links, leaves._runner._discovery
    address, unregister = leaves._runtime.me.address, discovery.unregister
    until(lambda: stays._runner._transport.keeps_link(address))
    first = links.by_address[address]
    # A busy process announces its leave well before it is out of the directory.
    monkeypatch.setattr(discovery, "unregister", lambda: None)
    leaves.stop()
    until(lambda: links.by_address.get(address, first) is not first)

    unregister()

    until(lambda: address not in links.by_address)


@pytest.mark.slow
def test_conditions_are_checked_between_heartbeats_during_an_async_load(
    node, monkeypatch, until
):
    driver, checks = node._runner._driver, []

    async def load():
        with monkeypatch.context() as patch:
            patch.setattr(driver, "_find_deadline", lambda: NEVER)
            patch.setattr(driver, "on_turn", checks.append)
            await asyncio.to_thread(until, lambda: len(checks) > 1)
        return "page"

    cache = meshcache.Cache("pages", node=node)
    assert "page" == asyncio.run(cache.aget_or_load("home", load))


@pytest.mark.slow
def test_a_busy_node_checks_its_conditions_between_heartbeats(node, monkeypatch, until):
    driver, checks = node._runner._driver, []
    with monkeypatch.context() as patch:
        patch.setattr(driver, "_find_deadline", lambda: NEVER)
        patch.setattr(driver, "on_turn", checks.append)

        def is_checked_under_traffic():
            driver.post(lambda *_: [])
            return len(checks) > 1

        until(is_checked_under_traffic)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "state", "words"),
    [
        ("withdrawn", {7: "web-2 is sick"}, "web-2 is sick"),
        ("is_cut_off", True, "has lost all others"),
    ],
)
def test_a_sick_or_lone_host_is_logged_before_the_next_interval(
    node, monkeypatch, until, caplog, *, condition, state, words
):
    table = node._runner.maintenance
    (row,) = (row for row in table._table if row.name == "log incidents")
    row.task = row.task._replace(every=NEVER, after=())
    row.event_at = row.due_at = -NEVER
    table._wake()
    until(lambda: row.due_at == NEVER)

    monkeypatch.setattr(type(node._runtime), condition, state)

    until(lambda: words in caplog.text)


def test_an_abandoned_invalidation_is_urgent_until_it_is_checked(node, until):
    @node.cache("numbers").memoize()
    def double(number):
        return 2 * number

    node._runner.maintenance.stop(5.0)
    double(1)
    (aliases,), monitor = list_keepers(node._runtime), node._monitor
    key, _ = aliases._region.locate_key(node._runtime, (1,))
    assert not monitor.has_work()

    aliases.abandon(node._runtime, [key], [])

    until(monitor.has_work)
    monitor.poll([])
    until(lambda: not monitor.has_work())

"""The I/O thread watches for what cannot wait while the discovery thread dozes."""

from __future__ import annotations

import shutil
import threading

import pytest

import meshcache
from meshcache.engine.effects import Changed
from meshcache.lifecycle import discovery, lifecycle, member
from meshcache.lifecycle.wallclock import WallClock
from meshcache.model import State
from tests.conftest import PATIENCE

pytestmark = pytest.mark.slow


def test_a_late_uvicorn_is_noticed_while_something_else_is_urgent(
    make_node, monkeypatch
):
    monkeypatch.setattr(WallClock, "has_stepped", lambda _self: True)
    make_node()
    noticed = threading.Event()

    monkeypatch.setattr(lifecycle, "stop_with_uvicorn", lambda _stop: noticed.set())

    assert noticed.wait(PATIENCE)


@pytest.mark.parametrize("fault", ["has no memory", "is removed"])
def test_a_fault_of_the_store_ends_the_doze(make_node, monkeypatch, until, fault):
    monkeypatch.setattr(discovery, "DOZE_SECONDS", 0.0)
    node = make_node(directory_interval=0.01)
    node._runner.needs_housekeeping = lambda: False
    thread = node._runner._discovery
    thread._max_sleep = 3600.0
    tried = threading.Event()

    def is_asleep():
        before = rounds[0]
        return not tried.wait(0.3) and thread._is_dozing and rounds[0] == before

    def count_round():
        rounds[0] += 1

    rounds, node._runner.on_housekeeping = [0], count_round
    until(is_asleep)
    node._runner.on_housekeeping = tried.set
    if fault == "is removed":
        shutil.rmtree(node.find_store_folder())
    else:
        monkeypatch.setattr(member, "has_cap", lambda _header: True)

    assert tried.wait(PATIENCE)


def test_the_first_use_of_a_backend_ends_the_doze(make_node, monkeypatch, until):
    monkeypatch.setattr(discovery, "DOZE_SECONDS", 0.0)
    node = make_node(directory_interval=0.01)
    thread, checked = node._runner._discovery, threading.Event()
    thread._max_sleep = 3600.0
    until(lambda: not checked.wait(0.3) and thread._is_dozing)
    cache = meshcache.Cache("pages", node=node)
    cache.region.check = lambda *_: checked.set()

    cache.get("home")

    assert checked.wait(PATIENCE)


def test_only_a_worker_of_this_machine_or_a_new_host_ends_the_doze(
    make_node, monkeypatch
):
    runner, stirs = make_node()._runner, []
    me = runner.runtime.me
    there = me._replace(node_id=b"a" * 16, host="elsewhere", store=me.store + 1)
    worker = there._replace(node_id=b"b" * 16)
    sibling = me._replace(node_id=b"c" * 16)
    runner._driver.on_turn = lambda _lost: None
    monkeypatch.setattr(runner._discovery, "stir", lambda: stirs.append(changed))
    monkeypatch.setattr(runner, "_on_event", lambda _event: None)
    members = me, there, worker, sibling  # One message can bring several.
    monkeypatch.setattr(type(runner.runtime), "members", lambda _self: members)

    dead = worker._replace(state=State.DEAD)
    for changed in (there, worker, sibling, worker._replace(state=State.LEFT), dead):
        runner._handle_event(Changed(changed, None))

    assert [there, sibling, dead] == stirs

"""`ready` answers a readiness probe; `settled` reports the live state."""

from __future__ import annotations

import threading

import pytest

from meshcache import Node
from meshcache.engine.engine import Engine


@pytest.fixture
def start_moving(monkeypatch):
    """Return a function that makes every engine report a handover in progress."""
    return lambda: monkeypatch.setattr(Engine, "complete", False)


def test_probe_starts_the_node(cluster, tmp_path, until):
    node = Node(cluster=cluster, runtime_dir=tmp_path)
    try:
        until(lambda: node.ready)
        assert "running" == node.state.value
    finally:
        node.stop()


def test_node_stays_ready_while_partitions_move(node, until, start_moving):
    until(lambda: node.ready and node.settled)
    start_moving()

    assert (True, False) == (node.ready, node.settled)


@pytest.mark.slow
def test_new_worker_of_a_ready_host_is_ready(make_node, until, start_moving):
    first = make_node(gossip_interval=0.01)
    until(lambda: first.ready)
    start_moving()

    assert make_node(gossip_interval=0.01).ready


@pytest.mark.slow
def test_host_stays_ready_after_taking_over_partitions(make_node, until, start_moving):
    other = make_node(gossip_interval=0.01, host_lane=False)
    first = make_node(gossip_interval=0.01).wait_ready(peers=1)
    until(lambda: first.ready)
    other.stop()
    until(lambda: len(first.table().members) == 1 and first.settled)
    start_moving()

    assert make_node(gossip_interval=0.01).ready


@pytest.mark.slow
def test_new_worker_finds_its_siblings_while_dns_is_slow(make_node, until):
    answered = threading.Event()

    def resolve():
        answered.wait()
        return []

    make_node(gossip_interval=0.01, directory_interval=3600).wait_ready()
    try:
        second = make_node(gossip_interval=0.01, seeds=[resolve])
        until(lambda: len(second.members()) == 2)
    finally:
        answered.set()


@pytest.mark.slow
def test_restarted_host_must_settle_again(node, until, start_moving):
    until(lambda: node.ready)
    node.stop()
    start_moving()

    assert not node.start().wait_ready().ready


def test_drain_and_stop_end_readiness_until_the_next_start(node, until):
    until(lambda: node.ready)
    node.drain()
    assert not node.ready

    node.stop()
    assert (False, False, "stopped") == (node.ready, node.settled, node.state.value)

    node.start()
    until(lambda: node.ready)

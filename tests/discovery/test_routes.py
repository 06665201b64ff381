"""The addresses towards which a node looks for its own."""

from __future__ import annotations

import threading

import pytest

from meshcache.config import Config
from meshcache.discovery.directory import Directories
from meshcache.discovery.routes import list_destinations
from meshcache.model import NodeId

STORE = 7


def configure(*seeds, **settings):
    defaults = {"bind": "0.0.0.0:7946", "secret": "a secret of the cluster"}
    return Config(seeds=seeds, **defaults | settings)


def fail():
    raise AssertionError("the seeds were looked up")


def test_numbers_names_and_functions_all_count():
    config = configure("10.0.0.1", "dns://localhost", lambda: ["[fd00::2]:1"], fail)

    found = list_destinations(config, None, STORE)

    assert {"10.0.0.1:7946", "127.0.0.1:7946", "[fd00::2]:1"} <= {*found}


@pytest.mark.parametrize("given", [{"advertise": "10.0.0.9"}, {"bind": "10.0.0.9:1"}])
def test_a_node_that_knows_its_address_needs_no_destination(given):
    assert [] == list_destinations(configure("10.0.0.1", **given), None, STORE)


def test_a_lookup_that_hangs_is_left_out():
    answered = threading.Event()
    config = configure("10.0.0.1", lambda: [] * answered.wait(), request_timeout=0.05)

    found = list_destinations(config, None, STORE)
    answered.set()

    assert ["10.0.0.1:7946"] == found


def test_a_worker_follows_the_siblings_that_share_its_store(tmp_path):
    records = [("10.0.0.5:1", STORE), ("127.0.0.1:2", STORE), ("10.0.0.6:3", 8)]
    directories = [Directories([tmp_path / "nodes"]) for _ in range(4)]
    for number, (address, store) in enumerate(records):
        directories[number].register(NodeId(bytes([number] * 16)), 1, address, 1, store)

    found = list_destinations(configure(lambda: ["10.9.9.9"]), directories[3], STORE)
    for each in directories:
        each.unregister()

    assert ["10.0.0.5:1"] == found

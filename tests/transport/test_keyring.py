"""Connections and stores while the secret is rotated."""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise

import pytest

from meshcache.transport.identity import OPENSSL_PROBLEM
from tests.transport.ends import can_connect
from tests.transport.test_ports import exchange
from tests.transport.test_zeromq import Peer, until

OLD, NEW = "the old secret of the cluster", "the new secret of the cluster"
BEFORE, ADDED, SWITCHED, DROPPED = STEPS = (
    {"secret": OLD},
    {"secret": OLD, "accepted_secrets": [NEW]},
    {"secret": NEW, "accepted_secrets": [OLD]},
    {"secret": NEW},
)


def connects_by_tls(caller: Peer, target: Peer) -> bool:
    with closing(caller.transport.connections) as connections:
        return can_connect(connections, target.data)


@pytest.mark.parametrize(("earlier", "later"), [*pairwise(STEPS)])
def test_consecutive_steps_connect_both_ways(earlier, later, caplog):
    with closing(Peer(**earlier)) as ann, closing(Peer(**later)) as bob:
        # One starts with TLS and one with CURVE, because the two share what they learn.
        assert connects_by_tls(ann, bob)
        assert b"reply" == exchange(ann, bob).frame == exchange(bob, ann).frame
        assert connects_by_tls(bob, ann)

        logged = [text for text in caplog.messages if OPENSSL_PROBLEM not in text]
    assert [] == ann.lost == bob.lost == logged


def test_link_follows_an_address_to_its_new_secret():
    with closing(Peer(**ADDED)) as ann, closing(Peer(**ADDED)) as bob:
        exchange(ann, bob)
        bob.close()
        until(lambda: ann.lost, ann)
        with closing(Peer(bind=bob.control, **SWITCHED)) as replacement:
            # ZeroMQ reports a loss a moment before it stops taking frames for it.
            ann.made.clear()
            until(lambda: ann.made, ann, replacement)
            assert b"reply" == exchange(ann, replacement).frame


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (BEFORE, DROPPED),
        (DROPPED, BEFORE),
        (SWITCHED, {"secret": "the secret of another cluster"}),
    ],
)
def test_unknown_secret_is_refused(ours, theirs):
    with closing(Peer(**ours)) as caller, closing(Peer(**theirs)) as target:
        caller.send(target.control, b"request")
        until(lambda: caller.lost, caller, target)

        assert not connects_by_tls(caller, target)
        assert [] == target.arrived


@pytest.mark.slow
@pytest.mark.parametrize("secret", [None, NEW])
def test_a_refused_node_says_whether_it_has_no_secret(make_node, caplog, until, secret):
    seed = make_node(secret=OLD, directory=False).me.address
    make_node(secret=secret, seeds=[seed], directory=False, host_lane=False)

    until(lambda: "refused the handshake" in caplog.text)

    assert (secret is None) == ("MESHCACHE_SECRET is not set here" in caplog.text)


@pytest.mark.slow
def test_store_follows_the_secret_through_restarts(make_node):
    def count_start(settings):
        with make_node(linger=60, **settings) as node:
            return node.cache("counters", ttl=600).incr("starts")

    assert [1, 2, 3, 4] == [count_start(settings) for settings in STEPS]
    # A store that has missed the writes under another secret is not used again.
    assert [1, 2, 1] == [count_start(each) for each in (BEFORE, BEFORE, DROPPED)]
    steps = BEFORE, SWITCHED, ADDED, DROPPED
    assert [1, 2, 3, 1] == [count_start(settings) for settings in steps]

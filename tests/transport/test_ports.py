"""Fixed ports, the worker range, and tunnels past a firewall, on loopback."""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import partial

import pytest

from meshcache.transport import ports, tunnels
from meshcache.transport.binding import listen
from meshcache.transport.ports import worker_ports
from meshcache.wire.relay import RelayEnvelope, RelayKind, unwrap_frame
from tests.conftest import find_free_port
from tests.transport.ends import can_connect
from tests.transport.test_zeromq import SECRET, Peer, until

CLOSED_PORT = "127.0.0.1:1"


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


@pytest.fixture
def worker(monkeypatch):
    """Start transports that share their settings, as the workers of a host do."""
    monkeypatch.setattr(ports, "TAKEOVER_INTERVAL", 0.01)
    monkeypatch.setattr(tunnels, "TAKEOVER_GRACE", 60)
    shared = {"bind": f"127.0.0.1:{find_free_port()}", "data_port": find_free_port()}
    with ExitStack() as stack:
        yield lambda **own: stack.enter_context(
            closing(Peer(secret=SECRET, **shared | own))
        )


@pytest.fixture
def firewalled(worker):
    """A port holder, its sibling, and a caller that reaches only the fixed port."""
    holder, sibling, caller = worker(), worker(), worker(observer=True)
    allow_only(caller, holder.control)
    return holder, sibling, caller


def allow_only(caller, address):
    sockets, dial = caller.transport._sockets, caller.transport._sockets.dial
    sockets.dial = lambda to, *rest: dial(to if to == address else CLOSED_PORT, *rest)


def exchange(caller, target, *others, plane="control"):
    """Send a request and a reply; return the reply as the caller received it."""
    caller.arrived.clear()
    target.arrived.clear()
    caller.send(target.control, b"request", plane)
    until(lambda: target.arrived, caller, target, *others)
    assert [b"request"] == target.frames()
    target.transport.reply(target.arrived[0].route, b"reply")
    until(lambda: caller.arrived, caller, target, *others)
    return caller.arrived[0]


def test_worker_range_is_as_documented():
    assert range(17946, 18458, 2) == worker_ports(7946)
    assert range(50000, 50512, 2) == worker_ports(60000)
    assert not worker_ports(0)


def test_further_workers_take_pairs_from_the_range_without_a_warning(worker, caplog):
    first, *others = worker(), worker(), worker()

    for other in others:
        assert port_of(other.control) in worker_ports(port_of(first.control))
        assert port_of(other.control) + 1 == port_of(other.data)
    assert not caplog.records


def test_port_held_by_another_program_is_reported_once(worker, caplog):
    _, second = worker(), worker()
    for now in (0, 10, 20):
        second.transport._ports.check_holder(now, has_siblings=True)
    for now in (30, 31):  # The sibling has ended just now, and its port is closing.
        second.transport._ports.check_holder(now, has_siblings=False)
    assert not caplog.records

    for now in (40, 50):
        second.transport._ports.check_holder(now, has_siblings=False)
    assert 1 == caplog.text.count("not by a node of this cluster")


def test_full_range_falls_back_to_a_free_port(worker, caplog, monkeypatch):
    monkeypatch.setattr(ports, "RANGE_SIZE", 0)
    first, second = worker(), worker()

    assert b"reply" == exchange(first, second).frame
    assert "are all in use" in caplog.text


def test_only_the_port_holder_advertises_the_forwarded_port(worker):
    first, second = (worker(advertise="cache.example:7000") for _ in range(2))

    assert "cache.example:7000" == first.control
    assert {port_of(second.control)} == second.transport.ports


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_sibling_takes_over_both_ports_and_keeps_its_own(worker, host):
    try:
        listen(host.strip("[]"), 0).close()
    except OSError:
        pytest.skip("needs IPv6")
    worker = partial(worker, bind=f"{host}:{find_free_port()}")
    first, second, observer = worker(), worker(), worker(observer=True)
    first.close()
    until(lambda: not second.transport._ports.missing_port, observer, second)

    observer.send(first.control, b"fixed")
    observer.send(second.control, b"own")
    until(lambda: len(second.arrived) == 2, observer, second)
    assert can_connect(observer.transport.connections, first.data)
    assert can_connect(observer.transport.connections, second.data)
    observer.transport.connections.close()


@pytest.mark.parametrize("plane", ["control", "data"])
def test_blocked_worker_is_reached_through_the_fixed_port(firewalled, plane):
    holder, sibling, caller = firewalled

    reply = exchange(caller, sibling, holder, plane=plane)

    assert (b"reply", sibling.control, False) == reply
    assert ([], [sibling.control], []) == (caller.lost, caller.made, holder.arrived)
    found = caller.transport.find_port_holder(sibling.control)
    assert (holder.control, holder.data) == found


def test_exit_of_a_blocked_worker_is_reported(firewalled):
    holder, sibling, caller = firewalled
    exchange(caller, sibling, holder)
    sibling.close()

    until(lambda: caller.lost == [sibling.control], caller, holder)


@pytest.mark.parametrize(("plane", "losses"), [("control", 0), ("data", 1)])
def test_tunnel_reopens_after_a_takeover(firewalled, plane, losses):
    holder, sibling, caller = firewalled
    exchange(caller, sibling, holder, plane=plane)
    holder.close()
    until(lambda: len(caller.made) == 2, caller, sibling)

    assert b"reply" == exchange(caller, sibling, plane=plane).frame
    assert losses == len(caller.lost)
    found = caller.transport.find_port_holder(sibling.control)
    assert (sibling.control, holder.data) == found


def test_loss_of_the_whole_host_is_reported(firewalled, monkeypatch):
    monkeypatch.setattr(tunnels, "TAKEOVER_GRACE", 0)
    holder, sibling, caller = firewalled
    exchange(caller, sibling, holder)
    holder.close()
    sibling.close()

    until(lambda: caller.lost == [sibling.control], caller)


def test_new_link_does_not_wait_for_the_backoff_of_an_outage(worker):
    holder, sibling = worker(), worker()
    caller = worker(observer=True, reconnect_min=60, reconnect_max=60)
    allow_only(caller, holder.control)
    holder.close()
    caller.send(sibling.control, b"lost")
    until(lambda: caller.lost, caller)
    until(lambda: len(sibling.transport.ports) == 2, sibling)
    caller.transport.close_link(sibling.control)

    assert b"reply" == exchange(caller, sibling).frame


def test_direct_connection_replaces_the_tunnel(firewalled):
    holder, sibling, caller = firewalled
    exchange(caller, sibling, holder, plane="data")
    link = caller.transport._links.by_address[sibling.control]
    link.socket.disconnect(f"tcp://{CLOSED_PORT}")
    link.socket.connect(f"tcp://{sibling.control}")
    until(lambda: caller.lost, caller, sibling)

    assert b"reply" == exchange(caller, sibling, plane="data").frame
    assert caller.transport.find_port_holder(sibling.control) is None


def test_relay_refuses_ports_outside_the_range(worker):
    holder, caller = worker(), worker()
    outside = RelayEnvelope(RelayKind.FORWARD, 7, port=port_of(caller.data))
    caller.send(holder.control, outside.wrap(b"request"))
    until(lambda: caller.arrived, caller, holder)

    assert (RelayEnvelope(RelayKind.CLOSED, 7), b"") == unwrap_frame(caller.frames()[0])
    assert set() == holder.transport.addresses()


def test_malformed_envelopes_are_counted(worker):
    holder, caller = worker(), worker()
    truncated = RelayEnvelope(RelayKind.DELIVER, 1, origin=b"12345").wrap()[:-1]
    for frame in (
        b"MR",
        b"MR" + bytes(20),
        truncated,
        RelayEnvelope(RelayKind.REPLY, 1).wrap(),
    ):
        caller.send(holder.control, frame)

    until(lambda: holder.count("malformed") == 4, caller, holder)
    assert [] == holder.arrived


def test_the_link_to_a_fixed_port_is_closed_after_its_last_tunnel(
    firewalled, monkeypatch
):
    monkeypatch.setattr(tunnels, "CARRIER_LINGER", 0.0)
    holder, sibling, caller = firewalled
    exchange(caller, sibling, holder)
    assert holder.control in caller.transport.addresses()

    caller.transport.close_link(sibling.control)

    until(lambda: not caller.transport.addresses(), caller)

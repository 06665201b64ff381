"""Reads over real sockets by threads and event loops, with and without failures."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from meshcache.clock import monotonic
from meshcache.config import Config, timers
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.model import Member, NodeId, PortState, State
from meshcache.transport.connections import Connections
from meshcache.transport.pool import DELIVERY_TIMEOUT, MAX_BORROWED, Lane
from meshcache.transport.streams import POLL_INTERVAL, PeerRequest
from meshcache.transport.tcp import TcpSocket
from meshcache.transport.zeromq import ZmqTransport
from meshcache.wire.frames import FrameCodec
from meshcache.wire.messages import Cancel
from meshcache.wire.requests import (
    HIT,
    LOAD,
    READ,
    READ_COPY,
    TAKE,
    WRITE,
    decode_request,
    encode_reply,
)
from tests.transport.ends import break_accepted, list_accepted

EPOCH = 7
PATIENCE = 10.0
SECRET = "a secret of the cluster"


class Node:
    """A node that answers each key with itself. Its I/O thread lets members in."""

    def __init__(self, **settings: Any) -> None:
        self.transport = ZmqTransport(Config(cluster="t", **settings))
        address, data = self.transport.open()
        member = Member(NodeId(b"n" * 16), EPOCH, 0, State.ALIVE, address, data, "h", 1)
        self.upstream = Upstream(Peer(member), data, EPOCH)
        self.asked: list[list[bytes]] = []
        self.handed_on: list[bytes] = []
        self.routes: set[object] = set()
        self.silent = False
        self.before: Callable[[], object] = lambda: None
        self.transport.set_request_handler(self.answer)
        self.closing = threading.Event()
        self.turning = threading.Thread(target=self.turn)
        self.turning.start()

    def turn(self) -> None:
        while not self.closing.is_set():
            self.transport.poll(0.05)
            self.handed_on += [a.frame for a in self.transport.receive() if a.inbound]

    def close(self) -> None:
        self.transport.connections.close()
        self.closing.set()
        self.transport.wake()
        self.turning.join(PATIENCE)
        self.transport.close()

    def answer(self, route: object, frame: bytes) -> bytes | None:
        self.routes.add(route)
        asked = decode_request(frame)
        if asked is None:
            return None
        self.asked.append(asked.strings)
        self.before()
        if self.silent or asked.kind == LOAD:
            return None
        items = [(HIT, key, 1, 1, 1.0) for key in asked.strings]
        return encode_reply(asked.number, EPOCH, items)

    @property
    def callers(self) -> int:
        """How many connections have been made to it and not closed."""
        return len(list_accepted(self.upstream.address))

    def part(self, *keys: bytes) -> PeerRequest:
        return PeerRequest(self.upstream, READ, keys)


@pytest.fixture
def node() -> Iterator[Callable[..., Node]]:
    made: list[Node] = []

    def make(**settings: Any) -> Node:
        made.append(Node(**settings))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture(params=["thread", "loop"])
def read(request) -> Callable[..., Any]:
    """Read as a thread does, or as a task."""

    def by_thread(
        connections: Connections, *parts: PeerRequest, seconds: float = PATIENCE
    ):
        return [*connections.exchange(parts, monotonic() + seconds)]

    def by_task(
        connections: Connections, *parts: PeerRequest, seconds: float = PATIENCE
    ):
        return asyncio.run(connections.aexchange(parts, monotonic() + seconds))

    return by_thread if request.param == "thread" else by_task


def values(answers: Any) -> Any:
    return [None if items is None else [item[1] for item in items] for items in answers]


def connections_of(caller: Node) -> Connections:
    return caller.transport.connections


def test_a_read_is_answered_without_reaching_the_engine(node, read):
    caller, owner = node(), node()
    answers = read(connections_of(caller), owner.part(b"one", b"two"))

    assert [[b"one", b"two"]] == values(answers)
    assert [] == owner.handed_on


def test_all_requests_are_sent_before_any_reply_is_awaited(node, read):
    caller, first, second = node(), node(), node()
    both = threading.Barrier(2, timeout=PATIENCE)
    first.before = second.before = both.wait
    answers = read(connections_of(caller), first.part(b"a"), second.part(b"b"))

    assert [[b"a"], [b"b"]] == values(answers)


@pytest.mark.parametrize("open_to", [{"secret": SECRET}, {"insecure": True}])
def test_members_can_read_with_any_kind_of_secret(node, read, open_to):
    caller, owner = node(**open_to), node(**open_to)

    assert [[b"k"]] == values(read(connections_of(caller), owner.part(b"k")))


def test_a_client_without_the_secret_cannot_read(node, read):
    caller, owner = node(), node(secret=SECRET)
    answers = read(connections_of(caller), owner.part(b"k"), seconds=0.2)

    assert [None] == answers
    assert [] == owner.asked


def test_an_unresponsive_node_is_awaited_until_the_deadline(node, read):
    caller, owner = node(), node()
    owner.silent = True
    began = monotonic()
    answers = read(connections_of(caller), owner.part(b"k"), seconds=0.1)

    assert [None] == answers
    assert 0.1 <= monotonic() - began < PATIENCE


def test_waiting_ends_when_the_node_is_marked_as_gone(node, read):
    caller, owner = node(), node()
    owner.silent = True

    def go() -> None:
        owner.upstream.gone = True

    owner.before = go

    assert [None] == read(connections_of(caller), owner.part(b"k"), seconds=60.0)


def test_another_process_at_the_address_executes_nothing(node, read):
    caller, owner = node(), node()
    owner.upstream.epoch = EPOCH - 1

    assert [[]] == read(connections_of(caller), owner.part(b"k"))
    assert owner.upstream.gone


def test_a_late_reply_is_not_matched_to_the_next_request(node, read):
    caller, owner = node(), node()
    late = threading.Event()
    owner.before = lambda: late.wait(PATIENCE)

    assert [None] == read(connections_of(caller), owner.part(b"late"), seconds=0.05)
    owner.before = lambda: None
    late.set()
    assert [[b"next"]] == values(read(connections_of(caller), owner.part(b"next")))


def test_an_abandoned_lease_request_is_cancelled_on_the_same_connection(
    node, read, until
):
    caller, owner = node(), node()
    owner.silent = True
    for seconds in 0.05, 0.5, 5.0:  # Nothing is sent if the handshake takes longer.
        part = PeerRequest(owner.upstream, TAKE, (b"terms", b"want"))
        assert [None] == read(connections_of(caller), part, seconds=seconds)
        if not part.is_idle:
            break
    until(lambda: len(owner.handed_on) >= 2)
    asked, cancelled = owner.handed_on[:2]

    codec = FrameCodec("t")
    assert Cancel(decode_request(asked).number) == codec.decode(cancelled)


def test_a_cancelled_task_releases_its_lease(node, until):
    caller, owner = node(), node()
    part = PeerRequest(owner.upstream, TAKE, (b"terms", b"want"))

    async def main() -> None:
        mine = connections_of(caller)
        await mine.aexchange([owner.part(b"first")], monotonic() + PATIENCE)
        owner.asked.clear()
        sent = threading.Event()
        owner.before = sent.wait
        reading = asyncio.create_task(mine.aexchange([part], monotonic() + PATIENCE))
        await asyncio.sleep(0)
        sent.set()
        until(lambda: owner.asked)  # The loop stands still, and takes no answer.
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        await asyncio.to_thread(until, lambda: owner.handed_on)

    asyncio.run(main())
    assert isinstance(FrameCodec("t").decode(owner.handed_on[0]), Cancel)


def test_an_invalid_address_gives_no_reply(node, read):
    caller, owner = node(), node()
    owner.upstream.address = "no address"

    assert [None] == read(connections_of(caller), owner.part(b"k"), seconds=0.05)


@pytest.mark.slow
def test_an_unreachable_node_does_not_affect_other_replies(node, read):
    caller, owner, gone = node(), node(), node()
    gone.upstream.address = "127.0.0.1:1"
    parts = gone.part(b"a"), owner.part(b"b")

    found = read(connections_of(caller), *parts, seconds=0.3)

    assert [None, [b"b"]] == values(found)


def test_a_refused_connection_is_retried_until_it_is_accepted(node, read):
    caller, other = node(), node()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    part = PeerRequest(
        Upstream(other.upstream.peer, f"127.0.0.1:{port}", EPOCH), READ, [b"k"]
    )
    coming = threading.Timer(0.1, node, kwargs={"data_port": port})
    coming.start()

    assert [[b"k"]] == values(read(connections_of(caller), part))
    coming.join()


def test_retries_end_when_the_node_is_marked_as_gone(node, read):
    caller, owner = node(), node()
    owner.upstream.address = "127.0.0.1:1"
    threading.Timer(0.1, setattr, (owner.upstream, "gone", True)).start()

    assert [[]] == read(connections_of(caller), owner.part(b"k"), seconds=60.0)


# --- connections that break ----------------------------------------------------------


@pytest.mark.parametrize(("kind", "came"), [(READ, []), (TAKE, []), (WRITE, None)])
def test_only_idempotent_requests_are_resent_after_a_broken_connection(
    node, read, kind, came
):
    caller, owner = node(), node()
    owner.silent = True
    owner.before = lambda: break_accepted(owner.upstream.address)

    part = PeerRequest(owner.upstream, kind, (b"a",))
    assert [came] == read(connections_of(caller), part)


def test_a_request_on_a_connection_that_broke_while_idle_counts_as_not_executed(
    node, read
):
    caller, owner = node(), node()
    mine = connections_of(caller)
    assert [[b"k"]] == values(mine.exchange([owner.part(b"k")], monotonic() + PATIENCE))
    (idle,) = mine._pool.idle[owner.upstream.address]
    idle._socket.shutdown(socket.SHUT_WR)

    answers = values(read(mine, PeerRequest(owner.upstream, WRITE, (b"k",))))
    assert answers in ([[b"k"]], [[]])
    assert answers == [[*owner.asked[1:]] and owner.asked[1]]


# --- threads ----------------------------------------------------------------------


def test_any_number_of_threads_and_loops_use_a_few_connections(node, read):
    caller, owner = node(), node()
    mine, together = connections_of(caller), threading.Barrier(24, timeout=PATIENCE)

    def several(number: int) -> bool:
        together.wait()
        keys = [b"%d %d" % (number, n) * (30_000 if n == 5 else 1) for n in range(10)]
        return all([[key]] == values(read(mine, owner.part(key))) for key in keys)

    with ThreadPoolExecutor(24) as pool:
        assert all(pool.map(several, range(24)))
    assert len(owner.routes) <= MAX_BORROWED + 2


@pytest.mark.slow
def test_among_many_nodes_each_keeps_one_connection(node, read, until, monkeypatch):
    monkeypatch.setattr("meshcache.transport.pool.TOTAL_BORROWED", 1)
    mine, owner = connections_of(node()), node()
    owner.before = lambda: threading.Event().wait(0.01)

    with ThreadPoolExecutor(8) as pool:
        replies = pool.map(lambda _: values(read(mine, owner.part(b"k"))), range(24))
        assert [[[b"k"]]] * 24 == [*replies]
    assert len(owner.routes) <= 2

    monkeypatch.setattr("meshcache.transport.pool.SHARED_IDLE_SECONDS", 0.0)
    until(lambda: mine.sweep([owner.upstream.address]) or owner.callers == 1)


@pytest.mark.parametrize("kind", [READ, LOAD])
def test_unanswered_requests_block_no_other_call(node, read, until, kind):
    mine, owner = connections_of(node()), node()
    parts = [PeerRequest(owner.upstream, kind, [b"slow"]) for _ in range(12)]
    owner.silent = True
    with ThreadPoolExecutor(12) as pool:
        waiting = [pool.submit(read, mine, part, seconds=60) for part in parts]
        try:
            until(lambda: len(owner.handed_on) == 12)
            owner.silent = False

            assert [[b"k"]] == values(read(mine, owner.part(b"k")))
            assert not any(each.done() for each in waiting)
        finally:
            owner.upstream.gone = True


def test_late_replies_close_no_connection(node, read):
    mine, owner = connections_of(node()), node()
    read(mine, owner.part(b"first"))
    owner.before = (late := threading.Event()).wait
    answers = [read(mine, owner.part(b"late"), seconds=0.01) for _ in range(6)]
    late.set()

    assert [[None]] * 6 == answers
    assert [[b"next"]] == values(read(mine, owner.part(b"next")))
    assert len(owner.routes) == owner.callers <= MAX_BORROWED + 1


def test_a_silent_node_gets_one_handshake_from_all_callers(node, read):
    mine, owner = connections_of(node()), node()
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        ThreadPoolExecutor(8) as pool,
    ):
        owner.upstream.address = "{}:{}".format(*silent.getsockname())
        calls = pool.map(
            lambda _: read(mine, owner.part(b"k"), seconds=0.03), range(16)
        )

        assert [[None]] * 16 == [*calls]
        assert PortState.SILENT is mine.test_port(owner.upstream, 0.05)
        with silent.accept()[0]:
            assert ([], [], []) == select.select([silent], [], [], 0)


def test_both_ends_of_an_idle_connection_send_keepalives(node):
    mine, owner = connections_of(node()), node()
    assert PortState.ANSWERS is mine.test_port(owner.upstream, PATIENCE)
    (idle,) = mine._pool.idle[owner.upstream.address]

    for descriptor in idle.fileno(), *list_accepted(owner.upstream.address):
        with socket.socket(fileno=os.dup(descriptor)) as end:
            assert end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_connections_to_unused_addresses_are_closed(node, until):
    caller, owner = node(), node()
    mine = connections_of(caller)
    assert [*mine.exchange([owner.part(b"k")], monotonic() + PATIENCE)]
    mine.sweep([owner.upstream.address])
    assert 1 == owner.callers
    mine.sweep([])
    until(lambda: not owner.callers)

    assert [[b"k"]] == values(mine.exchange([owner.part(b"k")], monotonic() + PATIENCE))


# --- event loops ------------------------------------------------------------------


def test_a_closed_connection_is_no_longer_polled(node):
    caller, owner = node(), node()
    mine, failed = connections_of(caller), []
    owner.silent, owner.before = True, mine.close

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _loop, context: failed.append(context))
        await mine.aexchange([owner.part(b"k")], monotonic() + PATIENCE)
        await asyncio.sleep(2 * POLL_INTERVAL)

    asyncio.run(main())
    assert [] == failed


def test_requests_of_one_loop_iteration_are_batched(node):
    caller, owner = node(), node()
    mine, keys = connections_of(caller), [b"%d" % n for n in range(100)]

    async def main() -> list[Any]:
        until = monotonic() + PATIENCE
        await mine.aexchange([owner.part(b"first")], until)
        owner.asked.clear()
        all_asked = threading.Event()
        owner.before = all_asked.wait
        reads = [mine.aexchange([owner.part(key)], until) for key in (*keys, *keys)]
        answers = asyncio.gather(*reads)
        asyncio.get_running_loop().call_soon(all_asked.set)
        return await answers

    assert [[[key]] for key in (*keys, *keys)] == [
        values(found) for found in asyncio.run(main())
    ]
    # The first goes out alone, as nothing was under way.
    assert [1, 100] == [len(asked) for asked in owner.asked]


def test_tasks_resumed_together_are_batched_again(node):
    caller, owner = node(), node()
    mine = connections_of(caller)

    async def several(key: bytes, times: int) -> None:
        for _ in range(times):
            await mine.aexchange([owner.part(key)], monotonic() + PATIENCE)

    async def main() -> None:
        await several(b"first", 1)
        owner.asked.clear()
        others = (several(b"%d" % n, 3) for n in range(9))
        await asyncio.gather(several(b"alone", 1), *others)

    asyncio.run(main())
    assert [1, 9, 9, 9] == [len(asked) for asked in owner.asked]


def test_cancelling_a_task_does_not_affect_others(node):
    caller, owner = node(), node()
    mine = connections_of(caller)

    async def main() -> Any:
        until = monotonic() + PATIENCE
        first, second = (
            asyncio.create_task(mine.aexchange([owner.part(key)], until))
            for key in (b"a", b"b")
        )
        await asyncio.sleep(0)
        first.cancel()
        return await second

    assert [[b"b"]] == values(asyncio.run(main()))


@pytest.mark.slow
def test_a_new_event_loop_reuses_the_connection_of_the_previous_one(node):
    caller, owner = node(), node()
    mine = connections_of(caller)
    for _ in range(5):
        asyncio.run(mine.aexchange([owner.part(b"k")], monotonic() + PATIENCE))
        gc.collect()

    assert 1 == owner.callers


def test_waiting_tasks_resume_when_the_pool_closes(node, until):
    caller, owner = node(), node()
    mine = connections_of(caller)
    owner.silent = True

    async def main() -> Any:
        reading = asyncio.create_task(
            mine.aexchange([owner.part(b"k")], monotonic() + 60)
        )
        await asyncio.to_thread(until, lambda: owner.asked)
        await asyncio.to_thread(mine.close)
        return await reading

    assert [None] == asyncio.run(main())
    until(lambda: not owner.callers)


def test_a_loop_without_add_reader_can_still_read(node, monkeypatch):
    caller, owner = node(), node()

    async def main() -> Any:
        loop = asyncio.get_running_loop()

        def refuse(*_: object) -> None:
            raise NotImplementedError

        monkeypatch.setattr(loop, "add_reader", refuse)
        until = monotonic() + PATIENCE
        return await connections_of(caller).aexchange([owner.part(b"k")], until)

    assert [[b"k"]] == values(asyncio.run(main()))


def test_requests_for_copies_are_merged_only_with_the_same_cursor(node):
    caller, owner = node(), node()
    connections = connections_of(caller)
    asked = [(b"first", b"old"), (b"a", b"old"), (b"b", b"new"), (b"c", b"a", b"old")]

    async def read_all():
        await connections.aexchange([owner.part(b"connect")], monotonic() + PATIENCE)
        parts = [PeerRequest(owner.upstream, READ_COPY, strings) for strings in asked]
        reads = (connections.aexchange([p], monotonic() + PATIENCE) for p in parts)
        return [answer for (answer,) in await asyncio.gather(*reads)]

    assert [[*strings] for strings in asked] == values(asyncio.run(read_all()))
    merged = [[b"first", b"old"], [b"a", b"c", b"old"], [b"b", b"new"]]
    assert merged == owner.asked[1:]


@contextmanager
def drop_incoming_packets(descriptor: int) -> Iterator[None]:
    attach, detach, return_zero = 26, 27, struct.pack("HBBI", 6, 0, 0, 0)
    program = ctypes.create_string_buffer(return_zero)
    with socket.socket(fileno=os.dup(descriptor)) as twin:
        description = struct.pack("HP", 1, ctypes.addressof(program))
        twin.setsockopt(socket.SOL_SOCKET, attach, description)
        yield
        twin.setsockopt(socket.SOL_SOCKET, detach, 0)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")
def test_a_lease_request_that_arrives_late_is_still_cancelled(node, read, until):
    mine, owner = connections_of(node()), node()
    read(mine, owner.part(b"first"))
    clients = list_accepted(owner.upstream.address)

    with drop_incoming_packets(*clients):
        part = PeerRequest(owner.upstream, TAKE, (b"terms", b"want"))
        assert [None] == read(mine, part, seconds=0.5)
        gc.collect()  # The event loop has ended.
        mine.sweep(())
        mine.sweep(())

    until(lambda: owner.handed_on)
    assert isinstance(FrameCodec("t").decode(owner.handed_on[0]), Cancel)
    until(lambda: mine.sweep(()) or not owner.callers)


def test_connections_that_never_deliver_are_limited_in_number_and_time(
    node, until, monkeypatch
):
    mine, owner = connections_of(node()), node()
    monkeypatch.setattr(TcpSocket, "is_delivering", True)
    monkeypatch.setattr("meshcache.transport.pool.MAX_DELIVERING", 2)
    for _ in range(3):
        assert PortState.ANSWERS is mine.test_port(owner.upstream, PATIENCE)
        mine.sweep(())
    until(lambda: owner.callers == 2)

    for share in 0.5, 1.0:
        now = monotonic() + share * DELIVERY_TIMEOUT
        monkeypatch.setattr("meshcache.transport.pool.monotonic", lambda n=now: n)
        mine.sweep(())

    until(lambda: not owner.callers)


def test_the_replies_to_posts_do_not_pile_up(node, until):
    caller, owner = node(), node()
    connections = connections_of(caller)
    connections.exchange([owner.part(b"first")], monotonic() + PATIENCE)

    for count in range(2, 22):
        assert connections.post(owner.part(b"k"))
        until(lambda count=count: len(owner.asked) == count)

    unread = 0
    for each in connections._pool.idle[owner.upstream.address]:
        with suppress(BlockingIOError):
            while each.recv(1):
                unread += 1
    assert unread <= 2


def test_a_post_to_a_node_that_has_closed_is_not_reported_as_sent(node):
    caller, owner = node(), Node()
    connections = connections_of(caller)
    try:
        connections.exchange([owner.part(b"first")], monotonic() + PATIENCE)
    finally:
        owner.close()

    assert not connections.post(owner.part(b"k"))


def test_a_deadline_before_the_end_of_the_first_wait_holds(node):
    caller, owner, has_ended = node(), node(), threading.Event()
    connections = connections_of(caller)
    connections._pool.first_wait = 60.0
    connections.exchange([owner.part(b"first")], monotonic() + PATIENCE)
    owner.before = lambda: has_ended.wait(PATIENCE)

    replies = connections.exchange([owner.part(b"k")], monotonic() + 0.01)
    has_ended.set()

    assert [None] == [*replies]


@pytest.fixture
def checks(monkeypatch):
    """The requests on which a caller has woken up to check, once for each time."""
    checked, is_overdue = [], PeerRequest.is_overdue

    def check(part, deadline, now):
        if part.in_flight or not part.is_idle:  # It is not waiting for a connection.
            checked.append(part)
        return is_overdue(part, deadline, now)

    monkeypatch.setattr(PeerRequest, "is_overdue", check)
    return checked


@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_caller_sleeps_through_a_pause_of_the_other_host(
    node, read, checks, monkeypatch, is_compiled
):
    monkeypatch.setattr(timers, "THROTTLED_SECONDS", PATIENCE / 2)
    if not is_compiled:
        monkeypatch.setattr(
            f"{Connections.__module__}._exchange_at_once", lambda *_: ()
        )
    mine, owner = connections_of(node(request_timeout=2 * PATIENCE)), node()
    mine.exchange([owner.part(b"first")], monotonic() + PATIENCE)
    owner.before = lambda: time.sleep(3 * POLL_INTERVAL)

    assert [[b"key"]] == values(read(mine, owner.part(b"key")))
    assert [] == checks


def test_only_one_thread_of_a_shared_connection_checks_during_a_pause(
    node, checks, monkeypatch
):
    mine, owner = connections_of(node()), node()
    monkeypatch.setattr("meshcache.transport.pool.Pool.is_full", lambda *_: True)
    mine.exchange([owner.part(b"first")], monotonic() + PATIENCE)
    checks.clear()  # On a busy machine, that request has had some too.
    mine._pool.first_wait, owner.silent = PATIENCE, True
    watcher = mine._pool.open_slot(owner.upstream.address, Lane.QUICK, 0)
    watcher.connection._watcher = watcher

    replies = mine.exchange([owner.part(b"key")], monotonic() + 0.07)
    watcher.connection.close_slot(watcher)

    assert [None] == [*replies]
    assert 1 == len(checks)


def test_a_task_keeps_its_deadline_while_another_sleeps_for_longer(node):
    mine, owner = connections_of(node()), node()
    mine.exchange([owner.part(b"first")], monotonic() + PATIENCE)
    mine._pool.first_wait, owner.silent = 6 * PATIENCE, True

    async def read_both():
        first = mine.aexchange([owner.part(b"a")], monotonic() + 6 * PATIENCE)
        patient = asyncio.create_task(first)
        while len(owner.asked) < 2:  # noqa: ASYNC110 - another thread adds to it
            await asyncio.sleep(0.001)
        second = mine.aexchange([owner.part(b"b")], monotonic() + 0.01)
        return await asyncio.wait_for(second, PATIENCE), patient.done()

    assert ([None], False) == asyncio.run(read_both())


@pytest.mark.parametrize(
    ("checked_at", "silence"), [(0.12, 0.1), (5, 0.1), (0.05, 0.03)]
)
def test_the_first_wait_counts_as_silence_but_a_pause_of_the_caller_does_not(
    node, checked_at, silence
):
    part = node().part(b"key")
    part.plan_first_check(100.0, 0.12, deadline=200.0)

    part.is_overdue(200.0, now := 100.0 + checked_at)

    assert pytest.approx(silence) == now - part.silent_since

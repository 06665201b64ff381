"""Tell all processes of this host which other hosts do not answer.

So one caller's wait spares the callers in every other process theirs. A host is *slow*
once a read has waited a part of `request_timeout` for it: reads then try their backups
first. It is *silent* once none of its nodes has answered within the whole timeout, on
either port. It then gets no requests from callers, and writes skip it as a backup.

Any reply to this host's engines ends both, also one to a check (`liveness`). They also
expire, unless a node renews them.
Each silence is recorded as one failure of that host, for `withdrawal`.

With backups, a slow host is declared dead sooner if the kernel has lost the connections
to it. A busy or paused process keeps those, so load does not cause such a verdict.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, final

from meshcache.config.timers import EARLIEST_VERDICT
from meshcache.engine.cluster.calls import Answer, Calls, Loss
from meshcache.engine.cluster.liveness import Liveness
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import HEARTBEAT_INTERVAL, Context
from meshcache.engine.ops import ProbeHost, Ticket
from meshcache.membership.machine import Swim
from meshcache.model import host_id_of, store_of
from meshcache.store.store import Store
from meshcache.wire.messages import GetTableDigest

MARK_SECONDS: Final = 1.5 * HEARTBEAT_INTERVAL
MAX_PROBED_NODES: Final = 3

VERDICT_POLL_INTERVAL: Final = 0.1


@final
class Silences:
    """The marks in `store.backups`. Confined to the I/O thread, except as noted."""

    def __init__(
        self,
        context: Context,
        store: Store,
        peers: Peers,
        calls: Calls,
        swim: Swim,
        *,
        liveness: Liveness,
    ) -> None:
        self._context = context
        self._store = store
        self._peers = peers
        self._calls = calls
        self._swim = swim
        self._liveness = liveness
        self._probed: set[Peer] = set()
        self._trying: dict[tuple[int, float], list[Callable[[bool], None]]] = {}
        self._slow_since: dict[int, float] = {}

    def mark(self, store: int, now: float, *, is_silent: bool) -> bool:
        """Mark a host as slow, or as silent too; return whether it was not slow before.

        Thread-safe.
        """
        table, until = self._store.backups, int((now + MARK_SECONDS) * 1000)
        if (row := table.find_row(store)) is None:
            return False
        is_new = row.slow_until_ms <= now * 1000
        table.any_slow_until_ms = row.slow_until_ms = until
        if is_silent:
            row.silent_until_ms = until
            self.record_failure(store, now)
        return is_new

    def record_failure(self, store: int, now: float) -> None:
        """Record that a host is silent or dead, unless that is known. Thread-safe."""
        row, now_ms = self._store.backups.find_row(store), max(int(now * 1000), 1)
        if row is None or row.failed_at_ms > row.answered_at_ms:
            return
        # Requests that were lost during its last silence still time out.
        quiet_ms = 2000 * self._context.config.request_timeout
        if not row.answered_at_ms or now_ms >= row.answered_at_ms + quiet_ms:
            row.failed_before_ms, row.failed_at_ms = row.failed_at_ms, now_ms

    def probe(self, _ticket: Ticket, op: ProbeHost) -> None:
        """Ask the nodes of a slow host for a reply, which ends its mark."""
        peers = self._peers.list_on_host(op.host_id)
        for peer in sorted(peers, key=lambda each: each.avoided)[:MAX_PROBED_NODES]:
            self._probe_node(peer)
        store, now = store_of(op.host_id), self._context.now
        if self._context.config.replicas and store not in self._slow_since:
            self._slow_since[store] = now
            self._context.timers.at(
                now + EARLIEST_VERDICT, partial(self._judge, store, now)
            )

    def _judge(self, store: int, since: float, now: float) -> None:
        """End the suspicions of a host that has been slow, and has no connections."""
        context, row = self._context, self._store.backups.find_row(store)
        peers = self._peers.list_on_host(host_id_of(store))
        if self._slow_since.get(store) != since:
            return
        if row is None or row.slow_until_ms <= now * 1000 or not peers:
            del self._slow_since[store]
            return
        contacts = self._peers.contacts.items()
        heard = {s for s, at in contacts if at > since + HEARTBEAT_INTERVAL}
        # If no third host is heard, this one may be cut off.
        is_sure = store not in heard and bool(heard - {context.me.store})
        if is_sure and context.count_waited(since) >= EARLIEST_VERDICT - 1e-6:
            for peer in peers:
                self._swim.expire_unlinked(peer.member.node_id, now)
        context.timers.at(
            now + VERDICT_POLL_INTERVAL, partial(self._judge, store, since)
        )

    def try_host(
        self, store: int, timeout: float, done: Callable[[bool], None]
    ) -> None:
        """Ask a few nodes of a host for a reply; tell *done* whether none has come.

        That of a data port counts too, unless the link to its engine is broken. Every
        owner may want to know this of one late host, so they share an attempt.
        """

        def finish(is_silent: bool) -> None:  # noqa: FBT001
            for waiter in self._trying.pop((store, timeout)):
                waiter(is_silent)

        waiters = self._trying.setdefault((store, timeout), [])
        waiters.append(done)
        if len(waiters) == 1:
            self._try_nodes(store, timeout, finish)

    def _try_nodes(
        self, store: int, timeout: float, done: Callable[[bool], None]
    ) -> None:
        peers = self._peers.list_on_host(host_id_of(store))
        tried = sorted(peers, key=lambda peer: not peer.usable)[:MAX_PROBED_NODES]
        left, busy = len(tried), list[Peer]()

        def check_ports(_now: float) -> None:
            for peer in tried if left > 0 else ():
                self._context.run(
                    self._liveness.check(peer), partial(record_port, peer)
                )

        def record_port(peer: Peer, is_busy: bool) -> None:  # noqa: FBT001
            if is_busy:
                busy.append(peer)

        def record(answer: Answer | Loss) -> None:
            nonlocal left
            left = left - 1 if isinstance(answer, Loss) else min(left - 1, 0)
            if not left:
                done(isinstance(answer, Loss) and all(p.is_unlinked for p in busy))

        self._context.timers.at(self._context.now + timeout / 4, check_ports)
        if not tried:
            done(True)
        for peer in tried:
            self._calls.request(
                peer,
                GetTableDigest,
                record,
                timeout=timeout,
                avoided_too=True,
                may_be_slow=True,
            )

    def _probe_node(self, peer: Peer) -> None:
        def end(_answer: Answer | Loss) -> None:
            self._probed.discard(peer)

        if peer not in self._probed:
            self._probed.add(peer)
            self._calls.request(peer, GetTableDigest, end, avoided_too=True)

    def record_timeout(self, peer: Peer) -> None:
        """Mark the host of a node that has missed a timeout, if it was its last.

        If a sibling has had a reply since the last mark, the fault is this node's own.
        """
        store, row = peer.member.store, self._store.backups.find_row(peer.member.store)
        peers = self._peers.list_on_host(peer.member.host_id)
        if row is None or not all(each.is_silent for each in peers):
            return
        if row.slow_until_ms or not peer.has_marked_host:
            peer.has_marked_host = True
            self.mark(store, self._context.now, is_silent=True)

    def record_reply(self, peer: Peer) -> None:
        """End the marks of a host that has answered."""
        self._slow_since.pop(peer.member.store, None)
        peer.has_marked_host = False
        if (row := self._store.backups.find_row(peer.member.store)) is None:
            return
        if row.slow_until_ms:
            row.slow_until_ms = row.silent_until_ms = 0
        if row.failed_at_ms > row.answered_at_ms:
            row.answered_at_ms = max(int(self._context.now * 1000), row.failed_at_ms)

    def renew(self) -> None:
        """Keep the marks of hosts that are still silent, and check the others."""
        table, now = self._store.backups, self._context.now
        if not table.any_slow_until_ms:
            return
        if table.any_slow_until_ms <= now * 1000:
            table.any_slow_until_ms = 0
        for store in table.list_living():
            row = table.find_row(store)
            peers = self._peers.list_on_host(host_id_of(store))
            if row is not None and peers and row.slow_until_ms > now * 1000:
                self.record_timeout(peers[0])
                self.probe(None, ProbeHost(host_id_of(store)))

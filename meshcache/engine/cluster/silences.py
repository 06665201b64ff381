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

from typing import Final, final

from meshcache.config.timers import EARLIEST_VERDICT
from meshcache.engine.cluster.calls import Calls, Loss
from meshcache.engine.cluster.liveness import Liveness
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import HEARTBEAT_INTERVAL, Context
from meshcache.engine.ops import ProbeHost, Ticket
from meshcache.engine.tasks import Future, Task, wait_for_any
from meshcache.membership.machine import Swim
from meshcache.model import host_id_of, store_of
from meshcache.store.store import Store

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
        self._trying: dict[tuple[int, float], Future[bool]] = {}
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
            self._context.run(self._calls.probe(peer, self._probed))
        store, now = store_of(op.host_id), self._context.now
        if self._context.replicas and store not in self._slow_since:
            self._slow_since[store] = now
            self._context.run(self._judge(store, now))

    def _judge(self, store: int, since: float) -> Task[None]:
        """End the suspicions of a host that has been slow, and has no connections."""
        context = self._context
        yield EARLIEST_VERDICT
        while self._slow_since.get(store) == since:
            row = self._store.backups.find_row(store)
            peers = self._peers.list_on_host(host_id_of(store))
            if row is None or row.slow_until_ms <= context.now * 1000 or not peers:
                del self._slow_since[store]
                return
            contacts = self._peers.contacts.items()
            heard = {s for s, at in contacts if at > since + HEARTBEAT_INTERVAL}
            # If no third host is heard, this one may be cut off.
            is_sure = store not in heard and bool(heard - {context.me.store})
            if is_sure and context.count_waited(since) >= EARLIEST_VERDICT - 1e-6:
                for peer in peers:
                    self._swim.expire_unlinked(peer.member.node_id, context.now)
            yield VERDICT_POLL_INTERVAL

    def try_host(self, store: int, timeout: float) -> Task[bool]:
        """Ask a few nodes of a host for a reply; return whether none has come.

        That of a data port counts too, unless the link to its engine is broken. Every
        owner may want to know this of one late host, so they share an attempt.
        """
        if (is_silent := self._trying.get((store, timeout))) is None:
            self._trying[store, timeout] = is_silent = Future()
            self._context.run(self._try_nodes(store, timeout), is_silent.set)
        return (yield from is_silent.wait())

    def _try_nodes(self, store: int, timeout: float) -> Task[bool]:
        context, peers = self._context, self._peers.list_on_host(host_id_of(store))
        tried = sorted(peers, key=lambda peer: not peer.usable)[:MAX_PROBED_NODES]
        pings = [context.start(self._ping(peer, timeout)) for peer in tried]
        has_reply = context.start(wait_for_any(pings))
        yield from context.wait_at_most(timeout / 4, has_reply)
        unanswered = () if has_reply.is_done else tried
        checks = {p: context.start(self._liveness.check(p)) for p in unanswered}
        is_silent = not (yield from has_reply.wait())
        del self._trying[store, timeout]
        return is_silent and all(p.is_unlinked for p in checks if checks[p].is_true)

    def _ping(self, peer: Peer, timeout: float) -> Task[bool]:
        answer = yield from self._calls.ping(
            peer, timeout=timeout, avoided_too=True, may_be_slow=True
        )
        return not isinstance(answer, Loss)

    def record_timeout(self, peer: Peer) -> None:
        """Mark the host of a node that has missed a timeout, if it was its last.

        If a sibling has had a reply since the last mark, the fault is this node's own.
        """
        store, row = peer.member.store, self._store.backups.find_row(peer.member.store)
        peers = self._peers.list_on_host(peer.member.host_id)
        if row is None or not all(each.is_silent for each in peers):
            return
        if row.slow_until_ms or not peer.has_marked_host:
            peer.mark_host()
            self.mark(store, self._context.now, is_silent=True)

    def record_reply(self, peer: Peer) -> None:
        """End the marks of a host that has answered."""
        self._slow_since.pop(peer.member.store, None)
        peer.record_sign_of_life()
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

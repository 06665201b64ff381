"""Keep a host that is cut off from making conditional writes on its own entries.

The other hosts go on from its backups. A count, an `add` or a `touch` on its side would
start from an old or a missing entry, and its result would replace theirs in the merge.
So its own callers make such a write only if a *witness*, which is any other host, has
just confirmed that this host is alive and has not been replaced.

A host cannot tell whether it is cut off or all others have died. So it needs no witness
where one failure explains their silence (`Ownership.needs_witness`). Its own verdicts
do not end that need, until a witness has the same list of hosts, or until it has been
alone for `witness_timeout`. It then serves as one side of a split, and needs a witness
again as soon as it lists another host.

A stable host (`engine.cluster.stability`) says in each reply to a `REPLICATE` that it
is a witness. So a host whose callers write steadily never has to ask.
"""

from __future__ import annotations

from functools import partial
from itertools import chain, filterfalse, islice, zip_longest
from typing import Final, final

from meshcache.config.timers import CONFIRMATION_SECONDS
from meshcache.engine import ops
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import digest_stores
from meshcache.engine.replication.merging import has_reunited
from meshcache.engine.tasks import Future, Task, wait_for_any
from meshcache.model import State, host_id_of
from meshcache.wire.messages import Reason, Refused
from meshcache.wire.outgoing import Route
from meshcache.wire.replication import Acknowledged, AskWitness

RENEWAL_INTERVAL: Final = CONFIRMATION_SECONDS / 3

MAX_ASKED: Final = 4
HEAD_START: Final = 0.03
"""Seconds for which only the first witness is asked, unless it refuses sooner."""


@final
class Witnesses:
    """Both sides of asking for a witness. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        dispatch: Dispatch,
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._ownership = manager.ownership
        self._cluster = cluster
        self._search: Future[None] | None = None
        self._renews_until: float | None = None
        self._is_overdue = False
        cluster.hosts.losing.connect(self._record_loss)
        cluster.hosts.checking.connect(self._time_isolation)
        cluster.hosts.current.connect(self._confirm_loss)
        dispatch.on_operation(ops.FindWitness, self._find_for_caller)
        dispatch.on_request(AskWitness, self._serve)

    @property
    def has_lost_all(self) -> bool:
        """Whether only its own verdicts have left this host alone. Thread-safe."""
        shared = self._store.shared
        is_alone = shared.host_count == 1 and shared.owns_partitions
        return is_alone and bool(self._store.backups.unconfirmed_loss)

    @property
    def serves_alone(self) -> bool:
        """Whether this host has given up waiting for a witness. Thread-safe."""
        return self._is_overdue and self.has_lost_all

    def _time_isolation(self) -> None:
        """Keep the start of the wait in the store, so that it outlasts any worker."""
        context, table = self._context, self._store.backups
        timeout, is_overdue = context.config.witness_timeout, False
        if self.has_lost_all:
            since_ms = table.lost_all_at_ms or max(int(context.now * 1000), 1)
            table.lost_all_at_ms = since_ms
            waited = context.count_waited(since_ms / 1000)
            is_overdue = timeout is not None and waited >= timeout
        elif table.lost_all_at_ms:
            table.lost_all_at_ms = 0
        self._is_overdue = is_overdue

    def _record_loss(self, store: int, _last_contact: float) -> None:
        """Remember the first host that is dropped only because it was silent."""
        table, cluster = self._store.backups, self._cluster
        silent = {
            member.store
            for member in cluster.swim.list_presumed_dead()
            if member.weight and member.host_id not in cluster.peers.host_ids
        }
        # A node that was started in a split has never met them.
        silent.update(filterfalse(cluster.router.has_heard_of, self._ownership.hosts()))
        if store not in silent:
            if not has_reunited(self._context, self._manager):
                table.unconfirmed_loss = 0  # News of a shutdown has reached this host.
        elif not table.unconfirmed_loss and self._ownership.is_outnumbered_by(
            silent.union(cluster.hosts.weights())
        ):
            table.unconfirmed_loss, table.witnessed_until_ms = store, 0

    def _confirm_loss(self) -> None:
        if self._store.backups.unconfirmed_loss and not self.has_lost_all:
            self._begin_search()

    def _find_for_caller(self, ticket: ops.Ticket, op: ops.FindWitness) -> Task[None]:
        context = self._context
        if op.seconds:
            if self._renews_until is None:
                context.timers.at(context.now + RENEWAL_INTERVAL, self._renew)
            until = context.now + min(op.seconds, context.config.outage_timeout)
            self._renews_until = max(until, self._renews_until or until)
        yield from self._begin_search().wait()
        context.complete(ticket, ops.Done())

    def _renew(self, now: float) -> None:
        if self._renews_until is None or now >= self._renews_until:
            self._renews_until = None
            return
        self._context.timers.at(now + RENEWAL_INTERVAL, self._renew)
        self._begin_search()

    def _begin_search(self) -> Future[None]:
        """Return the end of the running search for a witness, or of a new one."""
        if self._search is None or self._search.is_done:
            self._search = Future()
            self._context.run(self._find(), self._search.set)
        return self._search

    def _find(self) -> Task[None]:
        """Extend `witnessed_until_ms` if a witness allows it."""
        table = self._store.backups
        until_ms = int((self._context.now + CONFIRMATION_SECONDS) * 1000)
        hosts, loss = self._ownership.hosts().keys(), table.unconfirmed_loss
        self._time_isolation()
        is_needed = self._ownership.needs_witness and not self.serves_alone
        asked = self._choose_witnesses() if is_needed else []
        is_confirmed = not is_needed
        if asked:
            digest = digest_stores(hosts) if loss else 0
            is_confirmed = yield from self._ask_in_turn(asked, digest)
        if is_confirmed and table.unconfirmed_loss in {0, loss}:
            table.witnessed_until_ms = max(table.witnessed_until_ms, until_ms)
            # Without a witness the loss stays unconfirmed, for a later merge.
            if loss and asked and hosts == self._ownership.hosts().keys():
                table.unconfirmed_loss = 0

    def _ask_in_turn(self, peers: list[Peer], digest: int) -> Task[bool]:
        """Ask one witness, and the others if it is late or refuses."""
        context = self._context
        first = context.start(self._ask(peers[0], digest))
        yield from context.wait_at_most(HEAD_START, first, lambda: not first.is_done)
        if first.is_true:
            return True
        others = [context.start(self._ask(peer, digest)) for peer in peers[1:]]
        return (yield from wait_for_any([first, *others]))

    def _ask(self, peer: Peer, digest: int) -> Task[bool]:
        request = partial(AskWitness, store=self._context.me.store, hosts=digest)
        answer = yield from self._cluster.calls.ask(peer, request, may_be_slow=True)
        return isinstance(answer, Acknowledged)

    def _choose_witnesses(self) -> list[Peer]:
        """Return a few nodes of other hosts, and of as many hosts as possible."""
        me, peers = self._store.shared.host, self._cluster.peers
        others = self._ownership.hosts().keys() - {me}
        has_returned = self._store.backups.unconfirmed_loss in others
        if has_returned and self._ownership.review().misplaced:
            return []  # It still serves the partitions that it has taken from them.
        # A host that has just joined may not know that this one was replaced.
        others = others - self._cluster.fences.list_new_hosts() or others
        # A fixed order keeps the number of connections low.
        ordered = sorted(others, key=lambda store: store ^ me)
        turns = zip_longest(*(peers.list_usable(host_id_of(s)) for s in ordered))
        return [*islice(filter(None, chain.from_iterable(turns)), MAX_ASKED)]

    def _serve(self, route: Route, request: AskWitness) -> None:
        nodes = self._cluster.peers.list_on_host(host_id_of(request.store))
        is_alive = any(node.member.state is State.ALIVE for node in nodes)
        agrees = request.hosts in {0, digest_stores(self._ownership.hosts())}
        if is_alive and agrees and self._cluster.fences.may_witness(request.store):
            self._context.reply(route, Acknowledged(request.rid))
        else:
            self._context.reply(route, Refused(request.rid, Reason.TIMED_OUT))

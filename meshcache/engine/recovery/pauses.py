"""Keep a host that was paused from serving what it may have missed.

While any node of a host runs, it keeps `Shared.trusted_until` a little ahead: less than
other hosts need to declare this one dead. If that time passes, they may have done so,
taken its partitions, and confirmed writes without it. Readers on this host then see the
time in the past, before any engine has woken, and use no entry.

The host is trusted again once every other host confirms that it lists this one, has
sent it all invalidations, and has handed its partitions back. A host that has
listed this one throughout has taken none, so an ordinary handover may still be running.
Without that, it serves again after `Settings.detection_time`, as it would in a split.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.config.timers import TRUST_SECONDS
from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import digest_stores
from meshcache.engine.tasks import Gather
from meshcache.hashing import PARTITIONS
from meshcache.model import host_id_of
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import CheckStanding, Standing

RETRY_DELAY: Final = 0.05
MAX_AGE_MS: Final = 2**53


@final
class PauseRecovery:
    """This host's trust in its own entries. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        dispatch: Dispatch,
    ) -> None:
        self._context = context
        self._store = manager.store
        self._outbox = manager.outbox
        self._ownership = manager.ownership
        self._manager = manager
        self._cluster = cluster
        self._asking_since: float | None = None
        dispatch.on_request(CheckStanding, self._serve)
        cluster.hosts.checking.connect(self._renew)

    def _list_others(self) -> list[int]:
        return sorted(self._ownership.hosts().keys() - {self._store.shared.host})

    def _has_partitions(self) -> bool:
        return self._store.shared.owns_partitions or any(self._ownership.find_served())

    def _renew(self) -> None:
        now = self._context.now
        if now < self._store.shared.trusted_until:
            self._trust()
        elif self._asking_since is None:
            self._asking_since = now
            self._store.shared.doubted_at_ms = max(int(now * 1000), 0)
            self._context.counters.pauses += 1
            self._ask_all(now)

    def _trust(self) -> None:
        shared = self._store.shared
        was_alone = shared.trusted_until == NEVER
        if self._has_partitions() and self._list_others():
            shared.trusted_until = self._context.now + TRUST_SECONDS
            if was_alone:  # Near entries from until now have no such limit.
                self._store.invalidate_near(range(PARTITIONS))
        else:
            shared.trusted_until = NEVER

    def _ask_all(self, now: float) -> None:
        assert self._asking_since is not None
        limit = self._cluster.swim.settings.detection_time
        is_overdue = self._context.count_waited(self._asking_since) >= limit
        is_trusted = now < self._store.shared.trusted_until
        if is_overdue or is_trusted or not self._has_partitions():
            self._finish()
            return

        paused_at = self._store.shared.trusted_until - TRUST_SECONDS

        def is_settled(standing: Standing) -> bool:
            listed_at = self._context.now - standing.listed_ms / 1000
            return standing.returned or listed_at < paused_at

        def on_answers(standings: dict[int, Standing] | None) -> None:
            if standings is not None:
                self._manager.informed_at = now
            # After another pause, the answers may be out of date.
            is_recent = self._context.now < now + TRUST_SECONDS
            if (
                standings is not None
                and is_recent
                and all(map(is_settled, standings.values()))
            ):
                self._finish()
            else:
                self._context.timers.at(self._context.now + RETRY_DELAY, self._ask_all)

        collect_standings(self._manager, self._cluster, on_answers)

    def _finish(self) -> None:
        self._asking_since = None
        self._trust()
        self._store.shared.doubted_at_ms = 0

    def _serve(self, route: Route, request: CheckStanding) -> None:
        ownership, outbox, now = self._ownership, self._outbox, self._context.now
        owners, review = ownership.host_ids(), ownership.review()
        cursor = outbox.cursors.read().get(request.store)
        is_listed = request.store in ownership.hosts()
        asker, kept = host_id_of(request.store), (*review.misplaced, *review.leaving)
        since = max(outbox.created_at, outbox.gap_at)

        def age(time: float) -> int:
            return int(min(max(now - time, 0.0) * 1000, MAX_AGE_MS))

        standing = Standing(
            request.rid,
            digest_stores(ownership.hosts()),
            informed=is_listed and cursor is not None and not cursor.behind,
            returned=all(owners[partition] != asker for partition in kept),
            serves=any(ownership.find_served()),
            running_ms=0 if self._store.shared.is_restarting else age(since),
            listed_ms=0 if cursor is None else age(cursor.met_at),
            lost_ms=age(outbox.find_latest_loss()),
        )
        self._context.reply(route, standing)


def collect_standings(
    manager: PartitionManager,
    cluster: Cluster,
    done: Callable[[dict[int, Standing] | None], None],
    unlisted: Collection[int] = (),
    on_reply: Callable[[dict[int, Standing]], None] = lambda _reply: None,
) -> None:
    """Ask every other host for its standing, and the *unlisted* ones that still serve.

    *done* gets the replies by store id, or None unless all of them have the same list
    of hosts, and this host has applied all of their invalidations. *on_reply* gets each
    one as it arrives.
    """
    hosts, me = manager.ownership.hosts(), manager.store.shared.host
    digest, others = digest_stores(hosts), sorted({*hosts, *unlisted} - {me})
    standings: dict[int, Standing] = {}

    def finish(confirmed: tuple[bool, ...]) -> None:
        is_behind = bool(others) and manager.outbox.must_discard
        done(standings if all(confirmed) and not is_behind else None)

    def on_answer(index: int, answer: Answer | Loss) -> None:
        store = others[index]
        if isinstance(answer, Standing):
            on_reply({store: answer})
        if store not in hosts and not (isinstance(answer, Standing) and answer.serves):
            gather.put(index, True)
            return
        if isinstance(answer, Standing) and answer.informed and answer.hosts == digest:
            standings[store] = answer
        gather.put(index, store in standings)

    gather = Gather(len(others) + 1, False, finish)
    for index, store in enumerate(others):
        peer = cluster.peers.choose(host_id_of(store))
        if peer is None:
            gather.put(index, store not in hosts)
        else:
            request, reply = partial(CheckStanding, store=me), partial(on_answer, index)
            cluster.calls.request(peer, request, reply, avoided_too=True)
    gather.put(len(others), True)

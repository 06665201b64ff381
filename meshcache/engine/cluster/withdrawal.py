"""Let a host that keeps failing the others give up its partitions, until it is well.

The host decides that by itself, so no agreement is needed. When it has stalled, been
suspected or been told that its ports for requests are closed, it asks a few other hosts
what they have seen (`silences`, `ports`). If `diagnosis` finds a reason in their
replies, it *withdraws*: its nodes announce weight 0, so they own no partitions, and go
on as clients. The time until it returns is its *absence*.

Each reply is a `Health`. Its field `owners` holds a count in the low 32 bits, and above
them the flags `LACKS_ROOM` and `PORT_CLOSED`, which are tested with `&`.

Other hosts cannot fetch partitions from a host that they cannot reach. Such a host
stops serving and reports its own death, so that its backups take over.
"""

from __future__ import annotations

from functools import partial
from typing import Final, final

from meshcache.clock import MAX_VERSION, NEVER
from meshcache.config.timers import DOUBT_SECONDS
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.diagnosis import Evidence, diagnose, has_closed_port
from meshcache.engine.cluster.incidents import Incidents
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.cluster.queues import Queue
from meshcache.engine.context import HEARTBEAT_INTERVAL, Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.model import State, host_id_of
from meshcache.placement.forecast import forecast_shares
from meshcache.store.backups import WithdrawReason
from meshcache.store.headroom import estimate_max_share
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import LACKS_ROOM, PORT_CLOSED, CheckHealth, Health
from meshcache.wire.replication import Acknowledged

FAILURE_WINDOW: Final = 60.0
"""Seconds within which a second failure makes a host withdraw."""

FIRST_ABSENCE: Final = 30.0
LONGEST_ABSENCE: Final = 960.0
"""Seconds for which a host must be well before it returns. A relapse doubles them."""

MIN_OWNERS: Final = 2
"""The hosts that must remain, so that each key can have a backup."""

HOSTS_PER_FAILING_HOST: Final = 4
"""If more than one in this many of the other hosts is failing too, none withdraws."""

CHECK_INTERVAL_MS: Final = 900 * HEARTBEAT_INTERVAL
"""A withdrawn host asks again after 0.9 heartbeats, so an early one is not skipped."""

MAX_ASKED: Final = 5
RECHECK_DELAY: Final = 0.1
MEETING_TIME: Final = 3.0
"""Seconds in which a host that returns has met enough others to ask."""

MIN_TIMEOUT: Final = 1.0
"""A shorter `request_timeout` does not make a host count as unreachable sooner."""

_REASONS: Final[dict[int, str]] = {
    WithdrawReason.FAILING: "it has stopped answering twice within a minute",
    WithdrawReason.UNREACHABLE: "the other hosts cannot connect to it",
    WithdrawReason.PORT_CLOSED: "the other hosts cannot connect to its data port",
}


@final
class Withdrawal:
    """This host's health, and its reports about others. Confined to the I/O thread.

    Attributes:
        withdrawn: a sentence about each host that has withdrawn, also this one, by
            store id. Any thread may read it.
    """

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
        self._cluster = cluster
        self._peers = cluster.peers
        self._incidents = Incidents(context, cluster)
        self._is_due = False
        self._stalled_at = self._doubted_at = self._complaint_at = -NEVER
        self._timeout = max(context.config.request_timeout, MIN_TIMEOUT)
        self._suspected, self._suspected_since = WithdrawReason.NONE, NEVER
        self._was_empty = False
        self._max_share, self._measured_at = 0.0, -NEVER
        self.withdrawn: dict[int, str] = {}
        cluster.doubted.connect(self._on_doubt)
        cluster.hosts.checking.connect(self._follow_siblings)
        cluster.hosts.checking.connect(self._read_table)
        dispatch.on_request(CheckHealth, self._serve)
        context.heartbeat.append(self._run_heartbeat)

    def _read_table(self) -> None:
        table, context = self._store.backups, self._context
        reasons = table.list_withdrawn(context.now)
        stores = table.list_emptied(context.now) if reasons else ()
        emptied, router = frozenset(map(host_id_of, stores)), self._cluster.router
        for host_id in emptied - self._peers.emptied:  # Callers still ask old owners.
            router.invalidate_near(router.routes.reroute_from(host_id))
        self._peers.emptied = emptied
        if table.withdraw_reason:
            reasons[context.me.store] = table.withdraw_reason
        members = self._cluster.swim.members() if reasons else ()
        self.withdrawn = {
            member.store: f"host {member.host!r} at {member.address} has given up its "
            f"partitions, because {_REASONS.get(reasons[member.store], 'it is sick')}"
            for member in members
            if member.store in reasons and member.state is not State.LEFT
        }

    # --- the host in question ----------------------------------------------------

    def _on_doubt(self, has_stalled: bool) -> None:  # noqa: FBT001
        context, table = self._context, self._store.backups
        self._doubted_at = context.now
        if has_stalled:
            self._stalled_at = context.now
        was_paused = context.woke_at == context.now
        is_serious = was_paused or not has_stalled
        if table.withdraw_reason and is_serious:
            self._extend_absence()
        if is_serious or not context.is_overloaded:  # Otherwise it would ask all day.
            self._check_soon(0.0)

    def _serve(self, route: Route, request: CheckHealth) -> None:
        context = self._context
        if request.store != context.me.store:
            context.run(self._report(route, request))
            return
        context.reply(route, Acknowledged(request.rid))
        if context.now >= self._complaint_at + HEARTBEAT_INTERVAL / 2:
            self._complaint_at = context.now
            self._check_soon(0.0)

    def _run_heartbeat(self) -> None:
        table, now_ms = self._store.backups, int(self._context.now * 1000)
        if table.withdraw_reason and now_ms >= table.checked_at_ms + CHECK_INTERVAL_MS:
            table.checked_at_ms = now_ms  # One node of the host is enough.
            self._check_soon(0.0)

    def _check_soon(self, delay: float = RECHECK_DELAY) -> None:
        if self._cluster.is_checking_health:
            self._is_due = True
        else:
            self._cluster.is_checking_health, self._is_due = True, False
            self._context.run(self._check(delay))

    def _list_hosts(self, *, are_owners: bool) -> list[Peer]:
        """Return a node of each other owner, or of each other host that is none.

        The order depends on this host.
        """
        me = self._context.me
        hosts = {peer.member.host_id for peer in self._peers if peer.member.weight}
        hosts = hosts if are_owners else self._peers.host_ids.keys() - hosts
        peers = filter(None, map(self._peers.choose, hosts - {me.host_id}))
        return sorted(peers, key=lambda peer: peer.member.store ^ me.store)

    def _choose_asked(self) -> list[Peer]:
        context, reason = self._context, self._store.backups.withdraw_reason
        asked = self._list_hosts(are_owners=True)
        if reason and len(asked) < MIN_OWNERS:
            # The last owner may be dead, while another host has entries to hand over.
            asked += self._list_hosts(are_owners=False)[:MAX_ASKED]
        elif not reason:
            has_complaint = context.now < self._complaint_at + MEETING_TIME
            is_owner = context.me.weight and (len(asked) >= MIN_OWNERS or has_complaint)
            asked = asked[:MAX_ASKED] if is_owner else []
        return asked

    def _check(self, delay: float) -> Task[None]:
        """Ask other hosts what they have seen of this one, and act on that."""
        yield delay
        context, now, asked = self._context, self._context.now, self._choose_asked()
        replies = yield from self._ask(asked)
        self._cluster.is_checking_health = False
        is_unanswered = len(replies) < MIN_OWNERS and context.me.weight
        if self._is_due or (is_unanswered and now < self._doubted_at + MEETING_TIME):
            self._check_soon()
        if self._store.backups.withdraw_reason:
            evidence = self._collect_evidence(replies, len(asked), now)
            self._consider_return(evidence, [*replies.values()])
        evidence = self._collect_evidence(replies, len(asked), now)
        self._consider_withdrawal(evidence, now)
        self._report_lack_of_room(evidence, replies)

    def _ask(self, peers: list[Peer]) -> Task[dict[Peer, Health]]:
        store, reason = self._context.me.store, self._store.backups.withdraw_reason
        is_empty = self._was_empty = bool(reason) and self._is_empty()
        request = partial(
            CheckHealth, store=store, withdraw_reason=reason, is_empty=is_empty
        )
        answers = yield from self._context.run_all(
            self._cluster.calls.ask(
                peer,
                request,
                timeout=2 * self._timeout,
                avoided_too=True,
                may_be_slow=True,
                queue=Queue.PARTITIONS,
            )
            for peer in peers
        )
        pairs = zip(peers, answers, strict=True)
        return {peer: each for peer, each in pairs if isinstance(each, Health)}

    def _is_empty(self) -> bool:
        ownership = self._manager.ownership
        return not (
            self._store.shared.owns_partitions
            or ownership.remaining
            or ownership.backups_left
        )

    def _collect_evidence(
        self, by_peer: dict[Peer, Health], asked: int, asked_at: float
    ) -> Evidence:
        ports, replies = self._cluster.ports, by_peer.values()
        accusers = [p.member for p, r in by_peer.items() if r.owners & PORT_CLOSED]
        new_owners = [member.host_id for member in accusers if member.weight]
        for host_id in new_owners:  # For the next check.
            ports.test(host_id)
        return Evidence(
            asked,
            can_spare=sum(reply.can_spare for reply in replies),
            have_room=sum(not reply.owners & LACKS_ROOM for reply in replies),
            saw_failures=sum(reply.keeps_failing for reply in replies),
            cannot_reach=sum(reply.is_unreachable for reply in replies),
            find_port_closed=len(accusers),
            have_open_port=sum(map(ports.is_open, new_owners)),
            regard_as_alive=sum(reply.is_member for reply in replies),
            regard_as_dead=sum(not reply.is_member for reply in replies),
            withdraw_reason=self._store.backups.withdraw_reason,
            has_stalled=asked_at < self._stalled_at + self._timeout,
            has_backups=self._manager.ownership.replication_enabled,
        )

    def _consider_withdrawal(self, evidence: Evidence, asked_at: float) -> None:
        reason, timeouts = diagnose(evidence)
        if reason is not self._suspected:
            self._suspected, self._suspected_since = reason, asked_at
        if not reason:
            return
        waited = self._context.count_waited(self._suspected_since)
        if timeouts and waited < timeouts * self._timeout:
            self._check_soon()
        else:
            self.withdraw(reason)

    def _report_lack_of_room(
        self, evidence: Evidence, replies: dict[Peer, Health]
    ) -> None:
        """Warn if this host would withdraw, if only the others had room."""
        full = [p.member.store for p, r in replies.items() if r.owners & LACKS_ROOM]
        reason = diagnose(evidence._replace(have_room=evidence.asked)).reason
        if full and reason and not diagnose(evidence).reason:
            name_host = self._incidents.name_host
            self._incidents.report_once(
                f"{name_host(self._context.me.store)} keeps its partitions although "
                f"{_REASONS[reason]}, because there is no room for its entries on "
                f"{' and '.join(map(name_host, full))}. Raise max_bytes, or add a host",
                is_warning=True,
            )

    def withdraw(self, reason: WithdrawReason) -> None:
        """Give up this host's partitions, for longer if this is a relapse."""
        context, table = self._context, self._store.backups
        if not table.withdraw_reason:
            is_relapse = context.now < table.out_until_ms / 1000 + LONGEST_ABSENCE
            longer = 2 * table.absence_seconds if is_relapse else 0
            table.absence_seconds = int(
                min(max(longer, FIRST_ABSENCE), LONGEST_ABSENCE)
            )
            context.counters.withdrawals += 1
        table.withdraw_reason = reason
        self._suspected = WithdrawReason.NONE
        self._extend_absence()
        self._cluster.standby.begin()
        self._check_soon(0.0)
        if reason is WithdrawReason.UNREACHABLE:
            context.run(self._resign())

    def _resign(self) -> Task[None]:
        yield from self._manager.make_dormant(MAX_VERSION)
        self._cluster.resign()

    def _extend_absence(self) -> None:
        table = self._store.backups
        table.out_until_ms = int((self._context.now + table.absence_seconds) * 1000)

    def _consider_return(self, evidence: Evidence, replies: list[Health]) -> None:
        """End the absence if this host has been well for long enough, or is needed."""
        table, members = self._store.backups, self._cluster.swim.members()
        if evidence.cannot_reach:
            return
        if has_closed_port(evidence):
            self._extend_absence()
            return
        if evidence.asked:
            # A host that writers cannot connect to is no use as a backup either.
            least = (
                1 if table.withdraw_reason == WithdrawReason.PORT_CLOSED else MIN_OWNERS
            )
            is_needed = bool(replies) and all(r.owner_count < least for r in replies)
        else:  # If the other owners are dead, this host may be the one that is cut off.
            has_dead = any(m.state is State.DEAD and m.weight for m in members)
            is_needed = not (has_dead or self._store.shared.host_count)
            if (timeout := self._context.config.witness_timeout) is not None:
                # Hosts that have not declared it dead would trust its old entries.
                end_ms = int((self._context.now + max(timeout, DOUBT_SECONDS)) * 1000)
                table.out_until_ms = min(table.out_until_ms, end_ms)
        if is_needed or self._context.now >= table.out_until_ms / 1000:
            table.withdraw_reason = WithdrawReason.NONE
            table.out_until_ms = int(self._context.now * 1000)
            self._cluster.standby.end()

    def _follow_siblings(self) -> None:
        """Give up this node's weight if another node has made the host withdraw."""
        context = self._context
        if self._store.backups.withdraw_reason and context.me.weight:
            context.after(0.0, self._cluster.standby.begin)
        elif (
            self._store.backups.withdraw_reason
            and not self._was_empty
            and self._is_empty()
        ):
            self._check_soon(0.0)

    # --- any other host ----------------------------------------------------------

    def _has_room_without(self, store: int) -> bool:
        """Return whether this host could take its part of another's entries."""
        now = self._context.now
        if now >= self._measured_at + HEARTBEAT_INTERVAL:
            self._measured_at = now
            self._max_share = estimate_max_share(self._store, now)
        if self._max_share >= 1:
            return True
        shares = forecast_shares(
            (m for m in self._cluster.router.table.members if m.store != store),
            has_backups=self._manager.ownership.replication_enabled,
        )
        return shares.get(self._context.me.store, 0.0) <= self._max_share

    def _report(self, route: Route, request: CheckHealth) -> Task[None]:
        context, table = self._context, self._store.backups
        row, now_ms = table.find_row(request.store), int(context.now * 1000)
        recently = now_ms - int(FAILURE_WINDOW * 1000)
        if row is not None:
            until_ms = (
                now_ms + int(FAILURE_WINDOW * 1000) if request.withdraw_reason else 0
            )
            row.set_absence(
                request.withdraw_reason, until_ms, is_empty=request.is_empty
            )
            self._read_table()
        others = {peer.member.store for peer in self._peers if peer.member.weight}
        others -= {request.store, context.me.store}
        rows = filter(None, map(table.find_row, others))
        failing = {each.store for each in rows if each.has_failed_since(recently)}
        failing |= table.list_withdrawn(context.now).keys() - {request.store}
        owners = len(others) + self._store.shared.owns_partitions
        is_healthy = (
            len(failing) <= len(others | failing | {0}) // HOSTS_PER_FAILING_HOST
        )
        has_stalled = context.now <= context.stalled_at + FAILURE_WINDOW
        ports, host_id = self._cluster.ports, host_id_of(request.store)
        ports.test(host_id)
        lacks_room = not (
            request.withdraw_reason or self._has_room_without(request.store)
        )
        is_silent = yield from self._cluster.silences.try_host(
            request.store, self._timeout
        )
        has_recovered = row is not None and row.answered_at_ms > now_ms
        is_closed = ports.is_closed(host_id)
        # A stall of this host explains late replies, but no failed connections.
        is_sure = not has_stalled or (is_silent and is_closed)
        flags = LACKS_ROOM * lacks_room | PORT_CLOSED * (is_closed and not is_silent)
        health = Health(
            request.rid,
            owners | flags,
            can_spare=is_healthy and is_sure and owners >= MIN_OWNERS,
            keeps_failing=row is not None and row.has_failed_twice_since(recently),
            is_member=host_id in self._peers.host_ids,
            is_unreachable=is_silent and not has_recovered,
        )
        context.reply(route, health)

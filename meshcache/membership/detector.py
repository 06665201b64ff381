"""The failure detector, which finds the members that do not answer.

A *probe* asks whether one member, its target, is alive. It begins with a ping, at the
target's turn or as soon as something else casts doubt on it. If no ack comes, the probe
goes *indirect*: a few other members, the *helpers*, ping the target and *relay* its
ack. A helper that gets none sends a *nack*, which shows that the prober's own network
works. The diagram above `Probe` has the times.

A failed probe is reported to the `View`, which decides the member's state. `Core` holds
what the parts of the machine share: the time, the members, the messages to send, and
the health score that lengthens a slow node's timeouts (`Core.awareness`). Each message
also carries some recent changes of members, from `Core.draw_updates`.

An *epoch* tells the processes that have had one id apart. A *route* is the connection
on which a message came, and a member is *unlinked* while this node's own connection to
it is broken. All of this runs on one background thread, the *I/O thread*.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.membership.core import Core
from meshcache.membership.roster import Roster
from meshcache.membership.view import View
from meshcache.model import Member, NodeId, State
from meshcache.wire.messages import Ack, Nack, PingReq
from meshcache.wire.outgoing import Reply, Route, Send

MAX_PROBES: Final = 256
"""Concurrent probes. A node that is cut off loses all its connections at once."""

MAX_RELAYS: Final = 256
MAX_FAILED: Final = 64
"""Failed probes that are remembered in order to recognise late acks."""


@final
class Detector:
    """The probes of one node. Confined to the I/O thread."""

    __slots__ = (
        "_core",
        "_failed",
        "_mute",
        "_probes",
        "_relays",
        "_view",
        "_watch",
        "round_at",
        "wall_offset",
    )

    def __init__(self, core: Core, view: View) -> None:
        self._core = core
        self._view = view
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, IndirectProbe] = {}
        self._failed: dict[int, Probe] = {}
        # How often each helper's silence has raised this node's health score.
        self._mute: Counter[NodeId] = Counter()
        # One watcher raises a suspicion, and the others confirm it.
        self._watch = WatchedMembers(
            core.roster, core.settings.suspicion_confirmations + 1
        )
        self.round_at = NEVER
        self.wall_offset = 0.0

    def deadline(self) -> float:
        """Return the time of the next round, timeout or nack."""
        soonest = self.round_at
        for probe in self._probes.values():
            soonest = min(soonest, probe.deadline)
        for relay in self._relays.values():
            soonest = min(soonest, relay.deadline)
        return soonest

    def is_watching(self, node_id: NodeId) -> bool:
        """Return whether this node has accused a member, or is among its watchers.

        Those of a dead member are the nodes that would watch it if it were live.
        """
        return self._watch.covers(node_id) or self._has_accused(node_id)

    def restart_timeouts(self) -> None:
        """Restart all probe timeouts: this node stalled, and acks may be queued."""
        core = self._core
        timeout = core.awareness.scale_timeout(core.settings.probe_timeout)
        interval = core.awareness.scale_timeout(core.settings.probe_interval)
        for probe in self._probes.values():
            if probe.indirect_at is not None:
                probe.indirect_at = core.now + timeout
            probe.ends_at = core.now + interval

    def suspect(self, member: Member) -> None:
        """Probe a member now, or go indirect now if a probe is in progress."""
        probe = self._probe_of(member.node_id)
        if probe is not None:
            probe.confirms = None
            if probe.indirect_at is not None:
                self._ask_helpers(probe)
            return
        if not self._has_accused(member.node_id):
            self._begin_probe(member)

    def _has_accused(self, node_id: NodeId) -> bool:
        suspicion = self._view.suspicions.get(node_id)
        return bool(suspicion and self._core.roster.me.node_id in suspicion.accusers)

    def suspect_unlinked(self, member: Member) -> None:
        """Probe a member whose connection is lost, with a short timeout.

        A direct ack is unlikely, so the helpers are asked at once. The loss explains
        its silence as a helper, which no longer counts against this node's health.
        """
        self._core.awareness.lower_score(self._mute.pop(member.node_id, 0))
        self.suspect(member)
        probe = self._probe_of(member.node_id)
        if probe is not None:
            if probe.indirect_at is not None:
                self._ask_helpers(probe)
            core = self._core
            soon = core.now + core.awareness.scale_timeout(core.settings.probe_timeout)
            probe.ends_at = min(probe.ends_at, soon)

    def handle_ack(self, ack: Ack) -> None:
        """Handle an ack for one of this node's probes, or relay it."""
        core = self._core
        probe = self._probes.get(ack.seq)
        if probe is not None and ack.subject == probe.target:
            del self._probes[ack.seq]
            core.awareness.lower_score()
            core.counters.acks += 1
        elif self._failed and ack.seq in self._failed:
            self._handle_late_ack(self._failed[ack.seq], ack)
        relay = self._relays.get(ack.seq)
        if relay is not None and ack.subject == relay.target:
            del self._relays[ack.seq]
            core.acknowledge(
                relay.route, relay.origin_seq, relay.target, core.draw_updates()
            )

    def _handle_late_ack(self, probe: Probe, ack: Ack) -> None:
        """Handle an ack for a failed probe: the target is slow but alive.

        The suspicion remains until the target refutes it, but a lost connection no
        longer shortens it.
        """
        if ack.subject == probe.target:
            del self._failed[probe.seq]
            self._core.counters.late_acks += 1
            self._view.restore_link(probe.target, probe.epoch)

    def handle_nack(self, nack: Nack) -> None:
        """Record that a helper is reachable and got no ack."""
        probe = self._probes.get(nack.seq)
        if probe is not None and probe.nack(nack.sender.node_id):
            self._core.counters.nacks += 1

    def relay_probe(self, request: PingReq, route: Route) -> None:
        """Probe the target of *request* for its sender."""
        core = self._core
        record = core.roster.get(NodeId(request.target))
        if record is None or record.member.epoch != request.target_epoch:
            self._nack(request.seq, route)
            return
        if len(self._relays) >= MAX_RELAYS:
            del self._relays[next(iter(self._relays))]
        target, budget = record.member, request.budget_ms / 1000
        seq = core.next_seq()
        self._relays[seq] = IndirectProbe(
            route, request.seq, target.node_id, core.now, budget
        )
        core.counters.relayed += 1
        core.ping(target, seq)

    def tick(self) -> None:
        """End expired probes, and start the next round if it is due."""
        self._end_probes()
        self._end_relays()
        core = self._core
        for member in self._watch.pop_doubtful() if core.awareness.is_healthy else ():
            if not self._has_accused(member.node_id):
                self._begin_probe(member, confirms=member.state is State.SUSPECT)
        if core.now < self.round_at:
            return
        interval = core.settings.probe_interval
        self.round_at = core.now + core.awareness.scale_timeout(interval)
        self._view.repeat_accusations()
        wall = core.now + self.wall_offset
        is_regular = core.awareness.is_healthy
        target = self._watch.next(int(wall / interval) if is_regular else None)
        if target is not None:
            self._begin_probe(target)

    def _begin_probe(self, member: Member, *, confirms: bool = False) -> None:
        if (running := self._probe_of(member.node_id)) and not confirms:
            running.confirms = None
        if running or len(self._probes) >= MAX_PROBES:
            return
        core = self._core
        stretch, settings = core.awareness.scale_timeout, core.settings
        probe = Probe(
            core.next_seq(),
            member.node_id,
            member.epoch,
            indirect_at=core.now + stretch(settings.probe_timeout),
            ends_at=core.now + stretch(settings.probe_interval),
        )
        probe.confirms = member.incarnation if confirms else None
        self._probes[probe.seq] = probe
        core.counters.probes += 1
        core.ping(member, probe.seq)

    def _probe_of(self, node_id: NodeId) -> Probe | None:
        for probe in self._probes.values():
            if probe.target == node_id:
                return probe
        return None

    def _end_probes(self) -> None:
        core = self._core
        for probe in [p for p in self._probes.values() if p.deadline <= core.now]:
            if probe.indirect_at is not None:
                self._ask_helpers(probe)
            if probe.ends_at <= core.now:
                self._fail(probe)

    def _fail(self, probe: Probe) -> None:
        core = self._core
        del self._probes[probe.seq]
        if len(self._failed) >= MAX_FAILED:
            del self._failed[next(iter(self._failed))]
        self._failed[probe.seq] = probe
        core.counters.failures += 1
        self._update_health(probe)
        record = core.roster.get(probe.target)
        # A refuted suspicion must not cause the next one, or a late member would flap.
        if record and probe.confirms in {None, record.member.incarnation}:
            self._view.accuse(probe.target, probe.epoch)

    def _update_health(self, probe: Probe) -> None:
        """Raise the health score if a failed probe may be this node's fault.

        A nack shows that only the target is silent. A silent helper counts against this
        node unless its connection is lost, and so does having no helpers.
        """
        core = self._core
        if core.awareness.is_healthy:
            self._mute.clear()
        if not probe.helpers:
            core.awareness.raise_score()
            return
        for helper in set(probe.helpers).difference(probe.nacked):
            record = core.roster.get(helper)
            if record is not None and not record.unlinked:
                self._mute[helper] += 1
                core.awareness.raise_score()

    def _ask_helpers(self, probe: Probe) -> None:
        core = self._core
        probe.indirect_at = None
        core.counters.timeouts += 1
        timeout = core.awareness.scale_timeout(core.settings.probe_timeout)
        budget = max(0.0, min(timeout, probe.ends_at - core.now))
        able = [m for m in core.roster.alive() if m.node_id != probe.target]
        # Prefer recent contacts: they are probably on our side of a split.
        able.sort(key=core.roster.last_contact, reverse=True)
        for helper in able[: core.settings.indirect_probes]:
            probe.helpers.append(helper.node_id)
            core.counters.indirect_probes += 1
            request = PingReq(
                probe.seq,
                core.roster.me,
                probe.target,
                probe.epoch,
                int(budget * 1000),
                core.draw_updates(),
            )
            core.out.append(Send(helper.address, request))

    def _end_relays(self) -> None:
        now = self._core.now
        for seq, relay in [*self._relays.items()]:
            if relay.nack_at is not None and relay.nack_at <= now:
                # Kept, to relay a late ack.
                relay.nack_at = None
                self._nack(relay.origin_seq, relay.route)
            elif relay.ends_at <= now:
                del self._relays[seq]

    def _nack(self, seq: int, route: Route) -> None:
        core = self._core
        core.counters.nacks_sent += 1
        core.out.append(Reply(route, Nack(seq, core.roster.me, core.draw_updates())))


# --- The members that a node probes: its few successors in the order of ids ---------
#
# SWIM probes all members in turn, which would need a connection between every pair.
# Here only a few fixed nodes, its *watchers*, probe each member. They are enough to
# confirm a suspicion. Ids are random, and nodes that agree on the members agree on the
# watchers. They probe a suspect as soon as they hear of it, and only they gossip to it:
# it may just be late, and a connection from every member would make it later still.
#
# A silent member stays watched, and one more is added for each. So a small group that
# is cut off probes all other members in a logarithmic number of rounds.


@final
class WatchedMembers:
    """The members that this node probes in turn. Confined to the I/O thread.

    Args:
        roster: all members.
        watchers: the number of nodes that watch each member.
    """

    __slots__ = (
        "_at",
        "_first_unwatched",
        "_has_news",
        "_live",
        "_roster",
        "_watched",
        "_watchers",
    )

    def __init__(self, roster: Roster, watchers: int) -> None:
        self._roster = roster
        self._watchers = watchers
        self._live: tuple[Member, ...] | None = None
        self._watched: dict[NodeId, Member] = {}
        self._has_news = False
        self._first_unwatched: NodeId | None = None
        self._at = NodeId(b"")

    def next(self, round_number: int | None = None) -> Member | None:
        """Return the next member to probe.

        If all nodes count their rounds alike, as by the wall clock, each member is
        probed once in every round, instead of by all its watchers in the same one.
        """
        self._update()
        order = [*self._watched]
        if not order:
            return None
        at = order.index(self._at) + 1 if self._at in self._watched else 0
        self._at = order[(at if round_number is None else round_number) % len(order)]
        return self._watched[self._at]

    def covers(self, node_id: NodeId) -> bool:
        """Return whether an id comes before that of the first member not watched."""
        self._update()
        me, end = self._roster.me.node_id, self._first_unwatched
        return end is None or (node_id < me, node_id) < (end < me, end)

    def pop_doubtful(self) -> list[Member]:
        """Return all watched members if one is newly silent: they may fail together."""
        self._update()
        has_news, self._has_news = self._has_news, False
        return [*self._watched.values()] if has_news else []

    def _update(self) -> None:
        live = self._roster.live()
        if live is self._live:
            return
        self._live, self._first_unwatched = live, None
        before, self._watched = self._watched, {}
        silent = 0
        for member in self._following():
            if len(self._watched) >= silent + max(self._watchers, silent):
                self._first_unwatched = member.node_id
                break
            self._watched[member.node_id] = member
            silent += member.state is State.SUSPECT
        for node_id, member in self._watched.items() if silent else ():
            known = before.get(node_id)
            self._has_news |= known is None or known.state < member.state

    def _following(self) -> list[Member]:
        """Return all others, beginning with the one whose id is next."""
        me = self._roster.me.node_id
        return sorted(self._roster.live(), key=lambda m: (m.node_id < me, m.node_id))


# --- Direct and indirect probes (SWIM section 3.1, Lifeguard section IV.A) ----------
#
# t = 0              Ping to the target
# timeout            no ack: PingReq to k helpers
# 0.8 timeout later  each helper without an ack sends a Nack
# interval           the probe fails, unless an ack has arrived

NACK_FRACTION: Final = 0.8
"""A helper sends a nack after this part of its *budget*, the time that it is given."""


_LATE_ACK_BUDGETS: Final = 4.0
"""For how many times its budget a helper still relays a late ack."""


@final
class Probe:
    """One probe of one member. Confined to the I/O thread.

    Attributes:
        confirms: the suspected incarnation, if the probe only checks that suspicion.
    """

    __slots__ = (
        "confirms",
        "ends_at",
        "epoch",
        "helpers",
        "indirect_at",
        "nacked",
        "seq",
        "target",
    )

    def __init__(
        self, seq: int, target: NodeId, epoch: int, indirect_at: float, ends_at: float
    ) -> None:
        self.seq = seq
        self.target = target
        self.epoch = epoch
        self.indirect_at: float | None = indirect_at
        self.ends_at = ends_at
        self.confirms: int | None = None
        self.helpers: list[NodeId] = []
        self.nacked: list[NodeId] = []

    @property
    def deadline(self) -> float:
        """The time of the probe's next step."""
        return self.ends_at if self.indirect_at is None else self.indirect_at

    def nack(self, helper: NodeId) -> bool:
        """Record a helper's nack; return whether it is the first from that helper."""
        if helper not in self.helpers or helper in self.nacked:
            return False
        self.nacked.append(helper)
        return True


@final
class IndirectProbe:
    """A probe made for another node. Confined to the I/O thread."""

    __slots__ = ("ends_at", "nack_at", "origin_seq", "route", "target")

    def __init__(
        self, route: Route, origin_seq: int, target: NodeId, now: float, budget: float
    ) -> None:
        self.route = route
        self.origin_seq = origin_seq
        self.target = target
        self.nack_at: float | None = now + NACK_FRACTION * budget
        self.ends_at = now + _LATE_ACK_BUDGETS * budget

    @property
    def deadline(self) -> float:
        """The time of the relay's next step."""
        return self.ends_at if self.nack_at is None else self.nack_at

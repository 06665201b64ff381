"""The failure detector: scheduled, triggered and indirect probes.

It reports failed probes to the `View`, which decides the member's state.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.membership.core import Core
from meshcache.membership.probe import IndirectProbe, Probe
from meshcache.membership.view import View
from meshcache.membership.watch import WatchedMembers
from meshcache.model import Member, NodeId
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

    def deadline(self) -> float:
        """Return the time of the next round, timeout or nack."""
        soonest = self.round_at
        for probe in self._probes.values():
            soonest = min(soonest, probe.deadline)
        for relay in self._relays.values():
            soonest = min(soonest, relay.deadline)
        return soonest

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
            if probe.indirect_at is not None:
                self._ask_helpers(probe)
            return
        suspicion = self._view.suspicions.get(member.node_id)
        if suspicion is None or self._core.roster.me.node_id not in suspicion.accusers:
            self._begin_probe(member)

    def suspect_unlinked(self, member: Member) -> None:
        """Probe a disconnected member directly and indirectly, with a short timeout.

        A direct ack is unlikely. Its earlier silence as a helper no longer counts
        against this node's health.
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

        The suspicion remains until the target refutes it, but the evidence is dropped.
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
        for member in self._watch.update_targets():
            if core.awareness.is_healthy:
                self._begin_probe(member)
        if core.now < self.round_at:
            return
        interval = core.settings.probe_interval
        self.round_at = core.now + core.awareness.scale_timeout(interval)
        self._view.repeat_accusations()
        target = self._watch.next()
        if target is not None:
            self._begin_probe(target)

    def _begin_probe(self, member: Member) -> None:
        if len(self._probes) >= MAX_PROBES or self._probe_of(member.node_id):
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

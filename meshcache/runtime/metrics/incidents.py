"""Log one warning when a host dies or cannot be reached, or this one discards data."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, final

from meshcache.engine.effects import Changed
from meshcache.host.cpu import Shortage
from meshcache.logs import Logger
from meshcache.membership.stances import count_refutations
from meshcache.model import Member, NodeId, State
from meshcache.runtime.metrics.shortages import CPU_REMEDY, describe_throttling
from meshcache.store.coherence.readers import HOST_BITS
from meshcache.store.coherence.tables import MAX_ROWS
from meshcache.store.layout import HOSTS
from meshcache.threads import start_thread
from meshcache.transport.probes import find_open_port

_QUIET_SECONDS: Final = 60.0
"""Discards of one kind that are closer together than this are one incident."""

_BACKUP_LAG_MS: Final = 30_000
"""Backups that start again after being behind for this long are not catching up."""

_DISCARDS: Final = {
    ("engine", "outbox_overruns"): (
        "it missed more invalidations than another host could queue; check the "
        "network with `meshcache doctor`"
    ),
    ("engine", "outbox_overflows"): (
        "too many invalidations are queued for an unreachable host; find it with "
        "`meshcache doctor`"
    ),
    ("engine", "restarts_discarded"): (
        "it restarted with about {entries}, and a host that may have invalidated them "
        "meanwhile is gone"
    ),
    ("store", "resets"): (
        "a segment of its store was corrupt; check that no other program writes to "
        "the store's files"
    ),
}

_SIZE_LIMITS: Final = {
    HOST_BITS + 1: "a write also tells some hosts that have no copy of its key",
    MAX_ROWS + 1: "some hosts get no copies, and ask the owner at every read",
    HOSTS: "the further hosts own no keys, so their memory is unused",
}

_log = Logger("meshcache.cluster")


@final
class IncidentLog:
    """Watches the membership changes and counters of one node."""

    def __init__(self) -> None:
        self.entries_at_start = 0
        self._owners: dict[NodeId, bytes] = {}
        self._counts: dict[str, int] = {}
        self._quiet_until: dict[str, float] = {}
        self._broken: set[bytes] = set()
        self._withdrawn: set[int] = set()
        self._has_warned_of_seeds = False
        self._most_hosts = 0
        self._is_cut_off = self._serves_alone = False

    def check_member(self, member: Member, own_host_id: bytes | None) -> None:
        """Warn if *member* was the last process of another host, and did not leave."""
        if member.routable:
            self._owners[member.node_id] = member.host_id
            self._check_size(len({*self._owners.values()}))
            return
        host_id = self._owners.pop(member.node_id, None)
        if member.state is State.DEAD and host_id not in {
            None,
            own_host_id,
            *self._owners.values(),
        }:
            _log.warning(
                "host %r at %s is dead or unreachable; its keys move to other hosts, "
                "and those without a replica will be loaded again. If it should be "
                "running, run `meshcache doctor`",
                member.host,
                member.address,
            )

    def _check_size(self, hosts: int) -> None:
        for limit, effect in _SIZE_LIMITS.items():
            if self._most_hosts <= limit < hosts:
                _log.log(
                    logging.WARNING if limit > MAX_ROWS else logging.INFO,
                    "the cluster has more than %d hosts, so %s. Answers stay correct; "
                    "fewer and larger hosts would cost less",
                    limit,
                    effect,
                )
        self._most_hosts = max(self._most_hosts, hosts)

    def check_links(
        self, broken: Mapping[bytes, str], list_members: Callable[[], Iterable[Member]]
    ) -> None:
        """Warn of each live host that has become unreachable."""
        for host_id in broken.keys() - self._broken:
            live = (m for m in list_members() if m.state <= State.SUSPECT)
            if members := [m for m in live if m.host_id == host_id]:
                start_thread("link", partial(_explain_link, broken[host_id], members))
        self._broken = set(broken)

    def check_cpu(self, shortages: Iterable[Shortage], now: float) -> None:
        """Warn when this host, which owns keys, keeps reaching its CPU limit."""
        if throttling := describe_throttling(shortages):
            if now >= self._quiet_until.get("cpu", now):
                _log.warning(
                    "this host %s, so other hosts wait for its keys. %s",
                    throttling,
                    CPU_REMEDY,
                )
            self._quiet_until["cpu"] = now + _QUIET_SECONDS

    def check_withdrawn(self, withdrawn: Mapping[int, str]) -> None:
        """Warn of each host that has given up its partitions."""
        for store in withdrawn.keys() - self._withdrawn:
            _log.warning(
                "%s; it takes them back once it has been well for a while",
                withdrawn[store],
            )
        self._withdrawn = set(withdrawn)

    def check_cut_off(self, *, is_cut_off: bool) -> None:
        """Warn when this host begins to refuse conditional writes."""
        if is_cut_off and not self._is_cut_off:
            _log.warning(
                "this host has lost all others at once. They may be serving without "
                "it, so it refuses incr, add, touch and locks until another host "
                "answers or witness_timeout ends"
            )
        self._is_cut_off = is_cut_off

    def check_seeds(self, unanswered: int) -> None:
        """Warn once if the node is alone because its seeds have never answered."""
        if unanswered and not self._has_warned_of_seeds:
            self._has_warned_of_seeds = True
            _log.warning(
                "no seed has answered, so this host is alone and exchanges no "
                "invalidations. Unless it is the first host, run `meshcache doctor`"
            )

    def check_counters(self, stats: Mapping[str, Any], now: float) -> None:
        """Warn if a counter of discarded data has grown, or backups fall behind."""
        self._check_backups(stats.get("engine", {}), now)
        self._check_alone(stats.get("engine", {}))
        for (section, name), reason in _DISCARDS.items():
            count = stats.get(section, {}).get(name, 0)
            # The store's counters include what happened before this node started.
            previous = self._counts.get(name, count if section == "store" else 0)
            self._counts[name] = count
            if count > previous:
                if now >= self._quiet_until.get(name, now):
                    why = reason.format(entries=self.entries_at_start)
                    _log.warning("this host discarded cached entries: %s", why)
                self._quiet_until[name] = now + _QUIET_SECONDS

    def _check_alone(self, engine: Mapping[str, int]) -> None:
        serves_alone = bool(engine.get("serving_alone"))
        if serves_alone and not self._serves_alone:
            _log.warning(
                "no other host has answered within witness_timeout, so this host now "
                "serves alone. If the others still run, each side counts and grants "
                "locks on its own until the network is repaired"
            )
        self._serves_alone = serves_alone

    def _check_backups(self, engine: Mapping[str, int], now: float) -> None:
        name = "backups_restarted"
        previous, self._counts[name] = self._counts.get(name, 0), engine.get(name, 0)
        if self._counts[name] > previous and engine["backup_lag_ms"] > _BACKUP_LAG_MS:
            if now >= self._quiet_until.get(name, now):
                _log.warning(
                    "this host's backups keep starting again, so they may lack "
                    "entries: writes replace a tenth of its store before they are "
                    "sent. Raise max_bytes"
                )
            self._quiet_until[name] = now + _QUIET_SECONDS


def _explain_link(target: str, members: list[Member]) -> None:
    """Log why a host does not answer. This blocks while it tries the host's ports.

    A kernel accepts connections however busy its processes are, so the network is
    blamed only if a connection fails.
    """
    try:
        find_open_port(member.address for member in members)
        find_open_port(member.data_address for member in members)
    except OSError as error:
        _log.warning(
            "this host cannot reach %s; its keys are not cached here and writes to "
            "them fail. Check the firewall, advertise and advertise_data_port: %s",
            target,
            error,
        )
    else:
        _log.warning(
            "this host gets no answer in time from %s, although the ports are open. "
            "One of the two hosts may be short of CPU; run `meshcache doctor`",
            target,
        )


# --- The log of membership changes --------------------------------------------------

_member_log = Logger("meshcache.members")


def log_change(me: Member, change: Changed) -> None:
    """Log a member's new state, with each field also as an `extra`."""
    member = change.member
    before = "new" if change.previous is None else change.previous.name
    parts = {
        "mesh_node": me.node_id.hex(),
        "mesh_member": member.node_id.hex(),
        "mesh_address": member.address,
        "mesh_epoch": member.epoch,
        "mesh_incarnation": count_refutations(member),
        "mesh_previous": before,
        "mesh_state": member.state.name,
    }
    _member_log.info(
        "%s: member %s at %s: %s -> %s (incarnation %d)",
        me.name,
        member.name,
        member.address,
        before,
        member.state.name,
        count_refutations(member),
        extra=parts,
    )

"""How the commands and the dashboard name hosts, and learn of earlier deaths."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from meshcache.model import Member, NodeId, State


def label_hosts(members: Iterable[Member]) -> dict[str, str]:
    """Return the label of each host, by its id in hexadecimal.

    That is its name, with an address if another running host has the same name.
    """
    hosts = {m.host_id: m for m in sorted(members, key=_rank_member, reverse=True)}
    running = Counter(member.host for member in hosts.values() if member.routable)
    labels = {}
    for host_id, member in hosts.items():
        has_namesake = running[member.host] > member.routable
        address = f" at {member.address}" if has_namesake else ""
        labels[host_id.hex()] = member.host + address
    return labels


def _rank_member(member: Member) -> tuple[bool, State, int, str]:
    """Put first the live worker with the lowest port, which is the one in `bind`."""
    return not member.routable, member.state, len(member.address), member.address


def encode_dead(member: Member) -> dict[str, Any]:
    """Return a dead member as JSON. Gossip omits it for those that join later."""
    return member._asdict() | {"node_id": member.node_id.hex()}


def list_reported_dead(
    reports: Iterable[Mapping[str, Any]], seconds: float
) -> list[Member]:
    """Return the members that have died within so many *seconds*."""
    found = {}
    for report in reports:
        facts = report.get("environment", {})
        for fields in facts.get("dead", ()):
            if facts["deaths"].get(fields["node_id"], seconds) < seconds:
                node_id = NodeId(bytes.fromhex(fields["node_id"]))
                known = {name: fields[name] for name in Member._fields}
                member = Member(**known)._replace(node_id=node_id, state=State.DEAD)
                found[node_id] = member
    return [*found.values()]

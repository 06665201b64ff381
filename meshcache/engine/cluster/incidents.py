"""Tell the operator what this node has decided about a host, and why."""

from __future__ import annotations

from logging import INFO, WARNING
from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.effects import Incident
from meshcache.model import Member, State, host_id_of

REPEAT_INTERVAL: Final = 60.0
"""Seconds for which `report_once` does not repeat a sentence."""


@final
class Incidents:
    """Names hosts, and emits sentences for the log. Confined to the I/O thread."""

    def __init__(self, context: Context, cluster: Cluster) -> None:
        self._context = context
        self._cluster = cluster
        self._quiet_until: dict[str, float] = {}

    def name_host(self, store: int) -> str:
        """Return a host's name and address, or its id if no node of it is known."""
        nodes = self._list_nodes(store)
        if not nodes:
            return f"host {host_id_of(store).hex()}"
        node = min(nodes, key=lambda member: (member.state, member.address))
        return f"host {node.host!r} at {node.address}"

    def has_retired(self, store: int) -> bool:
        """Return whether a host has shut down, or is handing its partitions over."""
        nodes = self._list_nodes(store)
        return not any(m.weight and m.state is not State.LEFT for m in nodes)

    def report(self, text: str, *, is_warning: bool) -> None:
        """Log a sentence."""
        self._context.out.append(Incident(WARNING if is_warning else INFO, text))

    def report_once(self, text: str, *, is_warning: bool) -> None:
        """Log a sentence, unless it was logged within `REPEAT_INTERVAL`."""
        now = self._context.now
        if now >= self._quiet_until.get(text, now):
            recent = {each: at for each, at in self._quiet_until.items() if now < at}
            self._quiet_until = recent | {text: now + REPEAT_INTERVAL}
            self.report(text, is_warning=is_warning)

    def _list_nodes(self, store: int) -> list[Member]:
        return [m for m in self._cluster.swim.members() if m.store == store]

"""The recent history of a cluster, in the form that the page displays.

Times are wall-clock seconds, and are passed in as arguments.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache.hashing import PARTITIONS
from meshcache.model import Member, NodeId, State
from meshcache.placement.table import Table, find_moved
from meshcache.runtime.metrics.calls import (
    collect_slow_calls,
    describe_delays,
    describe_omissions,
    identify_call,
    select_slow_calls,
)
from meshcache.runtime.metrics.counters import TIERS
from meshcache.runtime.metrics.dependencies import (
    Rows,
    collect_host_rows,
    describe_cause,
    summarize_dependencies,
)
from meshcache.runtime.metrics.figures import (
    SESSIONS_NOTE,
    Counts,
    collect_host_counts,
    compute_figures,
    is_counted,
    merge_counts,
    shorten_name,
)
from meshcache.runtime.metrics.hosts import label_hosts, list_reported_dead
from meshcache.runtime.metrics.replication import (
    describe_unprotected,
    measure_unprotected,
    read_progress,
)

RETENTION: Final = 600.0
"""Seconds of history on the page."""
MAX_SILENCE: Final = 5.0
"""Seconds of missed polls after which a member's last report is no longer shown."""
MAX_MOMENTS: Final = 1200
MAX_MEMBERS: Final = 4096
"""With more members than this in the history, departed ones are dropped early."""
MAX_HOT_KEYS: Final = 12
MAX_SLOW_CALLS: Final = 30
MAX_DEPENDENCY_ROWS: Final = 50
"""Of lost results, of tables and of functions with scopes."""
_DECAY: Final = 0.7
"""The weight of a key's earlier read rate in its moving average."""

COUNTED: Final = (*TIERS, "loads")
"""The cluster-wide rates in each sample, in order."""

_GONE: Final = frozenset({State.DEAD.name.lower(), State.LEFT.name.lower()})
_ZEROS: Final = (0.0,) * len(COUNTED)

Reports: TypeAlias = Mapping[NodeId, Mapping[str, Any]]


class _Count(NamedTuple):
    """A member's counters, and when it read them by its own clock."""

    at: float
    numbers: tuple[int, ...]


@final
class _MemberHistory:
    """A member's state changes and current rates."""

    def __init__(self, member: Member, now: float) -> None:
        self.member = member
        self.process = self.zone = ""
        self.is_observer = True
        self.changes = [(min(member.epoch / 1e9, now), State.ALIVE.name.lower())]
        self.missed_since: float | None = None
        self.is_silent = False
        self.count: _Count | None = None
        self.rates: tuple[float, ...] = _ZEROS
        self.store: Mapping[str, int] = {}
        self.replication = read_progress({})
        self.moving: dict[str, str] = {}

    def update_state(self, member: Member, now: float, age: float) -> None:
        """Record the state that *member* has been in for *age* seconds."""
        state = member.state.name.lower()
        if self.changes[-1][1] != state:
            since = now - age
            # The member's start is by its own clock, and we may have heard late.
            self.changes = [(min(at, since), old) for at, old in self.changes]
            self.changes.append((since, state))
        self.member = member
        self.is_observer &= not member.weight  # A node loses its weight as it leaves.
        # Keep one older change: it gives the state at the start of the window.
        while len(self.changes) > 1 and self.changes[1][0] < now - RETENTION:
            del self.changes[0]

    def add_report(self, report: Mapping[str, Any]) -> None:
        """Compute rates from the difference to the previous report."""
        stats = report["stats"]
        self.missed_since = None
        self.is_silent = False
        self.process = report["process"]
        self.zone = report.get("environment", {}).get("zone", "")
        numbers = (*(stats["reads"][tier] for tier in TIERS), stats["loads"])
        before = self.count
        self.count = _Count(report["at"], numbers)
        if before is not None and self.count.at > before.at:
            seconds = self.count.at - before.at
            pairs = zip(numbers, before.numbers, strict=True)
            self.rates = tuple(max(0, a - b) / seconds for a, b in pairs)
        self.store = stats.get("store", {})
        self.replication = read_progress(stats)
        self.moving = {name: report[name] for name in ("arriving", "leaving")}

    def miss_report(self, now: float) -> None:
        """Zero the rates of a member that has missed all polls for a while.

        The time since its last report could be a pause of this process.
        """
        if self.missed_since is None:
            self.missed_since = now
        if now - self.missed_since >= MAX_SILENCE:
            self.rates, self.is_silent = _ZEROS, True

    def mark_departed(self) -> None:
        """Zero the rates of a member that has left or died."""
        self.count, self.rates, self.is_silent = None, _ZEROS, False
        self.moving = {}

    @property
    def is_hidden(self) -> bool:
        """Whether it is an observer that has gone, or may be a command or dashboard."""
        if not self.is_observer:
            return False
        if self.changes[-1][1] in _GONE or self.process.startswith("meshcache "):
            return True
        return not self.process and not self.is_silent


@final
class MetricHistory:
    """The last minutes of a cluster. Not thread-safe."""

    def __init__(self) -> None:
        self._seen: dict[tuple[NodeId, int], _MemberHistory] = {}
        self._moments: deque[tuple[float, ...]] = deque(maxlen=MAX_MOMENTS)
        self._hot_keys: dict[tuple[str, str], dict[str, Any]] = {}
        self._caches: dict[bytes, Counts] = {}
        self._dependencies: dict[bytes, Rows] = {}
        self._slow: list[dict[str, Any]] = []
        self._omissions = ""
        self._delays: dict[str, str] = {}
        self._warnings: list[str] = []
        self._polled_at = 0.0
        self._backups: dict[str, object] | None = None
        self._reports: Reports = {}
        self._begun = False
        self._moved: tuple[float, int] | None = None
        self._table: Table | None = None
        self._shares: dict[NodeId, float] = {}

    def add(
        self,
        now: float,
        members: Sequence[Member],
        table: Table,
        reports: Reports,
        ages: Mapping[NodeId, float] | None = None,
    ) -> None:
        """Record the result of one poll of the cluster.

        Args:
            now: later than the previous sample.
            members: the members to show, in any state.
            table: the partition table.
            reports: the result of `Node.reports`.
            ages: for how many seconds each member has been known in its state.
        """
        if table is not self._table:
            self._update_table(now, table)
        listed = {member.node_id for member in members}
        dead = list_reported_dead(reports.values(), RETENTION)
        members = [*members, *(each for each in dead if each.node_id not in listed)]
        self._update_members(now, members, reports, ages or {})
        if self._begun:
            columns = zip(_ZEROS, *(s.rates for s in self._seen.values()), strict=True)
            self._moments.append((round(now, 2), *(round(sum(c), 1) for c in columns)))
        # A rate needs two reports.
        self._begun = self._begun or bool(reports)
        self._update_hot_keys(reports)
        self._update_backups(members, reports)
        # A host that is too busy to report keeps its previous counts.
        known = self._caches | collect_host_counts(members, reports)
        host_ids = {
            member.host_id for member in members if member.state <= State.SUSPECT
        }
        self._caches = {host_id: known[host_id] for host_id in host_ids & known.keys()}
        rows = self._dependencies | collect_host_rows(members, reports)
        self._dependencies = {host: rows[host] for host in host_ids & rows.keys()}
        self._update_slow_calls(now, reports, host_ids)
        self._warnings = _list_warnings(reports)
        self._polled_at = now

    def _update_slow_calls(
        self, now: float, reports: Reports, host_ids: set[bytes]
    ) -> None:
        """Take the reported calls, and keep the recent ones that nobody reports now."""
        members = (seen.member for seen in self._seen.values())
        reported = collect_slow_calls(reports.values(), members)
        calls = {
            identify_call(call): call | {"age": now - call["at"]}
            for call in self._slow
            if now - call["at"] < RETENTION
        }
        calls |= {identify_call(c): c | {"at": now - c["age"]} for c in reported}
        slow = sorted(calls.values(), key=lambda call: call["age"])
        self._delays = describe_delays(slow, host_ids)
        self._slow = select_slow_calls(slow, MAX_SLOW_CALLS)
        self._omissions = describe_omissions(reports.values(), len(self._slow))

    def _update_table(self, now: float, table: Table) -> None:
        old, self._table = self._table, table
        if old is not None and (moved := find_moved(old.host_ids, table.host_ids)):
            # After a pause of this process, the time of the move is unknown.
            is_recent = now - self._polled_at <= MAX_SILENCE
            self._moved = (round(now, 2), len(moved)) if is_recent else None
        counts = Counter(table.owners)
        self._shares = {
            member.node_id: counts[place] / PARTITIONS
            for place, member in enumerate(table.members)
        }

    def _update_members(
        self,
        now: float,
        members: Sequence[Member],
        reports: Reports,
        ages: Mapping[NodeId, float],
    ) -> None:
        for member in members:
            seen = self._seen.setdefault(
                (member.node_id, member.epoch), _MemberHistory(member, now)
            )
            age = ages.get(member.node_id, 0.0)
            if member.state is State.DEAD:  # Others know better if we were paused.
                age = max(age, _find_death_age(member, reports))
            seen.update_state(member, now, age)
            if member.state > State.SUSPECT:
                seen.mark_departed()
            elif member.node_id in reports:
                seen.add_report(reports[member.node_id])
            else:
                seen.miss_report(now)
        self._drop_departed(now, {(m.node_id, m.epoch) for m in members})

    def _update_backups(self, members: Sequence[Member], reports: Reports) -> None:
        """Judge the backups as `status` does, but let a member miss one poll."""
        alive = [member for member in members if member.state is State.ALIVE]
        share = measure_unprotected(alive, {**self._reports, **reports})
        self._reports, self._backups = reports, None
        if share is not None:
            text = describe_unprotected(share, members)
            self._backups = {"share": share, "text": text}

    def _drop_departed(self, now: float, known: set[tuple[NodeId, int]]) -> None:
        """Drop members that departed before the window."""
        for identity, seen in list(self._seen.items()):
            if identity in known:
                continue
            if seen.changes[-1][1] not in _GONE:
                # It was replaced or removed between two polls.
                seen.changes.append((self._polled_at, "dead"))
                seen.member = seen.member._replace(state=State.DEAD)
                seen.mark_departed()
            too_many = len(self._seen) > MAX_MEMBERS
            if too_many or seen.changes[-1][0] < now - RETENTION:
                del self._seen[identity]

    def _update_hot_keys(self, reports: Reports) -> None:
        """Update the moving average of each hot key, summed over the members."""
        for key in self._hot_keys.values():
            key["reads"] *= _DECAY
        for one in reports.values():
            for hot in one["hottest"]:
                place = hot["cache"], hot["hash"]
                known = self._hot_keys.setdefault(place, hot | {"reads": 0.0})
                known["reads"] += (1 - _DECAY) * hot["reads"]
        kept = sorted(self._hot_keys.items(), key=lambda item: -item[1]["reads"])
        self._hot_keys = {
            k: hot for k, hot in kept[: 8 * MAX_HOT_KEYS] if hot["reads"] >= 1
        }

    def since(self, after: float, epoch: str, *, names: bool) -> dict[str, Any]:
        """Return the data for a page, without the parts that it already has.

        Args:
            after: the time of its latest sample; 0 for none.
            epoch: the epoch of its partition table; empty for none.
            names: include keys as well as their hashes.
        """
        table = self._table
        if table is None:
            return {"members": [], "moments": [], "hottest": [], "table": None}
        labels = label_hosts(seen.member for seen in self._seen.values())
        members = [
            self._format_member(seen, labels[seen.member.host_id.hex()])
            for seen in self._seen.values()
            if not seen.is_hidden
        ]
        members.sort(
            key=lambda row: (row["state"] in _GONE, row["home"], row["started"])
        )
        hottest = [hot.copy() for hot in islice(self._hot_keys.values(), MAX_HOT_KEYS)]
        for hot in hottest:
            owner = table.owner(hot["partition"])
            hot["owner"] = None if owner is None else owner.node_id.hex()
            hot["reads"] = round(hot["reads"], 1)
            hot["cache"] = shorten_name(hot["cache"])
            if not names:
                del hot["key"]
        return {
            "polled": self._polled_at,
            "counted": COUNTED,
            "keep": RETENTION,
            "members": members,
            "moments": [moment for moment in self._moments if moment[0] > after],
            "hottest": hottest,
            "has_more_keys": len(self._hot_keys) > len(hottest),
            "caches": self._format_caches(),
            "dependencies": self._format_dependencies(),
            "slow": self._slow,
            "omissions": self._omissions,
            "warnings": self._warnings,
            "delays": self._delays,
            "backups": self._backups,
            "moved": self._moved,
            "table": _encode_owners(table, epoch),
        }

    def _format_caches(self) -> dict[str, dict[str, Any]]:
        counts = merge_counts(self._caches.values())
        caches = compute_figures({name: used for name, used in counts.items() if used})
        for name, row in caches.items():
            if uncounted := [key for key in row if not is_counted(name, key)]:
                row.update(dict.fromkeys(uncounted), note=SESSIONS_NOTE)
        return caches

    def _format_dependencies(self) -> dict[str, Any]:
        found = summarize_dependencies(self._dependencies.values())
        losses = (loss for loss in found["losses"] if loss["results"])
        found["losses"] = [loss | {"cause": describe_cause(loss)} for loss in losses]
        for name in ("losses", "tables", "scopes"):
            rows = found[name]
            found[name] = {"rows": rows[:MAX_DEPENDENCY_ROWS], "total": len(rows)}
        return found

    def _format_member(self, seen: _MemberHistory, host: str) -> dict[str, Any]:
        member = seen.member
        return {
            "id": member.node_id.hex(),
            "name": seen.process or f"process at {member.address}",
            "address": member.address,
            "host": host,
            "zone": seen.zone,
            "home": member.host_id.hex(),
            "role": "node" if member.weight else "client",
            "state": seen.changes[-1][1],
            "is_silent": seen.is_silent,
            "started": member.epoch // 1_000_000_000,
            "changes": [(round(at, 2), state) for at, state in seen.changes],
            "share": self._shares.get(member.node_id, 0.0),
            "rates": [round(rate, 1) for rate in seen.rates],
            "store": {
                k: seen.store.get(k, 0)
                for k in ("entries", "bytes", "max_bytes", "copies_bytes")
            },
            "replication": seen.replication,
            **seen.moving,
        }


def _find_death_age(member: Member, reports: Reports) -> float:
    """Return the seconds since the first of the reporting members knew of a death."""
    deaths = (r.get("environment", {}).get("deaths", {}) for r in reports.values())
    return max((each.get(member.node_id.hex(), 0.0) for each in deaths), default=0.0)


def _list_warnings(reports: Reports) -> list[str]:
    """Return a sentence about each host that runs, but is not serving everyone."""
    found: set[str] = set()
    for report in reports.values():
        facts = report.get("environment", {})
        found.update(facts.get("withdrawn", {}).values())
        found.update(f"a member cannot reach {t}" for t in facts.get("unreachable", ()))
    return sorted(found)


def _encode_owners(table: Table, known: str) -> dict[str, Any]:
    """Return each partition's owner, unless the page has this table."""
    epoch = f"{table.epoch:016x}"
    if epoch == known:
        return {"epoch": epoch}
    owners = b"".join(owner.to_bytes(2, "little") for owner in table.owners)
    return {
        "epoch": epoch,
        "members": [member.node_id.hex() for member in table.members],
        "owners": b64encode(owners).decode(),
    }

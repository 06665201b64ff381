"""Render a snapshot with rich: members, hash space, tiers and events.

Everything fits 80 columns and 24 lines, and grows with the terminal: wider bars, more
events, more members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rich.console import Group
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from launcher.ownership import NOBODY, sample

if TYPE_CHECKING:
    from rich.console import RenderableType

    from launcher.checks import Promise
    from launcher.snapshot import Row, Snapshot

__all__ = ["draw", "verdict"]

_SLOT_COLOURS: Final = (
    "#4cc9f0",
    "#f9c74f",
    "#90be6d",
    "#f3722c",
    "#b388eb",
    "#f15bb5",
    "#43aa8b",
    "#adb5bd",
)
_TIER_COLOURS: Final = {
    "near": "#90be6d",
    "host": "#43aa8b",
    "peer": "#4cc9f0",
    "fill": "#f9c74f",
    "local": "#f94144",
}
_TIER_MEANS: Final = {
    "near": "this process",
    "host": "this host",
    "peer": "another host",
    "fill": "a load",
    "local": "an unshared load",
}
_STATE_STYLES: Final = {"alive": "green", "starting": "dim", "joining": "dim"}
_BLANK: Final = "#303030"
_MAX_WIDTH: Final = 110
_EVENTS: Final = 8
_LEAST_EVENTS: Final = 3
_FIXED_LINES: Final = 17  # all that is neither a member nor an event
_MOSAIC_ROWS: Final = 2
_EIGHTHS: Final = " ▏▎▍▌▋▊▉█"
_MS_FROM_US: Final = 1000.0


def draw(
    snapshot: Snapshot, width: int, height: int, dashboard: str = ""
) -> RenderableType:
    """Return the rendering for a terminal of the given size."""
    width = min(width - 1, _MAX_WIDTH)
    command = Text.assemble(("dashboard: ", "dim"), dashboard)
    room = height - _FIXED_LINES - len(command) // width
    members = min(len(snapshot.rows), max(room - _LEAST_EVENTS, 1))
    return Group(
        _title(snapshot, width),
        command,
        _progress(snapshot, width),
        _members(snapshot, members, width),
        Text(),
        *_mosaic(snapshot, width),
        Text(),
        _tiers(snapshot, width),
        _loads(snapshot),
        Text(),
        *_events(snapshot, room - members, width),
    )


def verdict(promises: list[Promise]) -> RenderableType:
    """Return a table of the checks and their results."""
    table = Table.grid(padding=(0, 2))
    for promise in promises:
        mark = Text("✓", "bold green") if promise.kept else Text("✗", "bold red")
        table.add_row(
            mark,
            Text(promise.name, "" if promise.kept else "bold red"),
            Text(promise.detail, "dim"),
        )
    return table


def _title(snapshot: Snapshot, width: int) -> Text:
    title = Text("meshcache demo", "bold")
    title.append(
        f"   {snapshot.nodes} processes · one application · no server", "not bold dim"
    )
    clock = f"{snapshot.elapsed_s:.1f} s"
    title.append(clock.rjust(width - len(title)), "not bold dim")
    return title


def _progress(snapshot: Snapshot, width: int) -> Table:
    row = Table.grid(padding=(0, 1))
    tail = (
        f"{snapshot.done:4.0%}  {snapshot.requests:,} reads"
        f"  {snapshot.per_second:,.0f}/s"
    )
    bar = ProgressBar(
        total=1.0,
        completed=snapshot.done,
        width=max(10, width - len(snapshot.phase) - len(tail) - 2),
        complete_style="#4cc9f0",
        finished_style="#90be6d",
    )
    row.add_row(Text(snapshot.phase, "#4cc9f0"), bar, Text(tail))
    return row


def _members(snapshot: Snapshot, most: int, width: int) -> Table:
    table = _table()
    table.add_column(
        "member" if most >= len(snapshot.rows) else f"of {len(snapshot.rows)}"
    )
    table.add_column("host", justify="right")
    table.add_column("node", style="dim")
    table.add_column("pid", justify="right", style="dim")
    table.add_column("state", min_width=11)
    table.add_column("share of keys")
    table.add_column("reads", justify="right")
    # The bars are as wide as the largest share, with room for it to grow on a death.
    full = max(8, width - 63)
    largest = max((row.share for row in snapshot.rows), default=0.0)
    scale = max(largest, 1.35 / snapshot.nodes)
    for row in snapshot.rows[:most]:
        bar = _bar(row.share / scale, full, _colour(row.slot))
        share = Text.assemble(bar, f" {row.share:5.1%}")
        table.add_row(*_named(row), share, f"{row.requests:,}")
    return table


def _named(row: Row) -> tuple[RenderableType, ...]:
    state = row.state.split()[0]
    return (
        Text.assemble(("● ", _colour(row.slot)), (row.label, "bold")),
        str(row.host),
        row.node or "-",
        str(row.pid),
        Text(row.state, _STATE_STYLES.get(state, "bold red")),
    )


def _mosaic(snapshot: Snapshot, width: int) -> list[Text]:
    # Two cells to a character: the upper half in one colour, the lower in another.
    total = len(snapshot.owners)
    cells = sample(snapshot.owners, 2 * _MOSAIC_ROWS * width)
    title = f"who owns the {total:,} partitions of the keys (a sample)"
    lines = [Text(title if total else "the keys have no owners yet", "dim")]
    for row in range(_MOSAIC_ROWS):
        upper = cells[2 * row * width : (2 * row + 1) * width]
        lower = cells[(2 * row + 1) * width : (2 * row + 2) * width]
        line = Text()
        for over, under in zip(upper, lower, strict=True):
            line.append("▀", f"{_cell(over)} on {_cell(under)}")
        lines.append(line)
    return lines


def _tiers(snapshot: Snapshot, width: int) -> Table:
    table = _table()
    table.add_column("answered by")
    table.add_column("", style="dim")
    table.add_column("reads", justify="right")
    table.add_column("")
    table.add_column("share", justify="right")
    table.add_column("p50", justify="right")
    table.add_column("p99", justify="right")
    total = max(1, snapshot.requests)
    for tier, reads in snapshot.hits.items():
        colour = _TIER_COLOURS[tier]
        latency = snapshot.latency_us.get(tier, {})
        table.add_row(
            Text(tier, colour),
            _TIER_MEANS[tier],
            f"{reads:,}",
            _bar(reads / total, max(8, width - 67), colour),
            f"{reads / total:.1%}",
            _duration(latency.get("p50")),
            _duration(latency.get("p99")),
        )
    return table


def _loads(snapshot: Snapshot) -> Text:
    text = Text.assemble(
        (f"{snapshot.distinct:,}", "bold"),
        " distinct keys, ",
        (f"{snapshot.loads:,}", "bold"),
        " loads in all processes",
    )
    if snapshot.loads == snapshot.distinct > 0:
        text.append("   each loaded once", "green")
    return text


def _events(snapshot: Snapshot, most: int, width: int) -> list[Text]:
    lines = []
    for event in snapshot.events[-min(max(most, 1), _EVENTS) :]:
        line = Text.assemble((f"{event.at_s:6.2f} s  ", "dim"), event.text)
        line.truncate(width, overflow="ellipsis")
        lines.append(line)
    return lines


def _table() -> Table:
    return Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)


def _bar(share: float, width: int, colour: str) -> Text:
    eighths = round(min(max(share, 0.0), 1.0) * width * 8)
    if share > 0:
        eighths = max(eighths, 1)
    whole, rest = divmod(eighths, 8)
    bar = "█" * whole + (_EIGHTHS[rest] if rest else "")
    return Text(bar.ljust(width), colour)


def _duration(us: float | None) -> str:
    if us is None:
        return "-"
    return f"{us:.1f} µs" if us < _MS_FROM_US else f"{us / _MS_FROM_US:.1f} ms"


def _colour(slot: int) -> str:
    return _SLOT_COLOURS[slot % len(_SLOT_COLOURS)]


def _cell(owner: str) -> str:
    return _BLANK if owner == NOBODY else _colour(ord(owner) - ord("0"))

"""Terminal output that prints keys, values and names literally."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import click
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table

from meshcache.model import Member, NodeId

_MAX_TABLE_WIDTH: Final = 10_000
"""Wider than any table, so that no name or number is truncated."""

_COLUMN_GAP: Final = 2


def escape(text: str, keep: str = "") -> str:
    """Replace unprintable characters, except those in *keep*, by backslash escapes."""
    return "".join(c if c.isprintable() or c in keep else ascii(c)[1:-1] for c in text)


def print_table(table: Table, rows: Iterable[Iterable[object]]) -> None:
    """Print *table* with *rows*, without interpreting markup or emoji codes."""
    for row in rows:
        table.add_row(*("-" if cell is None else escape(str(cell)) for cell in row))
    Console(width=_MAX_TABLE_WIDTH, markup=False, emoji=False).print(table)


def print_figures(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print rows of a name and its figures.

    Columns that do not fit the terminal follow in further tables, with the names again.
    """
    limit = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    columns = zip(headings, *rows, strict=True)
    widths = [max(cell_len(escape(cell)) for cell in column) for column in columns]
    # Very long names wrap, or each figure would get a table of its own.
    name_width = min(widths[0], limit // 2)
    groups, used = list[list[int]](), limit
    for index in range(1, len(headings)):
        if used + _COLUMN_GAP + widths[index] > limit:
            groups.append([])
            used = name_width
        groups[-1].append(index)
        used += _COLUMN_GAP + widths[index]
    for group in groups:
        if group is not groups[0]:
            click.echo()
        # Rich 13 would add a padding on the left to `max_width`, although it omits it.
        table = Table(box=None, padding=(0, _COLUMN_GAP, 0, 0), pad_edge=False)
        table.add_column(headings[0], max_width=name_width, overflow="fold")
        for index in group:
            table.add_column(headings[index], justify="right")
        print_table(table, ([row[index] for index in (0, *group)] for row in rows))


def print_records(
    records: Sequence[Mapping[str, object]], if_empty: str, *, as_json: bool
) -> None:
    """Print records that have the same fields, as JSON or as a table."""
    if as_json:
        click.echo(json.dumps(records))
    elif records:
        headings = (name.replace("_", " ") for name in records[0])
        table = Table(*headings, box=None, pad_edge=False)
        print_table(table, (record.values() for record in records))
    else:
        click.echo(if_empty, err=True)


def warn_of_silent_hosts(
    members: Sequence[Member], reports: Mapping[NodeId, object]
) -> None:
    """Say so if totals lack the figures of a host."""
    owners = {member.host_id for member in members if member.routable}
    if silent := owners - {m.host_id for m in members if m.node_id in reports}:
        message = f"The totals omit {len(silent)} host(s) that did not answer."
        click.echo(message, err=True)


def describe_member(member: Member | None) -> str | None:
    """Return a member's name, address and host name."""
    return member and escape(f"{member.name} at {member.address} on {member.host}")

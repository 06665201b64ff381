"""The part of `meshcache clear` that is about a database's tables."""

from __future__ import annotations

import click

from meshcache.integrations.orm.outside import (
    describe_unread,
    list_table_names,
    send_table_tags,
)
from meshcache.integrations.orm.tables import Record, TableRecord
from meshcache.nodes import Node
from meshcache.operations.region import open_internal_region
from meshcache.operations.steps import run


def _read_record(node: Node) -> Record | None:
    source = TableRecord(node)
    runtime = source.attach()
    return None if runtime is None else run(runtime, source.look_up(runtime))


def clear_tables(node: Node, tables: tuple[str, ...]) -> None:
    """Invalidate *tables*, also unknown ones, as their record may be out of reach."""
    names, region = list_table_names(tables), open_internal_region(node, waits=True)
    runtime = region.attached()
    run(runtime, send_table_tags(region, runtime, names))
    record, unread = _read_record(node), []
    for name in names:
        if message := describe_unread(record, name):
            unread.append(message)
        else:
            click.echo(f"invalidated the results of the table {name!r}")
    if unread:
        raise click.ClickException("\n".join(unread))


def warn_of_tables(node: Node, tags: tuple[str, ...]) -> None:
    """Say which of *tags* may have been meant as tables."""
    record = _read_record(node)
    for tag in tags:
        if record is not None and tag.lower() in record.by_table:
            click.echo(f"{tag!r} is also a table, which only --table reaches", err=True)

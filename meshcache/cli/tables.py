"""What the commands do for the results under `depends_on`."""

from __future__ import annotations

import click

from meshcache.codec.families import find_family
from meshcache.hashing import strip_variant
from meshcache.integrations.orm.keys import KeyShapes
from meshcache.integrations.orm.outside import (
    describe_unread,
    list_table_names,
    send_table_tags,
)
from meshcache.integrations.orm.tables import Record, TableRecord
from meshcache.memoized.aliases.equality import make_common
from meshcache.memoized.scopes import split_scope
from meshcache.nodes import Node
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.keys.following import invalidate_readers, key_records
from meshcache.operations.region import Region, open_internal_region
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


def invalidate_followers(node: Node, region: Region, key: bytes) -> None:
    """Invalidate the results that have read a full *key*, which has just been written.

    `watch_keys` would create the record of tables in a cluster that has none.
    """
    timeouts = node.stats()["engine"]["timeouts"]
    record, runtime = _read_record(node), region.attached()
    if record is None and node.stats()["engine"]["timeouts"] > timeouts:
        raise click.ClickException(
            "the key was written, but results that have read it may remain, because a "
            "host did not respond; run the command again"
        )
    if record is None or not record.readings:
        return
    if "|" in region.name:
        family = find_family(region.name)
        call, _ = split_scope(strip_variant(key).partition(b"\0")[2])
        tags = family.any_call, family.make_tag(make_common(call))
        run(runtime, invalidate_hashes(region, runtime, tags))
        return
    key_records[region.node_source] = KeyShapes(TableRecord(node))
    try:
        run(runtime, invalidate_readers(region, runtime, {key: None}))
    finally:
        del key_records[region.node_source]

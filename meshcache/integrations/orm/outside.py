"""Invalidate the results of tables that another program has written."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from difflib import get_close_matches
from typing import Any, Final

from meshcache.errors import ConfigError
from meshcache.host.missed import TABLES_MARK
from meshcache.integrations.orm.sql.events import (
    ALL_ACTIONS,
    ANY_WRITE,
    list_write_events,
)
from meshcache.integrations.orm.sql.tokens import normalize_table
from meshcache.integrations.orm.tables import Record, Use, make_tag
from meshcache.operations.commits import Repeat, repeat_after_commit
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.writes import check_disabled
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.sources import CACHE_MARK

MAX_TABLES: Final = 1024

_region: Final = open_internal_region(None, waits=True)


def invalidate_tables(*tables: object) -> None:
    """Invalidate the results under `depends_on` as a commit to *tables* does.

    Call it after another program has committed its change. It needs no ORM.

    Args:
        *tables: names, models of Django or SQLAlchemy, or SQLAlchemy's tables.

    Raises:
        ConfigError: one of them is none of those, or there are over 1,024.
        PeerUnavailable, PeerTimeout: a host was not reached.
    """
    names, runtime = list_table_names(tables), _region.attached()
    run(runtime, send_table_tags(_region, runtime, names))


async def ainvalidate_tables(*tables: object) -> None:
    """Invalidate the results of *tables*; see `invalidate_tables`."""
    names, runtime = list_table_names(tables), _region.attached()
    await arun(runtime, send_table_tags(_region, runtime, names))


def list_table_names(tables: Collection[object]) -> list[str]:
    """Return the names by which the record knows *tables*."""
    if len(tables) > MAX_TABLES:
        raise ConfigError(f"one call can invalidate at most {MAX_TABLES:,} tables")
    names = (name.strip() for table in tables for name in _list_own_names(table))
    return sorted({*map(normalize_table, names)})


def _list_own_names(table: Any) -> Iterable[str]:
    if isinstance(table, str) and table.strip():
        return [table]
    if hasattr(table, "_meta") and not table._meta.abstract:  # noqa: SLF001
        concrete = table._meta.concrete_model  # noqa: SLF001 - Django documents it
        lineage = concrete, *concrete._meta.get_parent_list()  # noqa: SLF001
        return [model._meta.db_table for model in lineage]  # noqa: SLF001
    if hasattr(table, "__mapper__"):
        return [each.name for each in table.__mapper__.tables]
    if hasattr(table, "fullname") and hasattr(table, "columns"):
        return [table.name]
    raise ConfigError(
        f"this {type(table).__name__} names no table; pass each table's name or model "
        "as an argument of its own"
    )


def _list_effects(table: str) -> frozenset[str]:
    """Return the table, and the events by which a write to it can reach others."""
    return list_write_events(table, ALL_ACTIONS) | {table}


def send_table_tags(
    region: Region, runtime: Runtime | None, names: Collection[str]
) -> Steps[None]:
    """Invalidate each tag that a result of these tables can have."""
    if not names:
        return
    if runtime is None:
        check_disabled(region, "invalidate_tables", [TABLES_MARK])
        return
    effects = {effect for name in names for effect in _list_effects(name)}
    tags = {make_tag(effect, use) for effect in effects for use in Use}
    for name in names:
        runtime.dependencies.count_invalidation(name)
    repeat_after_commit(Repeat(region), tags)
    yield from invalidate_hashes(region, runtime, tags)


def describe_unread(record: Record | None, table: str) -> str | None:
    """Return a message that suggests a name, if no load depends on *table*."""
    listed = record.by_table if record else ()
    known = [name for name in listed if not name.startswith(CACHE_MARK)]
    if not (_list_effects(table) - {ANY_WRITE}).isdisjoint(known):
        return None
    close = get_close_matches(table, [name for name in known if "(" not in name], 1)
    advice = f"; did you mean {close[0]!r}?" if close else ""
    return f"no load has read the table {table!r}{advice}"

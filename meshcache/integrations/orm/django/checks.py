"""Confirms what a load has read from the objects that it was given; see `given`.

    it has read         it depends on
    a field             that field, which one query for each model compares
    a query set         the tables of its query, or else that query, which runs again
    permissions         the request's queries for them
    another attribute   the whole row, and the queries that may have computed it

These queries are not counted by `assertNumQueries`.
"""

# ruff: noqa: SLF001 - Django has no public way to these

from __future__ import annotations

from asyncio import get_running_loop
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, MutableSequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, NamedTuple, final

from django.db import connections, router
from django.db.models import Model, QuerySet

from meshcache.integrations.backends.django_threads import call_in_thread
from meshcache.integrations.orm.changes import record_tables
from meshcache.integrations.orm.databases.loads import list_known_sources
from meshcache.integrations.orm.django.connections import get_tracker
from meshcache.integrations.orm.django.trails import PastQuery, leave_no_trail
from meshcache.integrations.orm.given import (
    ReadAttributes,
    Unconfirmed,
    is_equal,
    run_check,
    split_keys,
)
from meshcache.integrations.orm.readers import TableReader
from meshcache.integrations.orm.sql.statements import PLAIN_READ, parse_reads
from meshcache.operations.readers import OLD_ROWS
from meshcache.runtime.loading.chain import ActiveLoad
from meshcache.runtime.loading.held import ANY_TABLE

MAX_REPEATED: Final = 16
"""With more query sets, a load with `rows=True` takes their tables if it can."""


class _Value(NamedTuple):
    key: Any
    name: str
    value: Any


@final
class Check(ReadAttributes):
    """The `ObjectCheck` of one load."""

    def __init__(self) -> None:
        super().__init__()
        self._values = defaultdict[tuple[Any, str | None], list[_Value]](list)
        self._query_sets: list[tuple[Any, PastQuery | None]] = []
        self._queries: dict[int, tuple[PastQuery, bool]] = {}

    def add_value(self, row: Any, name: str, value: Any) -> None:
        """Note the value of a column."""
        group = type(row)._meta.concrete_model, row._state.db
        self._values[group].append(_Value(row.pk, name, value))

    def add_query_set(self, rows: Any, origin: PastQuery | None) -> None:
        """Note which rows an evaluated query set has."""
        self._query_sets.append((rows, origin))

    def add_query(self, query: PastQuery, *, is_dated: bool = True) -> None:
        """Note an earlier query. Unless it *is_dated*, its age says nothing."""
        self._queries[id(query)] = query, is_dated

    @property
    def is_due(self) -> bool:
        """See `ObjectCheck`."""
        return bool(self._values or self._query_sets or self._queries or self.doubt)

    def call_from_task(self, function: Callable[[], None], /) -> Awaitable[None]:
        """See `ObjectCheck`."""
        return call_in_thread(function)

    def run(self) -> None:
        """See `ObjectCheck`."""
        with run_check(self) as (load, reader), leave_no_trail():
            confirm = partial(self._confirm_all, load, reader)
            if _is_on_event_loop():  # There Django refuses a plain function's queries.
                _call_in_new_thread(confirm)
            else:
                confirm()

    def _confirm_all(self, load: ActiveLoad, reader: TableReader) -> None:
        # A comparison can read further attributes.
        while self.is_due and not (self.doubt or load.private):
            if self._values:
                (model, alias), values = self._values.popitem()
                _compare_values(load, model, alias, values)
            elif self._query_sets:
                self._confirm_query_sets(load, reader)
            else:
                self._follow_queries(load)

    def _confirm_query_sets(self, load: ActiveLoad, reader: TableReader) -> None:
        query_sets, self._query_sets = self._query_sets, []
        prefers_rows = reader.by_rows and len(query_sets) <= MAX_REPEATED
        for rows, origin in query_sets:
            _add_source(load, rows.model)
            if origin and not prefers_rows and _is_current(origin, load, reader):
                self.add_query(origin)
            else:
                _repeat_query(rows)

    def _follow_queries(self, load: ActiveLoad) -> None:
        queries, self._queries = self._queries, {}
        recorded: set[tuple[str, str]] = set()
        for query, is_dated in queries.values():
            if (query.alias, query.sql) not in recorded:
                recorded.add((query.alias, query.sql))
                with _use_connection(query.alias) as connection:
                    get_tracker(connection).begin_statement(query.sql, PLAIN_READ)
            if not is_dated:
                continue
            tables = _list_sources(query)
            if _may_be_uncommitted(query, tables):
                load.keep_private(OLD_ROWS)
            elif (write := record_tables(tables, query.snapshot)) is not None:
                write()
        if load.given is not None:
            load.given.add_source("the queries behind attributes that it was given")


def _is_on_event_loop() -> bool:
    with suppress(RuntimeError):
        return bool(get_running_loop())
    return False


def _call_in_new_thread(function: Callable[[], None]) -> None:
    """Wait for *function*, which gets connections of its own."""

    def call_and_close() -> None:
        try:
            function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, call_and_close).result()


def _add_source(load: ActiveLoad, model: Any) -> None:
    if load.given is not None:
        load.given.add_source(f"the rows of {model.__name__} that it was given")


@contextmanager
def _use_connection(alias: str) -> Iterator[Any]:
    """Query without a trace that the application could notice."""
    connection = connections[alias]
    tracker = get_tracker(connection)
    connection.ensure_connection()
    if tracker.would_begin_snapshot():
        raise Unconfirmed("an object from before its transaction's first statement")

    def protect(execute: Callable[..., Any], *args: Any) -> Any:
        # A table may be missing, as after a change of tenant.
        with tracker.state.driver.protect_write(""):
            return execute(*args)

    log, wrappers = connection.queries_log, connection.execute_wrappers
    connection.queries_log, connection.execute_wrappers = deque(maxlen=1), [protect]
    try:
        yield connection
    finally:
        connection.queries_log, connection.execute_wrappers = log, wrappers


def _compare_values(
    load: ActiveLoad, model: Any, alias: str | None, values: list[_Value]
) -> None:
    _add_source(load, model)
    if any(each.key is None for each in values):
        raise Unconfirmed(f"a row of {model.__name__} that is not saved")
    alias = alias or router.db_for_read(model)
    names = sorted({each.name for each in values})
    read_key = model._meta.pk.to_python
    query = QuerySet(model, using=alias).order_by().values_list("pk", *names)
    stored = {}
    with _use_connection(alias) as connection:
        for keys in split_keys([*{each.key: 0 for each in values}]):
            for key, *found in query.filter(pk__in=keys):
                stored[key] = dict(zip(names, found, strict=True))
        for key, name, value in values:
            if (row := stored.get(key) or stored.get(read_key(key))) is None:
                raise Unconfirmed(f"a row of {model.__name__} that the database lacks")
            field = next(x for x in model._meta.concrete_fields if x.attname == name)
            if not _is_same(field, connection, row[name], value):
                raise Unconfirmed(
                    f"a value of {model.__name__}.{name} that differs from the "
                    "database's"
                )


def _is_same(field: Any, connection: Any, stored: Any, given: Any) -> bool:
    """Compare two values of a field, whose class may have no usable `==`."""

    def prepare_all(value: Any) -> Any:
        # Wagtail's stream adds the defaults only to those blocks that have been read.
        if isinstance(value, MutableSequence):
            deque(value, maxlen=0)
        return field.get_prep_value(value)

    for convert in (
        lambda value: value,
        field.get_prep_value,
        field.to_python,
        partial(field.get_db_prep_value, connection=connection),
        prepare_all,
    ):
        with suppress(TypeError, ValueError):  # As for an array.
            if is_equal(convert(stored), convert(given)):
                return True
    return False


def _list_sources(query: PastQuery) -> set[str]:
    reads = parse_reads(query.sql, connections[query.alias].vendor)
    return list_known_sources(reads.tables)


def _may_be_uncommitted(query: PastQuery, tables: set[str]) -> bool:
    """Return whether its own transaction, or the caller's, has written *tables*."""
    transaction = get_tracker(connections[query.alias]).transaction
    written = {
        *query.written,
        *(transaction.queue.tables if transaction.has_queue else ()),
    }
    return ANY_TABLE in written or not written.isdisjoint(tables)


def _is_current(query: PastQuery, load: ActiveLoad, reader: TableReader) -> bool:
    tables = _list_sources(query)
    if _may_be_uncommitted(query, tables):
        return False
    return reader.is_current(load, tables, query.snapshot)


def _repeat_query(rows: Any) -> None:
    """Run the query of an evaluated query set again, and compare which rows it has."""
    held = vars(rows)["_result_cache"]
    if not isinstance(rows, QuerySet):  # Raw SQL may write.
        raise Unconfirmed(f"a raw query set of {rows.model.__name__} that may be old")
    if rows.query.is_empty():
        return
    again = rows.all()
    again._prefetch_related_lookups = ()
    again.query.select_for_update = False
    with _use_connection(again.db):
        first, second = [*map(_identify, held)], [*map(_identify, again)]
    if not rows.ordered:
        first.sort(key=repr)
        second.sort(key=repr)
    if first != second:
        raise Unconfirmed(
            f"a query set of {rows.model.__name__} that differs from the database's"
        )


def _identify(item: Any) -> Any:
    return item.pk if isinstance(item, Model) else item

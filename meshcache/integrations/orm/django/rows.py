"""Finds the rows that Django's saves, updates and deletes change, for `arguments`.

The hooks wrap the ORM's methods. Signals would not do: applications mute them, and a
receiver of `pre_delete` changes the statements that Django runs.

A row is read with the lock that its write is about to take. Otherwise another writer
could change it in between, and nobody would invalidate the calls for that state.
"""

# ruff: noqa: SLF001 - `_meta` and `_base_manager` are documented Django APIs

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, Final, final

from django.db import connections, router
from django.db.models import AutoField, BigAutoField, Manager, Model, QuerySet
from django.db.models.deletion import Collector
from django.db.transaction import atomic

from meshcache.integrations.orm.changes import Calls
from meshcache.integrations.orm.dependencies import Dependency
from meshcache.integrations.orm.django.connections import (
    RowReport,
    Tracker,
    get_tracker,
)
from meshcache.integrations.orm.django.schema import (
    dependencies,
    find_narrowed,
    get_schema,
    get_table,
    iter_concrete,
    list_lineage,
    list_tables,
)
from meshcache.integrations.orm.guards import has_rolled_back
from meshcache.integrations.orm.hooks import Hook, Method
from meshcache.integrations.orm.sql.statements import WrittenTables
from meshcache.interrupts import is_interrupt
from meshcache.runtime.loading.ignored import are_writes_ignored

_BOUNDARIES: Final = "BEGIN", "COMMIT", "ROLLBACK"
_INTEGER_KEYS: Final = AutoField, BigAutoField
_MAX_ROWS: Final = 100
"""The most rows of one update or delete that are read."""


def _find_calls(
    dependency: Dependency,
    model: Any,
    using: str,
    list_keys: Callable[[str], list[Any]],
    locks: ExitStack | None,
) -> Calls:
    """Return the calls for some rows of *model*, as the database has them.

    An instance may be outdated or partly saved, and may hold `F()` expressions.
    *list_keys* takes the name of a primary key in the model's lineage. Before the
    write, *locks* can take a transaction that lasts until after it.
    """
    lineage = list_lineage(model)
    keys = {
        each: shared._meta.pk.attname
        for listed in dependency.models
        for each in (iter_concrete(listed) if listed._meta.abstract else [listed])
        for shared in list_lineage(each)
        if shared in lineage
    }

    def read_rows() -> Iterator[Any]:
        for each, name in keys.items():
            unread = []
            for value in list_keys(name):
                if (row := _imitate_row(dependency, each, using, value)) is not None:
                    yield row
                elif value is not None:
                    unread.append(value)
            if unread:
                yield from _read_rows(each, using, name, unread, locks)

    if not keys:  # Another model of the same table, as in a migration.
        return None
    transaction = get_tracker(connections[using]).transaction
    count = len(list_keys("pk"))
    return transaction.find_calls(dependency, count, read_rows, _protect(model, using))


def _protect(model: Any, using: str) -> AbstractContextManager[None]:
    """Return a block whose queries cannot fail the write of a row of *model*."""
    connection = connections[using]

    def run_query(execute: Method, *args: Any) -> Any:
        driver = get_tracker(connection).state.driver
        with driver.protect_write(connection.ops.quote_name(model._meta.db_table)):
            return execute(*args)

    block: AbstractContextManager[None] = connection.execute_wrapper(run_query)
    return block


def _read_rows(
    model: Any, using: str, name: str, keys: list[Any], locks: ExitStack | None
) -> Any:
    manager = model._base_manager
    condition = {f"{name}__in": keys} if keys[1:] else {name: keys[0]}
    rows = _lock_rows(manager.using(using).filter(**condition), locks)
    if len(rows) < len(keys) and type(manager) is not Manager:  # It may hide a row.
        rows = _lock_rows(QuerySet(model, using=using).filter(**condition), locks)
    return rows


def _lock_rows(rows: Any, locks: ExitStack | None) -> Any:
    if locks is None:
        return rows
    connection = connections[rows.db]
    if connection.get_autocommit():
        if get_tracker(connection).has_begun:  # Django would refuse the lock.
            return rows
        locks.enter_context(_open_transaction(connection))
    if connection.vendor not in {"postgresql", "mysql"}:
        return rows
    keeps_key = connection.vendor == "postgresql"
    return rows.select_related(None).order_by().select_for_update(no_key=keeps_key)


@contextmanager
def _open_transaction(connection: Any) -> Iterator[None]:
    """Run the block in a transaction that `assertNumQueries` does not count."""
    log = connection.queries_log
    begin_at = end_at = len(log)
    try:
        with atomic(connection.alias, savepoint=False):
            try:
                yield
            finally:
                end_at = len(log)
    finally:
        for at in end_at, begin_at:
            if at < len(log) and log[at]["sql"].startswith(_BOUNDARIES):
                del log[at]


def _find_own_calls(
    dependency: Dependency, instance: Any, using: str, locks: ExitStack | None = None
) -> Calls:
    def list_keys(name: str) -> list[Any]:
        # A child's copy of its parent's key is filled in during the save.
        value = getattr(instance, name)
        return [instance.pk if value is None else value]

    return _find_calls(dependency, type(instance), using, list_keys, locks)


class _FieldNeeded(BaseException):
    """Passes any `except Exception` in the application's `arguments`."""


def _refuse_query(*_: Any, **__: Any) -> None:
    raise _FieldNeeded


def _imitate_row(dependency: Dependency, model: Any, using: str, key: Any) -> Any:
    """Return a row with only its *key*, if `arguments` needs no more; or else None.

    The database has an integer key exactly as it is given, so that saves a query.
    """
    field = model._meta.pk
    is_exact = type(key) is int and type(field) in _INTEGER_KEYS
    if not (is_exact and type(model._base_manager) is Manager):
        return None
    with suppress(_FieldNeeded, Exception):
        row = model.from_db(using, [field.attname], [key])
        row.refresh_from_db = _refuse_query
        calls = dependency.list_calls(row)
        if {type(value) for call in calls for value in call} <= {int, str}:
            return row
    return None


@contextmanager
def _reporting(tracker: Tracker, report: RowReport, locks: ExitStack) -> Iterator[None]:
    outer = tracker.report
    with tracker.transaction, locks:
        try:
            tracker.report = report
            yield
        finally:
            tracker.report = outer
            # Inside a delete, a receiver's save is in the transaction of that delete.
            tracker.apply_if_committed()


# --- saves and updates ---------------------------------------------------------------


@final
class _KnownRows:
    """A save or an update of rows with known keys. It changes each table once."""

    def __init__(self, tables: Collection[str]) -> None:
        self._tables = {*tables}

    def covers(self, write: WrittenTables, count: int | None) -> bool:
        """See `RowReport`. A second statement is the application's, as in a field."""
        if write.verb not in {"insert", "update"} or not write.tables <= self._tables:
            return False
        if count != 0:
            self._tables -= write.tables
        return True


def _wrap_save(save_table: Method) -> Method:
    def report_save(instance: Any, *args: Any, **kwargs: Any) -> Any:
        narrowed = dependencies and find_narrowed(type(instance))
        if not narrowed or are_writes_ignored():
            return save_table(instance, *args, **kwargs)
        names = "raw", "cls", "force_insert", "force_update", "using"
        given = dict(zip(names, args, strict=False)) | kwargs
        model, using = given.get("cls"), given.get("using")
        if model is None or using is None:
            return save_table(instance, *args, **kwargs)
        find = partial(_find_own_calls, instance=instance, using=using)
        tracker = get_tracker(connections[using])
        is_last = model is instance._meta.concrete_model  # Its parents come first.
        locks = ExitStack()
        with _reporting(tracker, _KnownRows([get_table(model)]), locks):
            is_new = given.get("force_insert") and not model._meta.parents
            old = {each: [] if is_new else find(each, locks=locks) for each in narrowed}
            for dependency, calls in old.items():
                tracker.transaction.add(dependency, calls)
            is_updated = save_table(instance, *args, **kwargs)
            for dependency in narrowed if is_last else ():
                is_missed = is_updated and not old[dependency]
                calls = None if is_missed else find(dependency)
                tracker.transaction.add(dependency, calls or None)
        return is_updated

    return report_save


def _wrap_update(update: Method) -> Method:
    def report_update(rows: Any, /, **values: Any) -> Any:
        narrowed = dependencies and find_narrowed(rows.model)
        is_followed = narrowed and not are_writes_ignored()
        if not is_followed or (keys := _find_keys(rows, values)) is None:
            return update(rows, **values)
        using = rows._db or router.db_for_write(rows.model, **rows._hints)
        tracker = get_tracker(connections[using])

        def record_rows(locks: ExitStack | None) -> None:
            for each in narrowed:
                calls = _find_calls(each, rows.model, using, lambda _: keys, locks)
                tracker.transaction.add(each, calls)

        locks = ExitStack()
        with _reporting(tracker, _KnownRows(list_tables(rows.model)), locks):
            record_rows(locks)
            if count := update(rows, **values):
                record_rows(None)
        return count

    return report_update


def _find_keys(rows: Any, values: Collection[str]) -> list[Any] | None:
    """Return the primary keys to which an update is limited, if it keeps them."""
    lineage, where = list_lineage(rows.model), rows.query.where
    fields = [each._meta.pk for each in lineage]
    names = {name for field in fields for name in (field.name, field.attname)}
    has_one_key = all(
        [*each._meta.parents.values()] in ([], [each._meta.pk]) for each in lineage
    )
    is_conjunction = where.connector == "AND" and not where.negated
    if not (has_one_key and is_conjunction and names.isdisjoint(values)):
        return None
    alias = rows.model._meta.db_table
    for lookup in where.children:
        column, kind = getattr(lookup, "lhs", None), getattr(lookup, "lookup_name", "")
        is_key = getattr(column, "target", None) in fields and lookup.lhs.alias == alias
        if is_key and kind in {"exact", "in"} and lookup.rhs_is_direct_value():
            keys = [lookup.rhs] if kind == "exact" else lookup.rhs
            if isinstance(keys, list | tuple | set) and len(keys) <= _MAX_ROWS:
                is_plain = not any(hasattr(key, "resolve_expression") for key in keys)
                return [*keys] if is_plain else None
    return None


# --- deletes -------------------------------------------------------------------------


@final
class _Deletion:
    """One delete of the ORM, with its cascades and the deletes of its receivers.

    Its rows are read first, and its statements then run unchanged. They may remove
    other rows than were read, for example after another transaction's commit. So they
    are counted, and a difference invalidates all results. A count of 0 says nothing
    about rows that were not read, since a trigger may have marked them as deleted.
    """

    def __init__(self, tracker: Tracker, using: str) -> None:
        self._tracker, self._using = tracker, using
        self._models: dict[str, Any] = {}
        self._filtered: set[str] = set()
        self._unread: Counter[str] = Counter()  # Reads that failed or were too large.
        self._keys: dict[str, set[Any]] = {}  # Of the rows whose calls are recorded.
        self._counts: Counter[str] = Counter()  # Of the rows that have been removed.

    def record_parts(self, parts: list[tuple[Any, Any]], locks: ExitStack) -> None:
        """Record the calls for the rows of each model."""
        for model, rows in parts:
            try:
                self._record_rows(model, rows, locks)
            except Exception as error:  # The count will tell.
                if is_interrupt(error) or has_rolled_back(error):
                    raise

    def _record_rows(self, model: Any, rows: Any, locks: ExitStack) -> None:
        """Record the calls for some instances, or for the rows of a query set."""
        table = get_table(model)
        self._models[table] = model
        keys = self._keys.setdefault(table, set())
        self._unread[table] += 1
        if isinstance(rows, QuerySet):
            self._filtered.add(table)
            found = QuerySet(model, using=self._using).filter(pk__in=rows.values("pk"))
            with _protect(model, self._using):
                rows = list(found.order_by()[: _MAX_ROWS + 1])
        rows = [row for row in rows if row.pk not in keys]
        if len(keys) + len(rows) > _MAX_ROWS:
            return
        for row in rows:
            for dependency in find_narrowed(model):
                calls = _find_own_calls(dependency, row, self._using, locks)
                self._tracker.transaction.add(dependency, calls)
            keys.add(row.pk)
        self._unread[table] -= 1

    def covers(self, write: WrittenTables, count: int | None) -> bool:
        """See `RowReport`."""
        if write.verb != "delete" or count is None:
            return count == 0
        (table,) = write.tables
        if table not in self._keys or self._unread[table]:
            return False
        if count:
            self._counts[table] += count
        return self._counts[table] <= len(self._keys[table])

    def check_counts(self) -> None:
        """Invalidate all results for a table that has lost a row that was not read."""
        for table, count in self._counts.items():
            keys, is_exact = self._keys[table], False
            if count == len(keys) and table not in self._filtered:
                continue
            if count <= len(keys):
                with suppress(Exception), _protect(self._models[table], self._using):
                    rows = QuerySet(self._models[table], using=self._using)
                    left = rows.filter(pk__in=list(keys)).count()
                    is_exact = count == len(keys) - left
            for dependency in () if is_exact else get_schema().listed.get(table, ()):
                self._tracker.transaction.add(dependency)


def _wrap_delete(delete: Method) -> Method:
    def report_delete(collector: Any) -> Any:
        if not dependencies or are_writes_ignored():
            return delete(collector)
        queries = ((query.model, query) for query in collector.fast_deletes)
        parts = [*collector.data.items(), *queries]
        tracker = get_tracker(connections[collector.using])
        outer = tracker.report  # A receiver may delete too.
        is_inner = isinstance(outer, _Deletion)
        deletion: Any = outer if is_inner else _Deletion(tracker, collector.using)
        locks = ExitStack()
        parts = [(model, rows) for model, rows in parts if find_narrowed(model)]
        objects = [*chain(*collector.data.values())] if parts else []
        keys = _list_keys(objects)
        with _reporting(tracker, deletion, locks):
            deletion.record_parts(parts, locks)
            is_undone = False
            try:
                result = delete(collector)
            except BaseException:
                is_undone = not tracker.transaction.has_queue
                raise
            finally:
                if not is_inner and not is_undone:
                    deletion.check_counts()
            # Django clears the keys after its own commit, whose callbacks may use them.
            cleared = _list_keys(objects)
            _set_keys(keys)
        _set_keys(cleared)
        return result

    return report_delete


def _list_keys(objects: list[Any]) -> list[tuple[Any, Any]]:
    return [(row, getattr(row, row._meta.pk.attname)) for row in objects]


def _set_keys(keys: list[tuple[Any, Any]]) -> None:
    for row, key in keys:
        setattr(row, row._meta.pk.attname, key)


HOOKS: Final = (
    Hook(Model, "_save_table", _wrap_save),
    Hook(QuerySet, "update", _wrap_update),
    Hook(Collector, "delete", _wrap_delete),
)

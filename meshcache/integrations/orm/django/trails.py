"""Remembers the queries of a request, for what a load reads of their results.

A row's fields can be compared with the database, but a permission or an annotation
cannot. So each request or job keeps a *trail* of its queries, and knows which of them
has fetched each row and query set.
"""

# ruff: noqa: SLF001 - `_meta` is a documented Django API

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, wraps
from typing import Any, Final, NamedTuple, final
from weakref import WeakSet

from django.apps import apps
from django.core.signals import request_finished, request_started
from django.db.backends.utils import CursorWrapper
from django.db.models import Model
from django.db.models.signals import class_prepared
from django.utils import functional

from meshcache.integrations.orm.changes import list_preparations
from meshcache.integrations.orm.django.connections import get_tracker
from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.integrations.orm.readers import (
    Snapshot,
    has_unprepared_records,
    take_snapshot,
)
from meshcache.lifecycle.default import find_running

MAX_QUERIES: Final = 1000
MAX_OBJECTS: Final = 100_000
PROPERTIES: Final = cached_property, functional.cached_property

_WRITES: Final = "INSERT", "UPDATE", "DELETE", "SAVEPOINT", "RELEASE"


class PastQuery(NamedTuple):
    """One statement of a trail.

    Attributes:
        number: how many came before it.
        snapshot: its rows are not older than this.
        written: the tables that its transaction has written, even later.
        is_in_property: whether it has run for a `cached_property` of a model.
    """

    number: int
    sql: str
    alias: str
    snapshot: Snapshot
    written: Collection[str]
    is_in_property: bool


@final
class Trail:
    """The recent queries of one context.

    Attributes:
        origins: the last query when each row or query set was filled, by its id.
    """

    __slots__ = ("last", "origins", "properties", "queries")

    def __init__(self) -> None:
        self.queries: deque[PastQuery] = deque(maxlen=MAX_QUERIES)
        self.last: PastQuery | None = None
        self.origins: dict[int, PastQuery | None] = {}
        self.properties = 0

    def add(self, sql: str, connection: Any) -> None:
        """Note a statement that is about to run."""
        if has_unprepared_records() and find_running() is not None:
            for write in list_preparations():
                write()
        snapshot = None
        written: Collection[str] = ()
        if not connection.autocommit:
            transaction = get_tracker(connection).transaction
            snapshot = transaction.snapshot
            written = transaction.queue.tables if transaction.has_queue else ()
        if len(self.origins) > MAX_OBJECTS:
            self.origins = {}
        self.last = PastQuery(
            0 if self.last is None else self.last.number + 1,
            sql,
            connection.alias,
            snapshot or take_snapshot(),
            written,
            self.properties > 0,
        )
        self.queries.append(self.last)

    def find_origin(self, instance: object, model: Any) -> PastQuery | None:
        """Return the query that has fetched a row or a query set of *model*."""
        last = self.origins.get(id(instance))
        if last is None or model._meta.db_table in last.sql:
            return last
        # A row's own code may have run further queries before it was complete.
        earlier = (x for x in [*self.queries][::-1] if x.number < last.number)
        return next((x for x in earlier if model._meta.db_table in x.sql), None)


_trail: Final = ContextVar[Trail | None]("meshcache_trail", default=None)
get_trail: Final = _trail.get


@contextmanager
def leave_no_trail() -> Iterator[None]:
    """Keep the block's queries off the caller's trail."""
    token = _trail.set(Trail())
    try:
        yield
    finally:
        _trail.reset(token)


def _open_trail() -> Trail:
    if (trail := _trail.get()) is None:
        _trail.set(trail := Trail())
    return trail


def _forget_trail(**_: object) -> None:
    _trail.set(None)


def _wrap_execute(execute: Method) -> Method:
    def leave_trail(
        cursor: Any, sql: Any, params: Any, many: Any, executor: Any
    ) -> Any:
        if type(sql) is str and not sql.startswith(_WRITES):
            _open_trail().add(sql, cursor.db)
        return execute(cursor, sql, params, many, executor)

    return leave_trail


def _wrap_from_db(from_db: Method) -> Any:
    @wraps(from_db)
    def note_origin(*args: Any, **kwargs: Any) -> Any:
        row = from_db(*args, **kwargs)
        if (trail := get_trail()) is not None:
            trail.origins[id(row)] = trail.last
        return row

    return classmethod(note_origin)


def _wrap_property(compute: Method) -> Method:
    @wraps(compute)
    def mark_queries(row: Any) -> Any:
        trail = _open_trail()
        trail.properties += 1
        try:
            return compute(row)
        finally:
            trail.properties -= 1

    return mark_queries


_wrapped: Final = WeakSet[type]([object])
"""Weak, since migrations make thousands of models."""


def _watch_properties(sender: type, **_: object) -> None:
    for owner in [each for each in sender.__mro__ if each not in _wrapped]:
        _wrapped.add(owner)
        for member in vars(owner).values():
            if issubclass(type(member), PROPERTIES):
                member.func = _wrap_property(member.func)


def call_for_models(receiver: Callable[..., None]) -> None:
    """Call a receiver of `class_prepared`, also for the models that exist already."""
    class_prepared.connect(receiver)
    for app in [*apps.all_models.values()]:
        for model in [*app.values()]:
            receiver(model)


def keep_trails() -> None:
    """Install the hooks."""
    install_hooks([Hook(CursorWrapper, "_execute_with_wrappers", _wrap_execute)])
    Model.from_db = _wrap_from_db(Model.from_db.__func__)
    request_started.connect(_forget_trail)
    request_finished.connect(_forget_trail)
    call_for_models(_watch_properties)

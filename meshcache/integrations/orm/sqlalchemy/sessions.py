"""Follows SQLAlchemy's sessions, whose objects a load can get in place of the rows.

Such an object may be older than the load, or may have changes that are not flushed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextvars import ContextVar
from operator import attrgetter
from threading import get_ident
from typing import Any, Final, final
from weakref import WeakSet, ref

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.session import SessionTransactionState, _sessions

from meshcache.codec.envelope import EVERY_TABLE
from meshcache.forks import call_after_fork
from meshcache.integrations.orm.changes import (
    Transaction,
    list_preparations,
    list_table_tags,
)
from meshcache.integrations.orm.hooks import Hook, Method, call_after
from meshcache.integrations.orm.readers import (
    UNKNOWN_SNAPSHOT,
    find_reading_load,
    has_unprepared_records,
    take_snapshot,
)
from meshcache.integrations.orm.sqlalchemy.connections import (
    STATE,
    finish,
    open_transaction,
    record_load,
    run_write,
)
from meshcache.integrations.orm.sqlalchemy.held import HeldObjects
from meshcache.integrations.orm.sqlalchemy.rows import listen_to_rows
from meshcache.integrations.orm.sqlalchemy.schema import (
    dependencies,
    get_schema,
    list_related_tables,
    list_tables,
)
from meshcache.integrations.orm.tables import records
from meshcache.operations.commits import Repeat, Repeats, iter_writers, track_writer
from meshcache.runtime.loading.chain import (
    ActiveLoad,
    add_detour,
    await_commit,
    detours,
    discard_detour,
    get_load,
    iter_loads,
)
from meshcache.runtime.loading.held import ANY_TABLE, Commit

_COMMITTED: Final = SessionTransactionState.COMMITTED
MAX_CHANGED: Final = 100
"""A session with more unflushed objects counts as having changed every relationship."""
_get_manager: Final = attrgetter("manager")


@final
class _Caller:
    """One thread in one context. It is freed when that context has ended."""

    def __init__(self) -> None:
        self.thread = get_ident()


used_engines: Final[WeakSet[Engine]] = WeakSet()
"""Those of this process. The pool of any other may have the parent's connections."""
inherited: Final[WeakSet[SessionTransaction]] = WeakSet()
"""The transactions that the parent had open when it forked this process."""
_caller: Final[ContextVar[_Caller | None]] = ContextVar(
    "meshcache_caller", default=None
)


@final
class SessionState:
    """A session's objects and its uncommitted changes. See `Writer`.

    Attributes:
        snapshot: none of its objects was loaded before this.
        added: the mappers of its new objects, and perhaps of earlier ones.
        caller: who has used it last.
        engines: the last two that it has used.
        is_async: whether it belongs to a task, and so to that task's context.
    """

    def __init__(self, session: Session) -> None:
        self._session = ref(session)
        self._transactions: tuple[ref[Transaction], ...] = ()
        self._repeats: Repeats | None = None  # For the connections that it takes later.
        self._own: Transaction | None = None  # For loads beside unflushed changes.
        self._seen: Commit | None = None  # For loads that can get those changes.
        self._held: dict[int, HeldObjects] = {}  # By the serial of a running load.
        self.snapshot = UNKNOWN_SNAPSHOT
        self.added: set[Any] = set()
        self.caller: ref[_Caller] | None = None
        self.engines: tuple[Engine, ...] = ()
        self.is_async = False

    def _iter_transactions(self) -> Iterator[Transaction]:
        for reference in self._transactions:
            if (transaction := reference()) is not None:
                yield transaction

    def uses(self, transaction: Transaction) -> bool:
        """Return whether *transaction* is that of one of its connections."""
        return ref(transaction) in self._transactions

    def add_connection(self, connection: Connection) -> None:
        """Note a connection that its transaction uses."""
        transaction = open_transaction(connection)
        if not self.uses(transaction):
            self._transactions += (ref(transaction),)
            self.is_async = connection.dialect.is_async
            if connection.engine not in self.engines:
                self.engines = (*self.engines[-1:], connection.engine)
                used_engines.add(connection.engine)
            for repeat, items in [*self._repeats.items()] if self._repeats else ():
                transaction.defer(repeat, items)

    def begin(self, session: Session) -> None:
        """Note the start of its outermost transaction."""
        self._transactions, self._repeats = (), None
        if records and not self._keeps_objects(session):
            self.snapshot = take_snapshot()

    def prepare_snapshot(self, session: Session) -> None:
        """Let loads be stored from the objects that it is about to get."""
        if not self._keeps_objects(session):
            for write in list_preparations():
                run_write(write)
            self.snapshot = take_snapshot()

    @staticmethod
    def _keeps_objects(session: Session) -> bool:
        if not session.identity_map:
            return False
        states = session.identity_map.all_states()
        return not session.expire_on_commit or not all(each.expired for each in states)

    def end(self, *, committed: bool) -> None:
        """Note the end of its outermost transaction."""
        own, seen, self._own, self._seen = self._own, self._seen, None, None
        if detours:
            discard_detour(ref(self))
        if own is None and seen is None:
            return
        # A session that is bound to a connection may leave the commit to that.
        is_final = committed and not any(
            t.has_writes for t in self._iter_transactions()
        )
        if seen is not None:
            seen.end(committed=is_final)
        if own is not None:
            finish(own, lambda: None, commits=is_final)

    # --- changes that are not flushed --------------------------------------------

    def _has_unflushed(self) -> bool:
        session = self._session()
        return session is not None and bool(
            session.identity_map.check_modified() or session._new or session._deleted  # noqa: SLF001
        )

    def _list_unflushed_tables(self) -> set[str]:
        """Return the tables that its next flush may write."""
        session = self._session()
        if session is None or not self._has_unflushed():
            return set()
        if session._deleted:  # noqa: SLF001 - its cascades are not known yet
            return {ANY_TABLE}
        new, modified = session._new, session.identity_map._modified  # noqa: SLF001
        if len(new) + len(modified) > MAX_CHANGED:  # Each query of a load asks.
            return self._estimate_unflushed_tables(session)
        tables: set[str] = set()
        for state in (*new, *modified):
            changed = state.committed_state
            tables |= _list_changed_tables(state.mapper, changed, state.has_identity)
        return tables

    def _estimate_unflushed_tables(self, session: Session) -> set[str]:
        """Assume that every relationship of its changed objects has changed."""
        modified = {*map(_get_manager, session.identity_map._modified)}  # noqa: SLF001
        tables: set[str] = set()
        for mapper in {*self.added, *(each.mapper for each in modified)}:
            is_stored = mapper.class_manager in modified
            names = mapper.relationships.keys()
            tables |= _list_changed_tables(mapper, names, is_stored)
        return tables

    # --- what a load reads -------------------------------------------------------

    def record_read(self, tables: Collection[str]) -> None:
        """Note that the running load may get its objects from these tables."""
        load = get_load()
        if load is None or (session := self._session()) is None:
            return
        held = self._held.get(load.serial) or self._find_held(session, load)
        if reached := held.follow(tables):
            record_load(reached, None)
            self._judge(held.record_query(reached))
            for transaction in self._iter_transactions():
                transaction.record_read(reached)
        # A flush counts by its statements.
        is_flushing = getattr(session, "_flushing", False)
        changed = () if is_flushing else self._list_unflushed_tables()
        if ANY_TABLE in changed or not {*tables, *reached}.isdisjoint(changed):
            # They may change again, or be discarded, without any statement.
            self._seen = self._seen or Commit(may_hold=False)
            await_commit(self._seen)

    def record_lookup(self, tables: Collection[str]) -> None:
        """Do `record_read` for a read that may need no query."""
        # By rows, the query that has loaded the object counts, or else `record_read`.
        if (found := find_reading_load()) is None or not found[1].by_rows:
            record_load(tables, None)
        self.record_read(tables)
        for transaction in self._iter_transactions():
            transaction.record_read(tables)

    def record_use(self, load: ActiveLoad, state: Any) -> bool:
        """Note that *load* gets one of its objects, or reads an attribute of it.

        Returns:
            Whether a query of the load has reached that object, which was then judged.
        """
        held = self._held.get(load.serial)
        session = None if held or not find_reading_load() else self._session()
        if session is not None:
            held = self._find_held(session, load)
        if held is not None and (tables := held.record_use(state)):
            self._judge(tables)
        return held is not None and held.has_reached(state)

    def _judge(self, tables: Collection[str]) -> None:
        """Keep the running load private if objects of these tables may be old."""
        record_load(tables, self.snapshot, always_checks=self.has_changes())

    def _find_held(self, session: Session, load: ActiveLoad) -> HeldObjects:
        """Return the objects from before the load for which a query counts."""
        found = find_reading_load()
        serial = (load if found is None else found[0]).serial
        running = (each.serial for each in iter_loads())
        known = {each: self._held[each] for each in running if each in self._held}
        if serial not in known:
            known[serial] = HeldObjects(session, is_watched=bool(found and watching))
        self._held = known | {load.serial: known[serial]}
        return known[serial]

    def record_changes(self) -> None:
        """Have the running loads wait for its commit, if it has changes."""
        for transaction in self._iter_transactions():
            if transaction.has_writes:
                transaction.join_commit()
        if self._has_unflushed():
            self._own = self._own or Transaction()
            self._own.join_commit()

    # --- as a writer -------------------------------------------------------------

    def has_changes(self) -> bool:
        """See `Writer`."""
        return self._has_unflushed() or any(
            each.has_changes() for each in self._iter_transactions()
        )

    def may_block_others(self) -> bool:
        """See `Writer`."""
        return any(each.may_block_others() for each in self._iter_transactions())

    def may_block_readers(self) -> bool:
        """See `Writer`."""
        return any(each.may_block_readers() for each in self._iter_transactions())

    def divert_hits(self) -> None:
        """See `Writer`."""
        if self._has_unflushed():
            add_detour(ref(self, discard_detour))

    def outdates(self, tags: set[int] | None) -> bool:
        """See `Writer`."""
        if any(each.outdates(tags) for each in self._iter_transactions()):
            return True
        if not dependencies or not self._has_unflushed():
            return False
        return tags is None or not tags.isdisjoint(self._list_outdated_tags())

    def _list_outdated_tags(self) -> Iterator[int]:
        tables, schema = self._list_unflushed_tables(), get_schema()
        if ANY_TABLE in tables:
            yield EVERY_TABLE
            tables = {*schema.listed}
        for table in tables:
            yield from list_table_tags(table)
            yield from (each.function.whole for each in schema.listed.get(table, ()))

    def defer(self, repeat: Repeat, items: Collection[Any] | None) -> None:
        """See `Writer`."""
        if (session := self._session()) is not None and session.in_transaction():
            self._repeats = self._repeats or Repeats()
            self._repeats.add(repeat, items)
            for transaction in self._iter_transactions():
                transaction.defer(repeat, items)


def _list_changed_tables(
    mapper: Any,
    changed: Collection[str],
    is_stored: bool,  # noqa: FBT001 - a state's attribute
) -> set[str]:
    """Return what the flush of an object with these *changed* attributes writes."""
    tables = list_tables(mapper)
    for relationship in mapper.relationships:
        if relationship.key in changed:
            if relationship.cascade.delete_orphan and is_stored:
                return {ANY_TABLE}
            if relationship.direction.name != "MANYTOONE":
                tables |= list_related_tables(relationship)
    return tables


def _track_session(session: Session) -> SessionState:
    state: SessionState | None = session.__dict__.get(STATE)
    if state is None:
        state = session.__dict__[STATE] = SessionState(session)
    track_writer(state)
    caller = _caller.get()
    if caller is None or caller.thread != get_ident():
        _caller.set(caller := _Caller())
    state.caller = ref(caller)
    return state


def _note_fork() -> None:
    used_engines.clear()
    inherited.update(filter(None, map(Session.get_transaction, [*_sessions.values()])))


call_after_fork(_note_fork)


def _iter_own_sessions() -> Iterator[SessionState]:
    return (each for each in iter_writers() if isinstance(each, SessionState))


def record_query(transaction: Transaction, tables: Collection[str]) -> None:
    """Do `SessionState.record_read` for the sessions of a connection."""
    for state in _iter_own_sessions():
        if state.uses(transaction) and not is_checking.get():
            state.record_read(tables)


def record_changes() -> None:
    """Do `SessionState.record_changes`, since a load can read objects' attributes."""
    if next(iter_loads(), None) is not None:
        for state in _iter_own_sessions():
            state.record_changes()


def list_other_sessions() -> Iterable[SessionState]:
    """Return the sessions that the caller may have got from another thread.

    FastAPI opens a session in one context, and runs the endpoint in another. So each
    session counts whose context has ended, and all do if the caller has used none.
    """
    caller = _caller.get()
    has_own = caller is not None and caller.thread == get_ident()
    sessions = filter(None, (each() for each in _sessions.valuerefs()))
    states = filter(None, (each.__dict__.get(STATE) for each in sessions))
    return [
        state
        for state in states
        if not state.is_async and not (has_own and state.caller and state.caller())
    ]


# --- hooks ---------------------------------------------------------------------------


def _after_begin(transaction: SessionTransaction) -> None:
    state = _track_session(transaction.session)
    if transaction.parent is None:
        if dependencies:
            listen_to_rows()
        state.begin(transaction.session)


def _wrap_connect(connect: Method) -> Method:
    def follow_connect(transaction: Any, *args: Any, **kwargs: Any) -> Any:
        state = _track_session(transaction.session)
        if has_unprepared_records():
            state.prepare_snapshot(transaction.session)
        connection = connect(transaction, *args, **kwargs)
        state.add_connection(connection)
        return connection

    return follow_connect


def _wrap_close(close: Method) -> Method:
    def follow_close(transaction: Any, *args: Any, **kwargs: Any) -> Any:
        state = transaction.session.__dict__.get(STATE)
        committed = transaction._state is _COMMITTED  # noqa: SLF001
        try:
            return close(transaction, *args, **kwargs)
        finally:
            if state is not None and transaction.parent is None:
                state.end(committed=committed)

    return follow_close


def _wrap_attach(after_attach: Method) -> Method:
    def follow_attach(session: Session, attached: Any, *args: Any) -> Any:
        state = _track_session(session)
        if attached.has_identity and not attached.expired:  # Another has loaded it.
            state.snapshot = UNKNOWN_SNAPSHOT
        if not session._new:  # noqa: SLF001
            state.added = set()
        state.added.add(attached.mapper)
        return after_attach(session, attached, *args)

    return follow_attach


def _wrap_lookup(look_up: Method) -> Method:
    def follow_lookup(session: Session, mapper: Any, *args: Any, **kwargs: Any) -> Any:
        if get_load() is not None:
            _track_session(session).record_lookup(list_tables(mapper))
        return look_up(session, mapper, *args, **kwargs)

    return follow_lookup


def record_use(state: Any, load: ActiveLoad) -> bool:
    """Do `SessionState.record_use` for the session of an object, if it has one."""
    session = _sessions.get(state.session_id or 0)
    own: SessionState | None = None if session is None else session.__dict__.get(STATE)
    return own is not None and own.record_use(load, state)


watching: Final[list[Hook]] = []
"""The hooks that call `record_use`. Without them, all objects of a table count."""
is_checking: Final = ContextVar("meshcache_checking", default=False)
"""Whether the caller's query is one of ours, which returns no objects."""
HOOKS: Final = (
    Hook(SessionTransaction, "__init__", call_after(_after_begin)),
    Hook(SessionTransaction, "_connection_for_bind", _wrap_connect),
    Hook(SessionTransaction, "close", _wrap_close),
    Hook(Session, "_after_attach", _wrap_attach),
    Hook(Session, "_identity_lookup", _wrap_lookup),
)

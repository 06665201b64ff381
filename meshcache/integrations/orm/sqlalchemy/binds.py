"""Makes a result vary with the databases and schemas that its session is bound to.

A session that `ignore=` or `key=` hides still counts by those (`memoized.scopes`). A
`scoped_session` is a scope, which a load reads by using it.
"""

# ruff: noqa: SLF001 - a session and a pool do not say what they connect to

from __future__ import annotations

import gc
import os
import re
import secrets
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache, lru_cache, partial
from hashlib import blake2b
from inspect import getclosurevars
from itertools import count, filterfalse, islice
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from sqlalchemy import Connection, Dialect, Engine
from sqlalchemy.orm import Mapper, Session, scoped_session
from sqlalchemy.util import ScopedRegistry, ThreadLocalRegistry

from meshcache.integrations.orm.databases.equivalents import Equivalents
from meshcache.integrations.orm.dependencies import LazyIndex
from meshcache.integrations.orm.hooks import Hook, Method, call_after
from meshcache.integrations.orm.sqlalchemy.schema import list_mappers
from meshcache.interrupts import is_interrupt
from meshcache.memoized.scopes import framework
from meshcache.runtime.loading.chain import current_load, get_load, record_scope
from meshcache.runtime.loading.scopes import ScopeReader, find_namesakes

MAX_ATTRIBUTES: Final = 64
"""Those of a hidden argument in which a session is looked for."""
MAX_SAMPLES: Final = 8
"""The models for which each call asks a session's own `get_bind`."""
MAX_POOLS: Final = 64
MAX_USUAL: Final = 2
"""While a process knows no more databases, their results are variants of one key."""

_NAME: Final = "_meshcache_database"
"""The attribute of a pool for the name of its database."""
_READER: Final = "_meshcache_reader"
"""The same for the scope of a `scoped_session`."""
_ADDRESS_KEYS: Final = frozenset(
    {"host", "hostaddr", "port", "unix_socket", "service", "dsn", "user"}
    | {"database", "dbname", "db", "odbc_connect", "service_name", "catalog", "schema"}
)
_PASSWORD: Final = re.compile(r"(?:pwd|password)=[^;\s']*", re.IGNORECASE)
_SCHEMA: Final = re.compile(r"(?:search_path|\buse)\W+[^\s}]+", re.IGNORECASE)

_equivalents: Final = Equivalents()
_known: Final[dict[str, None]] = {}
"""The first few databases of this process's engines, also with their schema maps."""
_pools: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""Those of the engines that are not disposed of, by the same names."""
_get_samples: Final = LazyIndex(WeakKeyDictionary[type, list[Any]])
"""Returns those for each class of sessions, until another model is defined."""


# --- engines -------------------------------------------------------------------------


def find_address(engine: Engine) -> str | None:
    """Return what tells an engine's database; None if each connection may have one."""
    _note_engine(engine)  # It may be older than the hooks.
    return _name_pool(engine) if _has_shared_database(engine) else None


def _has_shared_database(engine: Engine) -> bool:
    return engine.url.database not in {None, "", ":memory:"}


def _name_pool(engine: Engine) -> str:
    name: str | None = vars(engine.pool).get(_NAME)
    if name is None:
        name = vars(engine.pool)[_NAME] = _describe_engine(engine)
    return name


def _describe_engine(engine: Engine) -> str:
    """Return a name that other processes give to the same database and role."""
    url = engine.url
    arguments = _find_connect_arguments(engine)
    database = url.database or ""
    if url.get_backend_name() == "sqlite":
        is_private = not _has_shared_database(engine) and arguments is not None
        database = secrets.token_hex(8) if is_private else os.path.realpath(database)
    given = {**url.query, **(arguments or {})}
    places = {url.host, url.port, url.username}
    places |= {str(value) for key, value in given.items() if key in _ADDRESS_KEYS}
    settings = [
        given.get(key) for key in ("options", "server_settings", "init_command")
    ]
    # Each driver has its own keywords for the same address.
    address = sorted({str(each) for each in places if each} - {database})
    text = _PASSWORD.sub("", repr([database, address, _SCHEMA.findall(repr(settings))]))
    digest = blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()
    return f"{database.rpartition('/')[2][:32]}@{digest}"


def _find_connect_arguments(engine: Engine) -> Mapping[str, Any] | None:
    """Return what the driver gets, with `connect_args`; None for a `creator`."""
    with suppress(AttributeError, TypeError, ValueError):
        return getclosurevars(engine.pool._creator).nonlocals.get("cparams")
    return None


def _name_bind(
    bind: Engine | Connection, options: Mapping[str, Any] | None = None
) -> str:
    if not hasattr(bind.engine, "pool"):  # That of `create_mock_engine`.
        return ""
    name = _name_pool(bind.engine)
    if not options or "schema_translate_map" not in options:
        options = bind.get_execution_options()
    if schemas := options.get("schema_translate_map"):
        name += repr(sorted(schemas.items(), key=repr))
    if name not in _pools:
        _note_database(name, bind.engine.pool)
    return name


def _note_database(name: str, pool: object) -> None:
    if len(_known) <= MAX_USUAL:
        _known[name] = None
    if len(_pools) < MAX_POOLS:
        _pools[name] = pool


# --- sessions ------------------------------------------------------------------------


def _name_session(session: Session) -> str:
    options = getattr(session, "execution_options", None)
    names = set()
    for bind in _get_binds(session).values():
        names.add(_name_bind(bind, options))
    if type(session).get_bind is not Session.get_bind:
        for mapper in _list_samples(session):
            names.add(_ask_session(session, mapper, options))
    elif session.bind is not None:
        names.add(_name_bind(session.bind, options))
    if (transaction := session._transaction) is not None:
        for connection, *_ in [*transaction._connections.values()]:
            if connection.get_execution_options().get("schema_translate_map"):
                # `session.connection(execution_options=...)` may have replaced the map.
                names.discard(_name_bind(connection.engine, options))
                names.add(_name_bind(connection, options))
    return " ".join(sorted(names - {""}))


def _ask_session(
    session: Session, mapper: Any, options: Mapping[str, Any] | None
) -> str:
    """Return the name of what its own `get_bind` chooses; empty if that raises."""
    try:
        return _equivalents.choose(
            str(mapper), lambda: _name_bind(session.get_bind(mapper=mapper), options)
        )
    except Exception as error:
        if is_interrupt(error):
            raise
        return ""


def _list_samples(session: Session) -> list[Any]:
    """Return a mapper for each group of models that its `get_bind` may tell apart."""
    if _has_fixed_binds(session):
        return [None]
    samples = _get_samples()
    if (found := samples.get(type(session))) is None:
        groups = {}
        for mapper in sorted(list_mappers(), key=str):
            name = _ask_session(session, mapper, None)
            groups[name, mapper.base_mapper.class_.__bases__] = mapper
        # Each database comes once before any comes again.
        first = {name: mapper for (name, _), mapper in groups.items()}
        mappers = dict.fromkeys([None, *first.values(), *groups.values()])
        found = samples[type(session)] = [*mappers][:MAX_SAMPLES]
    return found


def _has_fixed_binds(session: Session) -> bool:
    """Return whether its `get_bind` is one that gives all callers the same answers."""
    module = type(session).get_bind.__module__
    return module in {"sqlalchemy.orm.session", "flask_sqlalchemy.session"}


def _get_binds(session: Session) -> Mapping[Any, Any]:
    """Return the binds of single models and tables, which are public from 2.1 on."""
    own = vars(session)
    return own.get("binds") or own.get("_Session__binds") or {}


def _name_registry(registry: Any) -> str:
    """Name the caller's session, without giving the caller one."""
    token = current_load.set(None)
    try:
        session = registry() if registry.has() else registry.createfunc()
        return _name_session(getattr(session, "sync_session", session))
    finally:
        current_load.reset(token)


# --- hidden arguments ----------------------------------------------------------------


@lru_cache(maxsize=1024)
def _find_namer(kind: Any) -> Callable[[Any], str] | None:
    """Return what names the databases of an object of this type, if it has any."""
    if issubclass(kind, Session):
        return _name_session
    if issubclass(kind, Engine | Connection):
        return _name_bind
    bases = {
        each.__name__
        for each in kind.__mro__
        if each.__module__.startswith("sqlalchemy.")
    }
    if issubclass(kind, scoped_session) or "async_scoped_session" in bases:
        return lambda scoped: _name_registry(scoped.registry)
    if "AsyncSession" in bases:
        return lambda session: _name_session(session.sync_session)
    if bases & {"AsyncConnection", "AsyncEngine"}:
        return lambda bind: _name_bind(
            getattr(bind, "sync_connection", None) or bind.sync_engine
        )
    return None


def _list_attributes(argument: object) -> list[object]:
    try:
        attributes = object.__getattribute__(argument, "__dict__")  # It may be a proxy.
    except AttributeError:  # A compiled type can keep its attributes to itself.
        return []
    return [*islice(attributes.values(), MAX_ATTRIBUTES)]


@cache
def _note_older_engines() -> None:
    """Find those that were made before the hooks, and have not been used since."""
    for each in gc.get_referrers(Engine):
        if type(each) is Engine:
            _note_engine(each)


class _Binds:
    """See `memoized.scopes.Binds`."""

    def name(self, arguments: Iterable[object]) -> str:
        """See `Binds`."""
        names = []
        for argument in arguments:
            kind: Any = type(argument)
            if (namer := _find_namer(kind)) is not None:
                names.append(namer(argument))
            elif kind.__dictoffset__ and not issubclass(kind, type):
                for value in _list_attributes(argument):
                    kind = type(value)
                    if (namer := _find_namer(kind)) is not None:
                        names.append(namer(value))
        return " ".join(filter(None, names))

    def name_only_database(self) -> str:
        """See `Binds`."""
        if not _pools:
            _note_older_engines()
        names = [*_pools.copy()]
        return names[0] if len(names) == 1 else ""

    def are_few(self) -> bool:
        """See `Binds`."""
        return len(_known) <= MAX_USUAL


def install_binds() -> None:
    """Have hidden sessions count."""
    framework.binds = _Binds()


# --- scoped sessions -----------------------------------------------------------------


def _may_vary(registry: Any, session: Session) -> bool:
    """Return whether another caller may get a session for another database."""
    factory = getattr(registry.createfunc, "kw", {})
    bind = getattr(factory.get("bind"), "sync_engine", factory.get("bind"))
    return (
        len(_known) > 1
        or "[" in _name_session(session)
        or not _has_fixed_binds(session)
        or session.bind is not bind
    )


def _open_attributes(registry: Any) -> dict[str, Any]:
    """Return attributes that last as long as *registry*, which may have only slots."""
    if isinstance(registry, ThreadLocalRegistry):
        return vars(registry)
    if type(registry.scopefunc) is not _ScopeFunction:
        registry.scopefunc = _ScopeFunction(registry.scopefunc)
    return vars(registry.scopefunc)


class _ScopeFunction(partial[Any]):
    """The `scopefunc` of one registry, since several may share a function."""


def _record_registry(registry: Any, session: Session) -> None:
    attributes = _open_attributes(registry)
    if (reader := attributes.get(_READER)) is None:
        if not _may_vary(registry, session):
            return
        # Readers of one name must agree, so each further registry has another.
        names = (f"database of scoped session {number}" for number in count(1))
        name = next(filterfalse(find_namesakes, names))
        reader = ScopeReader(name, partial(_name_registry, registry))
        reader = attributes.setdefault(_READER, reader)
    reader.usual = (*_known,) if len(_known) <= MAX_USUAL else ()
    record_scope((reader, reader.read_value()))


def _wrap_registry(find: Method) -> Method:
    def follow_registry(registry: Any) -> Any:
        found = find(registry)
        if get_load() is not None:
            session = getattr(found, "sync_session", found)
            if isinstance(session, Session):
                _record_registry(registry, session)
        return found

    return follow_registry


def _note_engine(engine: Engine) -> None:
    with suppress(Exception):  # A mock may stand for its pool.
        _name_bind(engine)


def _wrap_dispose(dispose: Method) -> Method:
    def follow_dispose(engine: Engine, *args: Any, **kwargs: Any) -> Any:
        for name, pool in _pools.copy().items():
            if pool is engine.pool:
                _pools.pop(name, None)
        return dispose(engine, *args, **kwargs)

    return follow_dispose


HOOKS: Final = (
    Hook(ScopedRegistry, "__call__", _wrap_registry),
    Hook(ThreadLocalRegistry, "__call__", _wrap_registry),
    # Not `Engine.__init__`, from whose code `create_engine` reads its keywords.
    Hook(Dialect, "engine_created", call_after(_note_engine)),
    Hook(Mapper, "__init__", call_after(_get_samples.reset)),
    Hook(Engine, "dispose", _wrap_dispose),
)

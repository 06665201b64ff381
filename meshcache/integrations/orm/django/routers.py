"""Makes a result vary with the databases that Django's routers choose for its models.

Each model has a scope, which a load reads whenever it asks the routers for that model.
A later caller's value comes from `db_for_read` alone, since many routers pin their
caller to the primary in `db_for_write`. A replica has the value of its primary.
"""

# ruff: noqa: SLF001 - `_meta` is a documented Django API

from __future__ import annotations

from asyncio import _get_running_loop
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import partial
from threading import get_ident
from typing import Any, Final, final

from django.apps import apps
from django.conf import settings
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.utils import ConnectionRouter

from meshcache.integrations.orm.databases.equivalents import Equivalents
from meshcache.integrations.orm.hooks import Hook, Method
from meshcache.logs import Logger
from meshcache.runtime.loading.chain import current_load, get_load, record_scope
from meshcache.runtime.loading.scopes import ScopeReader, Unreadable

MAX_MODELS: Final = 8192

_DATABASE: Final = "ENGINE", "NAME"
_ROLE: Final = *_DATABASE, "USER", "PASSWORD", "OPTIONS"

_log: Final = Logger("meshcache.integrations")
_readers: Final[dict[str, ScopeReader]] = {}
_models: Final[dict[str, Any]] = {}
"""Both by the model's label."""
_key_thread: Final = ContextVar("meshcache_routing_thread", default=0)
"""The thread that has last asked the routers for a key."""


def _describe(alias: str, keys: tuple[str, ...]) -> str:
    return repr([connections.settings[alias].get(key) for key in keys])


def _find_primary(replica: str, primaries: set[str], replicas: set[str]) -> str | None:
    """Return the only alias that *replica* can be a copy of.

    It may have a role of its own, unless the roles of replicas tell tenants apart.
    """

    def select(aliases: set[str], keys: tuple[str, ...]) -> set[str]:
        own = _describe(replica, keys)
        return {each for each in aliases if _describe(each, keys) == own}

    has_one_role = select(replicas, _DATABASE) == select(replicas, _ROLE)
    found = select(primaries, _ROLE)
    if not found and has_one_role:
        found = select(primaries, _DATABASE)
    return found.pop() if len(found) == 1 else None


@final
class _Aliases:
    """Knows which aliases lead to the same rows. Thread-safe.

    Attributes:
        needs_thread: whether the routers have queried, or read from their thread.
    """

    def __init__(self) -> None:
        self.needs_thread = False
        self._replicas: frozenset[str] = frozenset()
        self._equivalents = Equivalents()
        self._primaries: dict[str, str] = {}
        self._has_several = False

    def has_several(self) -> bool:
        """Return whether the settings may have different databases."""
        if len(self._primaries) != len(connections.settings):
            self._find_primaries()
        return self._has_several

    def add_replica(self, alias: str) -> None:
        """Note an alias whose server has said that it is a replica."""
        if alias not in self._replicas and alias in connections.settings:
            self._replicas |= {alias}
            self._find_primaries()

    def _find_primaries(self) -> None:
        originals = {
            alias: found.get("TEST", {}).get("MIRROR") or alias
            for alias, found in [*connections.settings.items()]
        }
        self._has_several = len({*originals.values()}) > 1
        primaries = {*originals.values()} & originals.keys() - self._replicas
        replicas = originals.keys() & self._replicas
        for alias in replicas:
            if (primary := _find_primary(alias, primaries, replicas)) is not None:
                originals[alias] = primary
        self._primaries = originals
        self._equivalents = Equivalents()

    def choose(self, label: str) -> str:
        """Return the primary of the database from which the caller reads a model."""
        self.has_several()
        token = current_load.set(None)  # What the routers read counts by their answer.
        try:
            return self._equivalents.choose(
                label, partial(self._ask_routers, _models[label])
            )
        finally:
            current_load.reset(token)

    def _ask_routers(self, model: Any) -> str:
        alias: str = router.db_for_read(model)
        return self._primaries.get(alias, alias)


aliases: Final = _Aliases()


def _read_database(label: str) -> str:
    if _key_thread.get() != (thread := get_ident()):
        _key_thread.set(thread)
    if aliases.needs_thread and _get_running_loop() is not None:
        raise LookupError("the routers need the thread of the ORM")
    try:
        return aliases.choose(label)
    except SynchronousOnlyOperation:
        aliases.needs_thread = True
        raise


def add_model(sender: Any, **_: object) -> None:
    """Define the scope of a model, by which this process finds other ones' results."""
    if settings.configured and settings.DATABASE_ROUTERS and sender._meta.apps is apps:
        _open_reader(sender)


def add_models() -> None:
    """Do `add_model` for those that exist."""
    for models in [*apps.all_models.values()]:
        for model in [*models.values()]:
            add_model(model)


def _open_reader(model: Any) -> ScopeReader:
    label = model._meta.label
    if label not in _readers:
        if len(_readers) >= MAX_MODELS:
            del _models[oldest := next(iter(_readers))], _readers[oldest]
        usual = DEFAULT_DB_ALIAS, *_list_first_alias()
        read = partial(_read_database, label)
        _readers[label] = ScopeReader(f"database of {label}", read, usual)
    _models[label] = model
    return _readers[label]


def _list_first_alias() -> list[str]:
    """Return the alias that a site mostly uses if it leaves the default one empty."""
    return [alias for alias, found in settings.DATABASES.items() if found.get("NAME")][
        :1
    ]


def _record_database(model: Any) -> None:
    reader = _open_reader(model)
    key_thread = _key_thread.get()
    value = reader.read_value()
    if key_thread not in {0, get_ident()}:  # A task has sent its query to this thread.
        _key_thread.set(key_thread)
        if not aliases.needs_thread:
            with ThreadPoolExecutor(1) as pool:
                elsewhere = pool.submit(copy_context().run, reader.read_value).result()
            aliases.needs_thread |= elsewhere != value
        if aliases.needs_thread:
            value = Unreadable("LookupError")
            _log.warn_once(
                "async memoized functions that query are not cached, because "
                "DATABASE_ROUTERS query, or read from their thread; keep what they "
                "need in a context variable, or in asgiref's Local"
            )
    record_scope((reader, value))


def _wrap_choice(choose: Method) -> Method:
    def follow_choice(self: Any, model: Any, **hints: Any) -> Any:
        alias = choose(self, model, **hints)
        if get_load() is not None and self.routers and aliases.has_several():
            is_routed = any(hasattr(each, "db_for_read") for each in self.routers)
            if is_routed and hasattr(model, "_meta"):
                _record_database(model)
        return alias

    return follow_choice


HOOKS: Final = (
    Hook(ConnectionRouter, "db_for_read", _wrap_choice),
    Hook(ConnectionRouter, "db_for_write", _wrap_choice),
)

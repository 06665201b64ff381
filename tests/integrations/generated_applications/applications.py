"""Makes the functions of a plan, with or without their decorators."""

from __future__ import annotations

import threading
import time
from contextlib import nullcontext
from functools import partial
from inspect import isawaitable
from urllib.parse import urlencode

import meshcache

from .orms import USES_REPLICA, VARIABLES, bind, bind_variables
from .plans import NUMBERS, TENANTS, Caller

TTL = 3600
# A caller with locks checks after a second whether it can go on waiting.
SLOW_SECONDS = 1.3


def finish(coroutine):
    """Run a coroutine that never waits, so that one body serves sync and async."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a sync function has waited")


async def resolve(value):
    return await value if isawaitable(value) else value


def make_tag(function, number):
    return f"{function.name}:{number}"


def list_tags(function, number, *_):
    return [make_tag(function, number)]


class Application:
    """`events` gets the start and the end of each load, and each `set`."""

    def __init__(self, orm, plan, *, is_cached):
        self._orm, self._plan, self._is_cached = orm, plan, is_cached
        self.events = []
        self.may_use_replica = False
        self.has_begun_slow_load = threading.Event()
        self._caches = {
            name: meshcache.Cache(name, **orm.cache_options)
            for name in ("memoize", "reports")
        }
        if "scopes" in plan.parts:
            self._accounts = meshcache.Cache("accounts", scope=VARIABLES["tenant"].get)
        self._callables = {
            function: self._decorate(function, self._define(function))
            for function in plan.list_all()
            if not function.is_page
        }

    def open_accounts(self):
        for tenant in TENANTS:
            with bind(VARIABLES["tenant"], tenant):
                self._accounts.set("tenant", tenant, ttl=TTL)

    def read(self, function, caller, number):
        return self._serve(function, caller, partial(self._call, function, number))

    def invalidate(self, function, way, caller, number):
        async def invalidate():
            if way == "set":
                await self._set(function, number)
            elif way == "invalidate_all":
                await resolve(self._find_method(function, way)())
            else:
                await resolve(self._find_method(function, way)(number))

        if way in {"tags", "tag"}:
            source = self._caches[function.cache] if way == "tags" else meshcache
            source.invalidate_tags(make_tag(function, number))
        else:
            self._serve(function, caller, invalidate)

    def _find_method(self, function, name):
        prefix = "a" if function.is_async else ""
        return getattr(self._callables[function], prefix + name)

    def _serve(self, function, caller, view):
        async def run():
            return await view()

        with self._orm.serve(caller):
            return self._orm.run_view(run) if function.is_async else finish(run())

    async def _call(self, function, number):
        memoized = self._callables[function]
        if function.is_batch:
            return [(await resolve(memoized(function.list_keys(number))))[number]]
        if function.noted:
            noted = [self._read_scope(scope) for scope in function.noted]
            return [await resolve(memoized(number, noted=noted))]
        if len(function.sheets) == 1:
            return [await resolve(memoized(number))]
        return [await resolve(memoized(number, sheet)) for sheet in function.sheets]

    async def _set(self, function, number):
        value = await self._compute(function, int(number), 1)
        self.events.append(("set", function.name, number, 1))
        await resolve(self._find_method(function, "set")(value, number))

    def _read_scope(self, scope):
        if scope != "tenant":
            return self._orm.read_scope(scope)
        if self._is_cached:
            return self._accounts.get("tenant")
        return VARIABLES["tenant"].get()

    async def _compute(self, function, number, sheet):
        if function.is_slow and number not in NUMBERS and self._is_cached:
            self.has_begun_slow_load.set()
            time.sleep(SLOW_SECONDS)  # noqa: ASYNC251 - see `finish`
        if function.way == "tag":
            meshcache.tag(make_tag(function, number))
        seen = {name: self._read_scope(name) for name in function.list_observed(number)}
        seen |= {name: VARIABLES[name].get() for name in sorted(function.declared)}
        if function.option == "shared":
            seen = {}
        answer = list(seen.values())
        query = self._orm.query_async if function.is_async else self._orm.query
        for table in function.tables if number in NUMBERS else ():
            row = seen.get("tenant", 1), number, sheet
            with bind(USES_REPLICA, self.may_use_replica and function.has_depends_on):
                answer.append(await resolve(query(table, row)))
        for source, argument in function.list_calls(number):
            found = await self._call_source(function, source, argument)
            answer += [found] if argument in NUMBERS else []
        return answer

    async def _call_source(self, function, source, number):
        async def call():
            if function.primes and self._is_cached:
                await self._set(source, number)
            return await self._call(source, number)

        if function.is_async and not source.is_async:
            return await self._orm.run_sync(lambda: finish(call()))
        return await call()

    def _define(self, function):
        async def load_many(numbers, sheet=1):
            self.events += [("load", function.name, each, sheet) for each in numbers]
            found = {n: await self._compute(function, int(n), sheet) for n in numbers}
            self.events += [("loaded", function.name, each, sheet) for each in numbers]
            return found

        async def load(number, sheet=1):
            return (await load_many([number], sheet))[number]

        async def load_batch(numbers):
            return await load_many(numbers)

        def load_sync(number, sheet=1):
            return finish(load(number, sheet))

        def load_batch_sync(numbers):
            return finish(load_many(numbers))

        async def load_noted(number, noted):
            return [*noted, await load(number)]

        def load_noted_sync(number, noted):
            return finish(load_noted(number, noted))

        if function.noted:
            return load_noted if function.is_async else load_noted_sync
        if function.is_batch:
            return load_batch if function.is_async else load_batch_sync
        return load if function.is_async else load_sync

    def _decorate(self, function, body):
        if not self._is_cached:
            return body
        options = {"name": function.name, "identity": "code", "ttl": TTL}
        if function.way == "tags":
            options["tags"] = partial(list_tags, function)
        if function.noted:
            options["ignore"] = "noted"
        if function.option:
            variable = VARIABLES.get(function.option)
            options["scope"] = variable.get if variable else None
        cache = self._caches[function.cache]
        memoize = cache.memoize_many if function.is_batch else cache.memoize
        memoized = memoize(body, **options)
        if not function.has_depends_on:
            return memoized
        models = [] if function.way == "undeclared" else [self._orm.models["item"]]
        arguments = (lambda row: (row.number,)) if function.way == "rows" else None
        return self._orm.depends_on(*models, arguments=arguments)(memoized)


class Site:
    """The cached pages of an application."""

    def __init__(self, application, plan):
        from fastapi import FastAPI
        from fastapi.testclient import TestClient

        from meshcache.integrations.asgi import ResponseCache

        self._application, self._api = application, FastAPI()
        self._api.add_middleware(ResponseCache)
        self._api.add_middleware(self._find_caller)
        for function in plan.list_all():
            if function.is_page:
                self._add_page(function)
        self.client = TestClient(self._api)

    @staticmethod
    def _find_caller(app):
        async def serve(scope, receive, send):
            # The key of a page has most headers, but not this one.
            agent = dict(scope.get("headers", ())).get(b"user-agent", b"").decode()
            tenant, _, role = agent.partition("/")
            with bind_variables(Caller(int(tenant), role)) if role else nullcontext():
                return await app(scope, receive, send)

        return serve

    def _add_page(self, page):
        from meshcache.integrations.asgi import cached

        def show(
            number: int, language: str, zone: str, tenant: int = 0, role: str = ""
        ):
            tenant = tenant or VARIABLES["tenant"].get()
            caller = Caller(tenant, role or VARIABLES["role"].get(), language, zone)
            self._application.events.append(("load", page.name, number, 1))
            answer = self._application.read(page.sources[0][0], caller, number)
            self._application.events.append(("loaded", page.name, number, 1))
            return answer

        show.__name__ = show.__qualname__ = page.name
        self._api.get(f"/{page.name}/{{number}}")(cached(ttl=TTL)(show))

    def read(self, page, caller, number):
        query = urlencode({scope: getattr(caller, scope) for scope in page.given})
        agent = "test" if "tenant" in page.given else f"{caller.tenant}/{caller.role}"
        url = f"/{page.name}/{number}?{query}"
        return self.client.get(url, headers={"user-agent": agent}).json()

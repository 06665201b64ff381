"""The calls that bench_interfaces.py times, as applications make them.

Each function of `GROUPS` takes the URL of a Redis server, or None for meshcache, and
yields the same rows for each. A row is timed before its generator goes on, so it may
rely on what was set up just before it.
"""

# ruff: noqa: B023

from __future__ import annotations

import itertools
import pickle
import random
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, NamedTuple

import redis
import redis.asyncio

import meshcache

KEYS = 48
"""A call gets a number below this, so a hit is a repeated read of its key."""
THEN_READS = f", then {KEYS} other reads"
TTL = 300
SMALL = {"id": 7, "name": "green tea", "tags": ["a", "b"], "text": "x" * 150}
BROWSER_HEADERS = {
    "host": "shop.example",
    "user-agent": "Mozilla/5.0 (X11; Linux x86_64) Gecko/20100101 Firefox/140.0",
    "accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "accept-language": "en-US,en;q=0.5",
    "accept-encoding": "gzip, deflate, br, zstd",
    "connection": "keep-alive",
    "sec-fetch-dest": "document",
    "sec-fetch-mode": "navigate",
    "x-forwarded-for": "192.0.2.1",
}

tenant = ContextVar("tenant", default="acme")
take_unused = itertools.count(1_000_000).__next__


class Row(NamedTuple):
    name: str
    call: Callable[[int], Any]
    prepare: Callable[[int], Any] | None = None
    """Runs untimed before each turn, with the number of its calls."""


Rows = Iterator[Row]


def make_text(size: int) -> str:
    """Return text that compresses by half at most."""
    return random.Random(size).randbytes(size // 2).hex()


def configure_django(urls: Sequence[str]) -> None:
    """Give Django a cache for meshcache, and one that has each URL as its alias."""
    import django
    from django.conf import settings

    caches = {"default": {"BACKEND": "meshcache.integrations.django.MeshCache"}}
    for url in urls:
        caches[url] = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        CACHES=caches,
        DATABASES={
            "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        },
        INSTALLED_APPS=["meshcache"],
        SECRET_KEY="benchmark",
    )
    django.setup()


def get_django_cache(url: str | None) -> Any:
    from django.core.cache import caches

    return caches[url or "default"]


def add_reads(url: str | None, row: Row) -> Row:
    """Return a row that also shows what the call costs the next reads of other keys."""
    backend, group = get_django_cache(url), take_unused()
    keys = [f"read{group}:{n}" for n in range(KEYS)]

    @cache
    def write_keys() -> None:
        backend.set_many(dict.fromkeys(keys, SMALL))

    def prepare(calls: int) -> None:
        write_keys()
        if row.prepare is not None:
            row.prepare(calls)
        read_keys()

    def read_keys() -> None:
        for key in keys:
            assert backend.get(key) is not None

    def call(n: int) -> None:
        row.call(n)
        read_keys()

    return Row(row.name + THEN_READS, call, prepare)


def without_and_with_reads(url: str | None, row: Row) -> Rows:
    yield row
    yield add_reads(url, row)


def call_django_sizes(url: str | None) -> Rows:
    backend = get_django_cache(url)
    for size, value, count in (
        ("small", SMALL, KEYS),
        ("100 KB", make_text(100_000), KEYS),
        ("1 MB", make_text(1_000_000), 12),
    ):
        keys = [f"{size.replace(' ', '')}:{n % count}" for n in range(KEYS)]
        for key in keys[:count]:
            backend.set(key, value)
        yield Row(f"django get, {size}", lambda n: backend.get(keys[n]))
        yield Row(f"django set, {size}", lambda n: backend.set(keys[n], value))
        yield Row(
            f"django set and get, {size}",
            lambda n: (backend.set(keys[n], value), backend.get(keys[n])),
        )
        backend.delete_many(keys)


def call_django_keys(url: str | None) -> Rows:
    backend = get_django_cache(url)
    backend.set_many({f"k{n}": SMALL for n in range(KEYS)})
    backend.set_many({f"count{n}": 0 for n in range(KEYS)})

    async def aget(n: int) -> None:
        await backend.aget(f"k{n}")

    async def aset(n: int) -> None:
        await backend.aset(f"k{n}", SMALL)

    async def aget_or_set(_: int) -> None:
        await backend.aget_or_set(f"new{take_unused()}", SMALL.copy)

    def lock(n: int) -> None:
        with backend.lock(f"lock{n}", timeout=10):
            pass

    yield Row("django get, a miss", lambda _: backend.get(f"none{take_unused()}"))
    yield Row("django has_key", lambda n: backend.has_key(f"k{n}"))
    yield Row("django ttl", lambda n: backend.ttl(f"k{n}"))
    yield Row("django get_or_set, hit", lambda n: backend.get_or_set(f"k{n}", dict))
    yield Row(
        "django get_or_set, miss",
        lambda _: backend.get_or_set(f"new{take_unused()}", SMALL.copy),
    )
    yield Row("django touch", lambda n: backend.touch(f"k{n}"))
    yield Row(
        "django add and delete",
        lambda n: (backend.add(f"added{n}", 1), backend.delete(f"added{n}")),
    )
    yield Row("django incr", lambda n: backend.incr(f"count{n}"))
    yield Row("django aget", aget)
    yield Row("django aset", aset)
    yield Row("django aget_or_set, miss", aget_or_set)
    yield Row("django lock", lock)


def call_django_batches(url: str | None) -> Rows:
    backend = get_django_cache(url)
    unread: list[list[str]] = []

    def write_unread(size: int, batches: int) -> None:
        for _ in range(batches):
            unread.append([f"unread{take_unused()}" for _ in range(size)])
            backend.set_many(dict.fromkeys(unread[-1], SMALL))

    def read_unread(_: int) -> None:
        keys = unread.pop()
        assert len(keys) == len(backend.get_many(keys))

    for size in (10, 100):
        batch = {f"batch{size}:{n}": SMALL for n in range(size)}
        backend.set_many(batch)
        yield Row(f"django get_many of {size}", lambda _: backend.get_many([*batch]))
        yield Row(
            f"django get_many of {size}, misses",
            lambda _: backend.get_many([f"none{take_unused()}" for _ in batch]),
        )
        yield Row(
            f"django get_many of {size}, first reads",
            read_unread,
            partial(write_unread, size),
        )
        yield Row(f"django set_many of {size}", lambda _: backend.set_many(batch))
        yield Row(
            f"django delete_many of {size}", lambda _: backend.delete_many([*batch])
        )


def call_django_writes(url: str | None) -> Rows:
    backend = get_django_cache(url)
    batch = {f"written{n}": SMALL for n in range(10)}
    backend.set("written", 0)
    # As with a second alias, which on Redis needs a database of its own.
    clear = redis.from_url(url, db=1).flushdb if url else meshcache.Cache("other").clear
    for name, call in {
        "django set": lambda n: backend.set(f"written:{n}", SMALL),
        "django delete": lambda n: backend.delete(f"written:{n}"),
        "django incr": lambda _: backend.incr("written"),
        "django set_many of 10": lambda _: backend.set_many(batch),
        "django delete_many of 10": lambda _: backend.delete_many([*batch]),
        "clear of another cache": lambda _: clear(),
    }.items():
        yield add_reads(url, Row(name, call))


def call_django_pages(url: str | None) -> Rows:
    from django.contrib.sessions.backends.cache import SessionStore
    from django.http import HttpResponse
    from django.test import RequestFactory
    from django.views.decorators.cache import cache_page

    backend, body, factory = get_django_cache(url), make_text(20_000), RequestFactory()
    view = cache_page(TTL, cache=url or "default")(lambda _: HttpResponse(body))

    def request(n: int) -> None:
        view(factory.get(f"/p/{n}"))

    def open_session(key: str | None) -> Any:
        session = SessionStore(key)
        session._cache = backend  # The settings can name only one cache for sessions.
        return session

    def save_session(key: str | None) -> str:
        session = open_session(key)
        session["cart"] = SMALL
        session.save()
        return session.session_key

    yield Row("django cache_page, hit", request)
    yield Row("django cache_page, miss", lambda _: request(take_unused()))
    keys = [save_session(None) for _ in range(KEYS)]
    yield Row("django session, read", lambda n: open_session(keys[n])["cart"])
    yield Row("django session, change", lambda n: save_session(keys[n]))
    yield Row("django session, new", lambda _: save_session(None))


def call_django_patterns(url: str | None) -> Rows:
    backend = get_django_cache(url)
    backend.clear()
    for first in range(0, 20_000, 1000):
        backend.set_many({f"other:{n}": n for n in range(first, first + 1000)})

    def set_and_delete(star: str, count: int, itersize: int | None, n: int) -> None:
        backend.set_many({f"user:{n}:{each}": 1 for each in range(count)})
        assert count == backend.delete_pattern(f"{star}user:{n}:*", itersize=itersize)

    def list_keys(_: int) -> None:
        assert 11 == len(backend.keys("other:1999*"))

    # Without an itersize, django-redis asks for only 10 keys with each SCAN.
    for star, count, itersize in (
        ("", 5, 10_000),
        ("*", 5, 10_000),
        ("", 1000, 10_000),
        ("*", 5, None),
    ):
        name = f"django delete_pattern {star}user:7:*, {count} of 20,000"
        yield Row(
            name if itersize else f"{name}, default itersize",
            partial(set_and_delete, star, count, itersize),
        )
    yield Row("django keys, 11 of 20,000", list_keys)
    delete = partial(set_and_delete, "", 5, 10_000)
    yield add_reads(url, Row("django delete_pattern user:7:*, 5 of 20,000", delete))
    backend.clear()


def call_flask_caching(url: str | None) -> Rows:
    import flask
    import flask_caching

    kind = "RedisCache" if url else "meshcache.integrations.cachelib.MeshCache"
    app, body = flask.Flask("shop"), make_text(20_000)
    config = {"CACHE_TYPE": kind, "CACHE_REDIS_URL": url}
    extension = flask_caching.Cache(app, config=config)
    view = extension.cached(TTL)(lambda: body)
    load = extension.memoize(TTL)(load_one)

    def request(n: int) -> None:
        with app.test_request_context(f"/p/{n}"):
            view()

    yield Row("flask cached view, hit", request)
    yield Row("flask cached view, miss", lambda _: request(take_unused()))
    yield Row("flask memoize, hit", load)
    yield Row("flask memoize, miss", lambda _: load(take_unused()))
    yield Row("flask delete_memoized", partial(extension.delete_memoized, load))
    extension.clear()


def call_dogpile(url: str | None) -> Rows:
    from dogpile.cache import make_region

    if url:
        options = {"url": url, "distributed_lock": True, "thread_local_lock": False}
        region = make_region().configure("dogpile.cache.redis", TTL, options)
    else:
        region = make_region().configure("meshcache", TTL)

    @region.cache_on_arguments()
    def load(n: int) -> Any:
        return SMALL

    yield Row("dogpile, hit", load)
    yield Row("dogpile, miss with a lock", lambda _: load(take_unused()))


def call_limits(url: str | None) -> Rows:
    import limits
    import limits.aio.strategies

    import meshcache.integrations.limits  # noqa: F401

    uri = url or "meshcache://"
    storage = limits.storage.storage_from_string(uri)
    wide = limits.parse("1000/hour")

    def name_visitor() -> str:
        """Return a name that changes before its limit is reached."""
        return str(take_unused() // 20)

    for name, strategy in limits.strategies.STRATEGIES.items():
        limiter = strategy(storage)

        def hit_narrow(n: int) -> None:
            limiter.hit(limits.parse("1/hour"), name, str(n % 6))

        yield Row(
            f"limits {name}, hit", lambda _: limiter.hit(wide, name, name_visitor())
        )
        yield Row(
            f"limits {name}, stats",
            lambda n: limiter.get_window_stats(wide, name, str(n)),
        )
        for n in range(6):
            hit_narrow(n)
        yield Row(f"limits {name}, refused", hit_narrow)

    moving = limits.strategies.MovingWindowRateLimiter(storage)

    def hit_full(n: int) -> None:
        moving.hit(wide, "full", str(n % 3))

    fill = cache(lambda: [hit_full(n) for n in range(3000)])
    yield Row("limits moving-window of 1,000, refused", hit_full, lambda _: fill())

    options = {"implementation": "redispy"} if url else {}
    fixed = limits.aio.strategies.FixedWindowRateLimiter(
        limits.storage.storage_from_string(f"async+{uri}", **options)
    )

    async def ahit(_: int) -> None:
        await fixed.hit(wide, "async", name_visitor())

    yield Row("limits async fixed-window, hit", ahit)


def load_one(n: int) -> Any:
    return SMALL


def load_tagged(n: int) -> Any:
    return SMALL


def load_scoped(n: int) -> Any:
    return SMALL


def load_wide(n: int) -> Any:
    meshcache.tag(*(f"part:{part}" for part in range(100)))
    return SMALL


async def aload_one(n: int) -> Any:
    return SMALL


def load_many(ids: list[int]) -> dict[int, Any]:
    return dict.fromkeys(ids, SMALL)


class OnMeshcache:
    def __init__(self) -> None:
        self.load = meshcache.memoize(ttl=TTL)(load_one)
        self.aload = meshcache.memoize(ttl=TTL)(aload_one)
        self.load_many = meshcache.memoize_many(ttl=TTL)(load_many)
        self.load_tagged = meshcache.memoize(ttl=TTL, tags=lambda n: [f"user:{n}"])(
            load_tagged
        )
        self.load_scoped = meshcache.memoize(ttl=TTL, scope=tenant.get)(load_scoped)
        self.load_wide = meshcache.memoize(ttl=TTL)(load_wide)
        self.invalidate = self.load.invalidate
        self.invalidate_all = self.load.invalidate_all
        self.ainvalidate = self.aload.ainvalidate
        self.invalidate_tag = meshcache.invalidate_tags
        self.lock = self.alock = meshcache.Cache("locks").lock


class OnRedis:
    """What an application would write around redis-py. A miss takes no lock."""

    def __init__(self, url: str) -> None:
        self.client, self.aclient = redis.from_url(url), redis.asyncio.from_url(url)
        self.lock, self.alock = self.client.lock, self.aclient.lock

    def load(self, n: int, name: str = "one", query: Any = load_one) -> Any:
        if found := self.client.get(f"{name}:{n}"):
            return pickle.loads(found)
        value = query(n)
        self.client.set(f"{name}:{n}", pickle.dumps(value), ex=TTL)
        return value

    def load_scoped(self, n: int) -> Any:
        return self.load(n, tenant.get())

    def load_wide(self, n: int) -> Any:
        """Only its hits are timed, and those cost the same with tags in sets."""
        return self.load(n, "wide")

    async def aload(self, n: int) -> Any:
        if found := await self.aclient.get(f"async:{n}"):
            return pickle.loads(found)
        value = await aload_one(n)
        await self.aclient.set(f"async:{n}", pickle.dumps(value), ex=TTL)
        return value

    def load_many(self, ids: list[int]) -> dict[int, Any]:
        found = zip(ids, self.client.mget([f"many:{n}" for n in ids]), strict=True)
        values = {n: pickle.loads(stored) for n, stored in found if stored}
        if missing := [n for n in ids if n not in values]:
            loaded, pipeline = load_many(missing), self.client.pipeline(False)
            for n, value in loaded.items():
                pipeline.set(f"many:{n}", pickle.dumps(value), ex=TTL)
            pipeline.execute()
            values |= loaded
        return values

    def load_tagged(self, n: int) -> Any:
        if found := self.client.get(f"tagged:{n}"):
            return pickle.loads(found)
        value, pipeline = load_tagged(n), self.client.pipeline(False)
        pipeline.set(f"tagged:{n}", pickle.dumps(value), ex=TTL)
        pipeline.sadd(f"user:{n}", f"tagged:{n}").execute()
        return value

    def invalidate(self, n: int) -> None:
        self.client.delete(f"one:{n}")

    def invalidate_all(self) -> None:
        """Raise a generation. The timed reads are spared the cost of fetching it."""
        self.client.incr("one:generation")

    async def ainvalidate(self, n: int) -> None:
        await self.aclient.delete(f"async:{n}")

    def invalidate_tag(self, tag: str) -> None:
        self.client.delete(tag, *self.client.smembers(tag))


def call_memoize(url: str | None) -> Rows:
    side = OnRedis(url) if url else OnMeshcache()

    async def hit(n: int) -> None:
        await side.aload(n)

    async def miss(_: int) -> None:
        await side.aload(take_unused())

    async def invalidate(n: int) -> None:
        await side.ainvalidate(n)

    def lock(n: int) -> None:
        with side.lock(f"lock{n}", 10):
            pass

    async def alock(n: int) -> None:
        async with side.alock(f"lock{n}", 10):
            pass

    yield Row("memoize, hit", side.load)
    yield Row("memoize with a scope, hit", side.load_scoped)
    yield Row("memoize with 100 tags, hit", side.load_wide)
    yield Row("memoize, miss", lambda _: side.load(take_unused()))
    yield from without_and_with_reads(url, Row("memoize, invalidate", side.invalidate))
    yield Row(
        "memoize, invalidate and load", lambda n: (side.invalidate(n), side.load(n))
    )
    yield Row("async memoize, hit", hit)
    yield Row("async memoize, miss", miss)
    yield Row("async memoize, invalidate", invalidate)
    for size in (10, 100):
        ids = [*range(size)]
        yield Row(f"memoize_many of {size}, hits", lambda _: side.load_many(ids))
        yield Row(
            f"memoize_many of {size}, one miss",
            lambda _: side.load_many([*ids[1:], take_unused()]),
        )
        yield Row(
            f"memoize_many of {size}, misses",
            lambda _: side.load_many([take_unused() for _ in ids]),
        )
    yield Row("lock", lock)
    yield Row("async lock", alock)
    yield Row("memoize with a tag, miss", lambda _: side.load_tagged(take_unused()))
    by_tag = Row("invalidate_tags", lambda n: side.invalidate_tag(f"user:{n}"))
    yield from without_and_with_reads(url, by_tag)
    yield add_reads(
        url, Row("memoize, invalidate_all", lambda _: side.invalidate_all())
    )


class PagesOnRedis:
    """ASGI middleware that caches every response, whatever its headers say."""

    def __init__(self, app: Any, url: str) -> None:
        self.app, self.client = app, redis.asyncio.from_url(url)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        key = b"page:%b?%b" % (scope["raw_path"], scope["query_string"])
        if found := await self.client.get(key):
            for message in pickle.loads(found):
                await send(message)
            return
        sent = []

        async def record(message: Any) -> None:
            sent.append(message)
            await send(message)

        await self.app(scope, receive, record)
        await self.client.set(key, pickle.dumps(sent), ex=TTL)


BODIES = {"2KB": make_text(2000).encode(), "200KB": make_text(200_000).encode()}


def call_fastapi(url: str | None) -> Rows:
    from fastapi import FastAPI, Response

    from meshcache.integrations.asgi import ResponseCache, cached

    async def page(size: str, n: int):
        return Response(BODIES[size], media_type="text/html")

    app = FastAPI()
    for n in range(30):
        app.get(f"/other{n}/{{size}}/{{n}}")(page)
    app.get("/page/{size}/{n}")(page if url else cached(ttl=TTL)(page))
    if url:
        app.add_middleware(PagesOnRedis, url=url)
    else:
        app.add_middleware(ResponseCache)
    headers = [(name.encode(), text.encode()) for name, text in BROWSER_HEADERS.items()]

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: Any) -> None:
        assert 200 == message.get("status", 200)

    async def request(size: str, n: int) -> None:
        path = f"/page/{size}/{n}"
        scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": "1.1",
            "method": "GET",
            "scheme": "http",
            "root_path": "",
            "path": path,
            "raw_path": path.encode(),
            "query_string": b"",
            "headers": headers.copy(),
        }
        await app(scope, receive, send)

    async def request_new(size: str, _: int) -> None:
        await request(size, take_unused())

    for size in BODIES:
        yield Row(f"@cached page of {size}, hit", partial(request, size))
        yield Row(f"@cached page of {size}, miss", partial(request_new, size))


def get_price(pk: int) -> int:
    return pk


def count_rows() -> int:
    return KEYS


def follow_models(depends_on: Any, by_row: type, whole: type) -> None:
    """Make one function depend on single rows of a model, and one on all of another."""
    prefix = depends_on.__module__
    price = meshcache.memoize(ttl=TTL, name=f"{prefix}.price")(get_price)
    count = meshcache.memoize(ttl=TTL, name=f"{prefix}.count")(count_rows)
    depends_on(by_row, arguments=lambda row: (row.id,))(price)(1)
    depends_on(whole)(count)()


def call_django_models(url: str | None) -> Rows:
    from django.db import connection, models, transaction

    from meshcache.integrations.django import depends_on

    sys.modules.setdefault("shop", types.ModuleType("shop"))

    def create_model() -> Any:
        meta = type("Meta", (), {"app_label": "shop"})
        body = {"__module__": "shop", "Meta": meta, "price": models.IntegerField()}
        model = type(f"Tea{take_unused()}", (models.Model,), body)
        with connection.schema_editor() as editor:
            editor.create_model(model)
        model.objects.bulk_create(model(price=n) for n in range(KEYS))
        return model

    by_row, whole, unlisted = create_model(), create_model(), create_model()

    def query(n: int) -> Any:
        return unlisted.objects.filter(pk=n).values().first()

    if url:
        client = redis.from_url(url)

        def forget(instance: Any, **_: Any) -> None:
            transaction.on_commit(lambda: client.delete(f"price:{instance.pk}"))

        models.signals.post_save.connect(forget, by_row)
        for model in (whole, unlisted):
            models.signals.post_save.connect(forget, model)
        read = partial(OnRedis(url).load, name="price", query=query)
    else:
        follow_models(depends_on, by_row, whole)
        memoize = meshcache.memoize(ttl=TTL, name=unlisted.__name__, identity="code")
        read = depends_on()(memoize(query))

    def save(rows: Sequence[Any], n: int) -> None:
        rows[n].price += 1
        rows[n].save()

    def update(_: int) -> None:
        by_row.objects.filter(pk=1).update(price=2)
        if url:
            client.incr("price:generation")

    for kind, model in ("with", by_row), ("without", whole):
        name = f"depends_on {kind} arguments, save"
        saves = Row(name, partial(save, [*model.objects.all()]))
        yield from without_and_with_reads(url, saves)
    yield from without_and_with_reads(url, Row("depends_on, QuerySet.update", update))
    yield Row("depends_on(), hit", read)
    yield Row("depends_on(), miss", lambda _: read(take_unused()))
    saves = Row("depends_on(), save", partial(save, [*unlisted.objects.all()]), read)
    yield from without_and_with_reads(url, saves)


def call_sqlalchemy_models(url: str | None) -> Rows:
    import sqlalchemy as sa
    from sqlalchemy import orm

    from meshcache.integrations.sqlalchemy import depends_on

    base, engine = orm.declarative_base(), sa.create_engine("sqlite://")

    def create_model(name: str) -> Any:
        columns = {
            "id": sa.Column(sa.Integer, primary_key=True),
            "price": sa.Column(sa.Integer),
        }
        return type(name, (base,), {"__tablename__": name, **columns})

    def save(session: Any, rows: Sequence[Any], n: int) -> None:
        rows[n].price += 1
        session.commit()
        if url:
            client.delete(f"price:{rows[n].id}")

    by_row, whole = (create_model(f"tea{take_unused()}") for _ in range(2))
    base.metadata.create_all(engine)
    if url:
        client = redis.from_url(url)
    else:
        follow_models(depends_on, by_row, whole)
    for kind, model in ("with", by_row), ("without", whole):
        with orm.Session(engine, expire_on_commit=False) as session:
            rows = [model(price=n) for n in range(KEYS)]
            session.add_all(rows)
            session.commit()
            name = f"sqlalchemy depends_on {kind} arguments, save"
            saves = Row(name, partial(save, session, rows))
            yield from without_and_with_reads(url, saves)
    engine.dispose()


GROUPS = (
    call_django_sizes,
    call_django_keys,
    call_django_batches,
    call_django_writes,
    call_django_pages,
    call_django_patterns,
    call_flask_caching,
    call_dogpile,
    call_limits,
    call_memoize,
    call_fastapi,
    call_django_models,
    call_sqlalchemy_models,
)

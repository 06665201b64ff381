"""Python libraries, each used through two servers. Prints what they returned as JSON.

Usage: python scenarios.py REDIS_PORT REDIS_PORT MEMCACHED_PORT MEMCACHED_PORT [hiredis]
"""

from __future__ import annotations

import asyncio
import json
import sys
from functools import partial
from io import BytesIO

REDIS = [f"redis://127.0.0.1:{port}/0" for port in sys.argv[1:3]]
MEMCACHED = [f"127.0.0.1:{port}" for port in sys.argv[3:5]]
KEYS = [f"key{number}" for number in range(12)]  # Enough that each host owns some.
HOUR = 3600


def connect_redis(**options):
    import redis

    return [redis.Redis.from_url(url, **options) for url in REDIS]


def connect_pymemcache():
    from pymemcache import Client

    return [Client(address, default_noreply=False) for address in MEMCACHED]


def redis_py(**options):
    a, b = connect_redis(**options)
    for key in KEYS:
        yield (
            a.get(key),
            a.set(key, 1, nx=True),
            b.set(key, 2, nx=True),
            b.mget(key, "no"),
        )
        yield a.pipeline().incr(key).get("no").execute()
        yield b.transaction(lambda pipe, key=key: (pipe.multi(), pipe.incr(key)), key)
        yield a.hset(f"h{key}", mapping={"a": 1}), b.hgetall(f"h{key}")
        with a.lock(f"lock{key}", timeout=HOUR) as lock:
            yield lock.extend(HOUR), round(b.ttl(lock.name) / HOUR), lock.reacquire()
            yield b.lock(lock.name).acquire(blocking=False)
    yield sorted(b.scan_iter())


def pymemcache():
    from pymemcache import Client

    a, b = map(Client, MEMCACHED)
    for key in KEYS:
        yield a.set(key, 1), a.incr(key, 2)
        value, token = b.gets(key)
        yield value, a.cas(key, 5, token), b.cas(key, 6, token)
        yield b.delete(key), b.get(key), a.get(key)


def open_django(backend, locations):
    from django.conf import settings
    from django.utils.module_loading import import_string

    if not settings.configured:
        settings.configure()
    return [import_string(backend)(location, {}) for location in locations]


def django_cache(backend, locations):
    a, b = open_django(f"django.core.cache.backends.{backend}", locations)
    for key in KEYS:
        yield a.get(key), a.add(key, 1), b.add(key, 2), b.incr(key), a.touch(key, None)
    yield a.set_many({"a": [1], "b": None}), b.delete(KEYS[0])
    yield b.get_many([*KEYS, "a", *(f"{number:040}" for number in range(2000))])
    yield a.clear(), b.get_many(KEYS)


def django_redis():
    a, b = open_django("django_redis.cache.RedisCache", REDIS)
    for key in KEYS:
        yield a.get(key), a.incr(key, ignore_key_check=True), b.decr(key, 5)
        yield a.expire(key, HOUR), round(b.ttl(key) / HOUR), a.persist(key), b.ttl(key)
        yield a.set(key, 1, nx=True), a.hset("hash", key, [1]), b.hlen("hash")
        with a.lock(f"lock{key}"):
            yield b.lock(f"lock{key}").acquire(blocking=False)
    yield sorted(a.keys("key*")), b.delete_pattern("key1*"), a.get_many(KEYS)


def flask_caching():
    from flask import Flask
    from flask_caching import Cache

    a, b = (
        Cache(Flask("app"), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
        for url in REDIS
    )
    for key in KEYS:
        yield a.get(key), a.add(key, [1]), b.add(key, 2), b.get(key), b.has(key)
    yield a.clear(), b.get_many(*KEYS)


def flask_session(kind, connect):
    from flask import Flask, session
    from flask_session import Session

    def visit():
        visits = session["visits"] = session.get("visits", 0) + 1
        if visits == 3:
            session.clear()
        return str(visits)

    apps = [Flask("app"), Flask("app")]
    for app, client in zip(apps, connect(), strict=True):
        app.config.update({"SESSION_TYPE": kind, f"SESSION_{kind.upper()}": client})
        Session(app)
        app.get("/")(visit)
    a, b = (app.test_client(use_cookies=False) for app in apps)
    for _ in KEYS:
        headers = {"Cookie": a.get("/").headers["Set-Cookie"].partition(";")[0]}
        yield [browser.get("/", headers=headers).text for browser in (b, a, b)]


def flask_limiter(urls, strategy):
    from flask import Flask, request
    from flask_limiter import Limiter

    apps, limiters = [Flask("app"), Flask("app")], []
    for app, url in zip(apps, urls, strict=True):
        options = {"storage_uri": url, "strategy": strategy, "key_prefix": strategy}
        limiters.append(
            Limiter(lambda: request.path, app=app, default_limits=["3/day"], **options)
        )
        app.get("/<key>")(lambda key: key)
    for key in KEYS:
        yield [app.test_client().get(f"/{key}").status_code for app in 2 * apps]
    if urls is REDIS:
        yield (
            limiters[0].storage.reset(),
            apps[1].test_client().get("/key0").status_code,
        )


def dogpile():
    from dogpile.cache import make_region

    options = {"distributed_lock": True, "thread_local_lock": False}
    a, b = (
        make_region().configure(
            "dogpile.cache.redis", arguments={"url": url, **options}
        )
        for url in REDIS
    )
    for key in KEYS:
        yield a.get_or_create(key, lambda: 1), b.get_or_create(key, lambda: 2)
        yield b.delete(key), a.get_or_create(key, lambda: 3)


def requests_cache():
    from requests.adapters import HTTPAdapter
    from requests_cache import CachedSession, RedisCache
    from urllib3 import HTTPResponse

    class Origin(HTTPAdapter):
        def send(self, request, **_):
            moved = {} if request.url.endswith("/") else {"Location": request.url + "/"}
            status = 302 if moved else 200
            raw = HTTPResponse(
                BytesIO(b"hi"),
                moved,
                status,
                preload_content=False,
                request_url=request.url,
            )
            return self.build_response(request, raw)

    a, b = (CachedSession(backend=RedisCache(connection=c)) for c in connect_redis())
    for session in (a, b):
        session.mount("http://", Origin())
    for key in KEYS:
        responses = [session.get(f"http://127.0.0.1/{key}") for session in (a, b)]
        yield [(response.text, response.from_cache) for response in responses]
    yield len(b.cache.responses), sorted(b.cache.redirects)
    yield a.cache.clear(), len(b.cache.responses), len(b.cache.redirects)


def celery_results():
    from celery import Celery

    a, b = (Celery(broker="memory://", backend=url) for url in REDIS)
    for key in KEYS:
        result = b.AsyncResult(key)
        yield result.state, a.backend.store_result(key, [key], "SUCCESS")
        yield result.get(timeout=60), result.forget(), a.AsyncResult(key).state


async def aiocache():
    from aiocache import Cache
    from aiocache.lock import OptimisticLock, RedLock

    a, b = map(Cache.from_url, REDIS)
    for key in KEYS:
        yield await a.get(key), await a.add(key, 1, ttl=HOUR), await b.increment(key)
        async with RedLock(a, key, HOUR), OptimisticLock(b, key) as lock:
            yield await lock.cas(7, ttl=HOUR), await b.exists(f"{key}-lock")
        yield await a.get(key), await b.exists(f"{key}-lock")


async def cashews():
    from cashews import Cache

    a, b = Cache(), Cache()
    for cache, url in zip((a, b), REDIS, strict=True):
        cache.setup(url, suppress=False, socket_timeout=60)

    async def work():
        return "passed"

    for key in KEYS:
        yield await a.set(key, [1], HOUR, tags=[key]), await b.get(key)
        yield await b.delete_tags(key), await a.get(key)
        async with a.lock(key, HOUR):
            yield await b.is_locked(key)
        for cache in (a, b, a):
            limit = cache.rate_limit(2, HOUR, action=lambda: "limited", key=key)
            yield await limit(work)()


MEMCACHED_URLS = [f"memcached://{address}" for address in MEMCACHED]
SCENARIOS = {
    "redis-py": redis_py,
    "redis-py, RESP2": partial(redis_py, protocol=2),
    "Django RedisCache": partial(django_cache, "redis.RedisCache", REDIS),
    "django-redis": django_redis,
    "Flask-Caching": flask_caching,
    "Flask-Session, Redis": partial(flask_session, "redis", connect_redis),
    "Flask-Limiter, Redis": partial(flask_limiter, REDIS, "fixed-window"),
    "dogpile.cache": dogpile,
    "requests-cache": requests_cache,
    "Celery results": celery_results,
    "aiocache": aiocache,
    "cashews": cashews,
    "pymemcache": pymemcache,
    "PyMemcacheCache": partial(django_cache, "memcached.PyMemcacheCache", MEMCACHED),
    "PyLibMCCache": partial(django_cache, "memcached.PyLibMCCache", MEMCACHED),
    "Flask-Session, Memcached": partial(flask_session, "memcached", connect_pymemcache),
    "Flask-Limiter, Memcached": partial(flask_limiter, MEMCACHED_URLS, "fixed-window"),
    "Flask-Limiter, sliding": partial(
        flask_limiter, MEMCACHED_URLS, "sliding-window-counter"
    ),
}


async def collect(steps):
    return [step async for step in steps]


def main():
    if "hiredis" not in sys.argv:
        sys.modules["hiredis"] = None  # As after a plain `pip install redis`.
    from redis.utils import HIREDIS_AVAILABLE

    assert ("hiredis" in sys.argv) == HIREDIS_AVAILABLE
    results = {}
    for name, scenario in SCENARIOS.items():
        steps = scenario()
        seen = asyncio.run(collect(steps)) if hasattr(steps, "asend") else steps
        results[name] = [repr(step) for step in seen]
        connect_redis()[0].flushdb()
        connect_pymemcache()[0].flush_all()
    print(json.dumps(results))


if __name__ == "__main__":
    main()

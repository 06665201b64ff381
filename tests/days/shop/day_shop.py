"""A small Django site for WSGI, ASGI and jobs: `python -m day_shop CALLS`.

Each page makes one kind of cache call, so its time is the time of that call. The file
`DAY_ENVIRONMENT` is read on import, as a `.env` file is, so a reload can change the
settings. With `DAY_REDIS`, everything is in the Redis at that URL instead.
"""

from __future__ import annotations

import json
import os
import sys
import time
from functools import cache
from pathlib import Path

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import KEY_PREFIX, SessionStore
from django.core.cache import caches
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import JsonResponse
from django.urls import path

os.environ.update(json.loads(Path(os.environ["DAY_ENVIRONMENT"]).read_text()))
REDIS = os.environ.get("DAY_REDIS")
TTL = 3600


class RedisPrices:
    """Redis behind the interface of `meshcache.Cache`, as far as the pages need it."""

    def __init__(self, name):
        import redis

        self._name, self._redis = name, redis.Redis.from_url(REDIS)

    def set_many(self, values, tags):
        self._redis.hset(self._name, mapping=values)
        self._redis.sadd(f"{self._name}:{tags[0]}", *values)

    def get_many(self, keys):
        found = zip(keys, self._redis.hmget(self._name, keys), strict=True)
        return {key: int(value) for key, value in found if value}

    def delete_many(self, keys):
        self._redis.hdel(self._name, *keys)

    def invalidate_tags(self, tag):
        if keys := self._redis.smembers(f"{self._name}:{tag}"):
            self.delete_many(keys)

    def clear(self):
        self._redis.delete(self._name)


@cache
def open_prices(name):
    if REDIS:
        return RedisPrices(name)
    import meshcache

    return meshcache.Cache(name, ttl=TTL)


def log_in(count):
    sessions = [SessionStore() for _ in range(count)]
    for session in sessions:
        session["user"] = 1
        session.create()
    return [session.session_key for session in sessions]


def log_out(keys):
    for key in keys:
        SessionStore(key).delete()


def read_sessions(keys):
    found = caches["sessions"].get_many([KEY_PREFIX + key for key in keys])
    return {key.removeprefix(KEY_PREFIX): data["user"] for key, data in found.items()}


def store_prices(name, keys, price, tag):
    open_prices(name).set_many(dict.fromkeys(keys, price), tags=[tag])


def read_prices(name, keys):
    return open_prices(name).get_many(keys)


def delete_prices(name, keys):
    open_prices(name).delete_many(keys)


def invalidate_tag(name, tag):
    open_prices(name).invalidate_tags(tag)


def clear_prices(name):
    open_prices(name).clear()


def create_counter(key):
    return caches["default"].add(key, 0)


def count(key):
    return caches["default"].incr(key)


def enqueue(calls, result_file):
    from day_tasks import run_task

    run_task.delay(calls, result_file)


def check_health():
    """Touch no cache, like the health checks of most sites."""
    package = sys.modules.get("meshcache")
    return {"pid": os.getpid(), "package": package and package.__path__[0]}


PAGES = {
    page.__name__: page
    for page in (
        *(log_in, log_out, read_sessions, create_counter, count, enqueue, check_health),
        *(store_prices, read_prices, delete_prices, invalidate_tag, clear_prices),
    )
}


def run_call(name, *arguments):
    began = time.monotonic()
    try:
        answer = {"result": PAGES[name](*arguments)}
    except Exception as error:  # noqa: BLE001 - the visitor judges it
        answer = {"error": f"{type(error).__name__}: {error}"}
    if PAGES[name] not in {enqueue, check_health}:
        answer["cache_time"] = time.monotonic() - began, name
    return answer


def serve_page(request, name):
    return JsonResponse(run_call(name, *json.loads(request.body)))


def describe_cache(name):
    if REDIS:
        backend = "django.core.cache.backends.redis.RedisCache"
        return {"BACKEND": backend, "LOCATION": REDIS, "KEY_PREFIX": name}
    return {"BACKEND": "meshcache.integrations.django.MeshCache", "LOCATION": name}


urlpatterns = [path("<name>", serve_page)]
settings.configure(
    SECRET_KEY="the key of an ordinary day",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    USE_I18N=False,
    INSTALLED_APPS=[] if REDIS else ["meshcache"],
    CACHES={
        name: describe_cache(name) | {"TIMEOUT": TTL}
        for name in ("default", "sessions")
    },
    SESSION_CACHE_ALIAS="sessions",
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"plain": {"format": "@%(created).2f %(levelname)s %(message)s"}},
        "handlers": {"log": {"class": "logging.StreamHandler", "formatter": "plain"}},
        "root": {"handlers": ["log"], "level": "INFO"},
    },
)
django.setup()
time.sleep(float(os.environ["DAY_IMPORT_SECONDS"]))
wsgi, asgi = WSGIHandler(), ASGIHandler()

if __name__ == "__main__":
    print(json.dumps([run_call(*call) for call in json.loads(sys.argv[1])]))

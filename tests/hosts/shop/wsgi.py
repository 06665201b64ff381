"""The Django application of the fault run. Its SQLite database is the truth.

A price is cached four ways, each with its own kind of invalidation: a delete, an
overwrite, a tag and a clear. Running this module creates the database.

`SHOP_SESSIONS` names another session engine. With `SHOP_SENTINELS`, the caches are in
the Redis that the Sentinels at those addresses watch, and with `SHOP_REDIS` in the one
at that URL. The latter has only the pages of the busiest hour, so that its workers do
not pay for importing meshcache.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import django
from django.conf import settings

REDIS = os.environ.get("SHOP_REDIS")
SENTINELS = [each.split(":") for each in os.environ.get("SHOP_SENTINELS", "").split()]
SESSIONS = os.environ.get("SHOP_SESSIONS", "cached_db")


def describe_cache(name):
    if REDIS:
        backend = "django_redis.cache.RedisCache"
        return {"BACKEND": backend, "LOCATION": REDIS, "KEY_PREFIX": name}
    if not SENTINELS:
        return {"BACKEND": "meshcache.integrations.django.MeshCache", "LOCATION": name}
    return {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": "redis://shop/0",
        "KEY_PREFIX": name,
        "OPTIONS": {
            "CLIENT_CLASS": "django_redis.client.SentinelClient",
            "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
            "SENTINELS": [(host, int(port)) for host, port in SENTINELS],
            "SENTINEL_KWARGS": {"socket_timeout": 0.3, "socket_connect_timeout": 0.3},
            "SOCKET_TIMEOUT": 1,
            "SOCKET_CONNECT_TIMEOUT": 1,
        },
    }


# meshcache imports each module with `depends_on` in the top-level package of the URLs.
# As `tests.hosts.shop`, every worker would thus import the helpers of other tests.
sys.path.append(str(Path(__file__).parents[1]))
settings.configure(
    SECRET_KEY="the key of the fault run",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF="shop." + ("rush_views" if REDIS else "views"),
    INSTALLED_APPS=[
        *(f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")),
        *(() if REDIS else ["meshcache"]),
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": os.environ["SHOP_DATABASE"],
            "CONN_MAX_AGE": None,
        }
    },
    CACHES={
        name: describe_cache(name) | {"TIMEOUT": None}
        for name in ("default", *(f"catalogue-{number}" for number in range(20)))
    },
    SESSION_ENGINE=f"django.contrib.sessions.backends.{SESSIONS}",
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"plain": {"format": "%(asctime)s %(process)d %(message)s"}},
        "handlers": {"log": {"class": "logging.StreamHandler", "formatter": "plain"}},
        "root": {"handlers": ["log"], "level": "INFO"},
    },
)
django.setup()

if __name__ == "__main__":
    from shop.views import create_database

    create_database()
else:
    from django.core.handlers.wsgi import WSGIHandler

    application = WSGIHandler()

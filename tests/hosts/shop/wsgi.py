"""The Django application of the fault run. Its SQLite database is the truth.

A price is cached four ways, each with its own kind of invalidation: a delete, an
overwrite, a tag and a clear. Running this module creates the database.
"""

from __future__ import annotations

import os

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="the key of the fault run",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF="tests.hosts.shop.views",
    INSTALLED_APPS=[
        *(f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")),
        "meshcache",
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
        name: {
            "BACKEND": "meshcache.integrations.django.MeshCache",
            "LOCATION": name,
            "TIMEOUT": None,
        }
        for name in ("default", *(f"catalogue-{number}" for number in range(20)))
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cached_db",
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
    from tests.hosts.shop.views import create_database

    create_database()
else:
    from django.core.handlers.wsgi import WSGIHandler

    application = WSGIHandler()

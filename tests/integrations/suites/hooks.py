"""Runs an ORM's own tests with the hooks, beside a function that has `depends_on`.

It is a module among Django's tests, and a plugin for SQLAlchemy's.
"""

import sys
from importlib import import_module

import meshcache
from meshcache.operations.frameworks import followed


def follow(orm):
    depends_on = import_module(f"meshcache.integrations.{orm}").depends_on
    depends_on()(meshcache.memoize(name="one")(lambda: 1))()
    assert f"orm.{orm}" in followed


def pytest_collection_finish():
    follow("sqlalchemy")


if "django.db.models" in sys.modules:
    follow("django")

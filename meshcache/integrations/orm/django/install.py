"""The `install` of the hooks in Django; see `changes`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django import VERSION
from django.conf import settings
from django.db import close_old_connections, connections
from django.db.backends.utils import CursorWrapper
from django.db.models.signals import class_prepared
from django.db.transaction import Atomic

from meshcache.integrations.orm.django import routers, rows
from meshcache.integrations.orm.django.connections import HOOKS, get_tracker
from meshcache.integrations.orm.django.schema import get_schema
from meshcache.integrations.orm.hooks import (
    install_hooks,
    require_names,
    require_parameters,
)
from meshcache.operations.loads.hooks import around_loads


@contextmanager
def _close_connections() -> Iterator[None]:
    """Release the connections of a background load, as Django does after a request."""
    if not settings.configured:
        yield
        return
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


def install() -> None:
    """Follow Django's statements, transactions and rows.

    Raises:
        ImportError, AttributeError: this version of Django is not supported.
    """
    around_loads(_close_connections)
    # This runs unasked, so pip has not checked Django's version.
    if VERSION < (4, 1):
        raise ImportError("its transactions can be followed from 4.1 on")
    require_names(Atomic(None, savepoint=False, durable=False), "_from_testcase")
    require_parameters(
        CursorWrapper, "_execute_with_wrappers", "self sql params many executor"
    )
    install_hooks([*HOOKS, *routers.HOOKS, *rows.HOOKS])
    class_prepared.connect(get_schema.reset)
    class_prepared.connect(routers.add_model)
    routers.add_models()
    if settings.configured:
        for connection in connections.all(initialized_only=True):
            get_tracker(connection)

"""Which key functions a task may call itself, without the ORM's thread."""

from __future__ import annotations

import hashlib
import threading
from contextvars import ContextVar
from functools import partial
from urllib.parse import quote

import pytest

from meshcache.integrations.backends.key_functions import is_same_in_all_threads

MAX_LENGTH = 200
tenant = ContextVar("tenant")
local = threading.local()
assigned_later = None


def shorten(key):
    return hashlib.md5(key.encode()).hexdigest() if len(key) > MAX_LENGTH else key


def import_connection(key):
    from django.db import connection

    return connection.schema_name + key


def close_over(state):
    return lambda key: state.name + key


@pytest.mark.parametrize(
    "function",
    [
        shorten,
        lambda key, prefix=None: ":".join(map(str, [prefix, quote(shorten(key))])),
        lambda key: f"{tenant.get()}:{key}",
    ],
)
def test_a_function_that_only_computes_is_recognized(function):
    assert is_same_in_all_threads(function)


@pytest.mark.parametrize(
    "function",
    [
        lambda key: local.name + key,
        lambda key: shorten("".join(local.name + part for part in key)),
        lambda key, state=local: state.name + key,
        lambda key: threading.current_thread().name + key,
        lambda key: globals()["local"].name + key,
        lambda key: assigned_later.name + key,
        lambda key: import_connection(shorten(key)),
        close_over(local),
        partial(getattr, local),
    ],
)
def test_a_function_that_can_reach_its_thread_is_not(function):
    assert not is_same_in_all_threads(function)

"""A load that fails or is private does not harm other callers."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import Context
from dataclasses import dataclass
from subprocess import CalledProcessError
from threading import Event

import pytest

import meshcache
from meshcache.engine.requests.loads import LoadServer
from meshcache.operations.loads import lease
from meshcache.runtime.loading.chain import skip_store
from meshcache.runtime.loading.failures import error_of, failure_of
from tests.conftest import PATIENCE


class HttpError(Exception):
    def __init__(self, *, status, detail=None):
        super().__init__(f"status {status}")
        self.status, self.detail = status, detail


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


@pytest.mark.parametrize(
    "error",
    [
        HttpError(status=404, detail={"id": 7}),
        HttpError(status=503, detail=ConnectionError("refused")),
        FrozenError(code=3),
        FileNotFoundError(2, "No such file", "/etc/shop"),
        CalledProcessError(1, ["ls"], b"output"),
        json.JSONDecodeError("bad", "{", 1),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_copied_exception_has_its_class_message_and_attributes(error):
    copy = error_of(failure_of(error))

    assert (type(error), str(error), error.args) == (type(copy), str(copy), copy.args)
    assert repr(vars(error)) == repr(vars(copy))


@pytest.mark.parametrize(("detail", "expected_loads"), [("gone", 1), (object(), 3)])
def test_waiters_get_the_exception_type(spot, together, until, detail, expected_loads):
    caches, key, loads = [spot.cache(), spot.far()], spot.key(), []

    def load():
        loads.append(1)
        until(lambda: len(loads) > 1 or spot.waiting() == 2)
        raise HttpError(status=404, detail=detail)

    errors = together(3, lambda index: caches[index % 2].get_or_load(key, load))

    assert {(HttpError, 404, detail)} == {(type(e), e.status, e.detail) for e in errors}
    assert expected_loads == len(loads)


@pytest.mark.slow
def test_a_remote_waiter_gets_a_failure_that_comes_while_it_asks_again(
    pair, name, owned_by, until, monkeypatch
):
    key, loads = owned_by(pair[0], name), []
    acquire, asks_again = LoadServer._acquire, Event()

    def load():
        loads.append(1)
        asks_again.wait(PATIENCE)
        raise LookupError("gone")

    def let_the_load_end_first(server, request):
        if request.awaited.latest:
            asks_again.set()
            wait([holder], PATIENCE)
        acquire(server, request)

    monkeypatch.setattr(LoadServer, "_acquire", let_the_load_end_first)
    with ThreadPoolExecutor() as pool:
        holder = pool.submit(pair[0].cache(name).get_or_load, key, load)
        until(lambda: loads)
        with pytest.raises(LookupError, match="gone"):
            pair[1].cache(name).get_or_load(key, load)

    assert asks_again.is_set()
    assert [1] == loads


def test_a_failure_without_waiters_is_not_formatted(solo, name, monkeypatch):
    monkeypatch.setattr(lease, "failure_of", lambda *_: pytest.fail("formatted"))

    with pytest.raises(ZeroDivisionError):
        solo.cache(name).get_or_load(1, lambda: 1 / 0)


@pytest.mark.parametrize("reason", ["private", "tag"])
def test_a_waiter_gets_no_private_or_invalidated_result(spot, until, reason):
    cache, key, waiters = spot.cache(), spot.key(), []

    def load():
        if reason == "private":
            cache.get_or_load("inner", skip_store)
        else:
            meshcache.tag("row")
            cache.invalidate_tags("row")
        call = spot.far().get_or_load, key, lambda: "right"
        waiters.append(pool.submit(Context().run, *call))  # It is no part of this load.
        until(lambda: spot.waiting() == 1)
        return "wrong"

    with ThreadPoolExecutor() as pool:
        assert "wrong" == cache.get_or_load(key, load)

    assert "right" == waiters[0].result() == cache.get(key, "right")


def test_entries_that_no_longer_decode_are_replaced(spot):
    one, *many = keys = spot.keys(3)
    spot.cache(codec="bytes").set_many(dict.fromkeys(keys, b"\xc7"))
    cache, loads = spot.cache(near_ttl=0), []

    def load(missing):
        loads.append(missing)
        return dict.fromkeys(missing, "new")

    for _ in range(2):
        cache.get_or_load(one, lambda: load([one])[one])
        cache.get_or_load_many(many, load)

    assert [[one], many] == loads
    assert dict.fromkeys(keys, "new") == spot.far().get_many(keys)

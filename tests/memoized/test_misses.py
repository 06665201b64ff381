"""A function that never hits says why, once."""

from __future__ import annotations

from dataclasses import dataclass, field
from uuid import uuid4

import pytest

from tests.memoized import test_contents
from tests.memoized.test_contents import Shop, memoize, memoize_many

cache = test_contents.cache


@dataclass
class Request:
    text: str = "tea"
    id: object = field(default_factory=uuid4)
    offset: int = 0
    calls: int = field(default=0, init=False)

    def count(self, calls):
        self.calls = calls
        return self


@pytest.mark.parametrize("decorate", [memoize, memoize_many])
@pytest.mark.parametrize(
    ("make", "path"),
    [
        (lambda _: Request(), "value.id"),
        (lambda n: [Request(id=0), Request(id=n)], "value[-1].id"),
        (lambda n: Request(id=0).count(n), "value.calls"),
    ],
)
def test_the_part_that_always_differs_is_named(cache, caplog, decorate, make, path):
    cached = decorate(cache, lambda keys, value: dict.fromkeys(keys))
    for number in range(210):
        cached((1,), make(number))

    (message,) = caplog.messages
    assert f"no hit in 100 calls, and {path} differed" in message


@pytest.mark.parametrize(
    "make",
    [
        lambda n: (n, "en"),
        lambda n: (uuid4(), n + 0.5),
        lambda n: (Shop(f"{n}"), Request(f"{n}", id=0)),
        lambda n: (f"{n}", [1.5]),
        lambda n: (Request(id=n // 2), 1),
        lambda n: (Request(id=0, offset=20 * n), 1),
    ],
)
def test_a_cold_cache_and_a_function_with_hits_say_nothing(cache, caplog, make):
    cached = memoize(cache, lambda a, b: 1)
    for number in range(210):
        cached(*make(number))

    assert [] == caplog.messages


def test_one_result_that_was_not_stored_hides_no_warning(cache, caplog):
    def search(request):
        if request.offset:
            cache.clear()

    cached = memoize(cache, search)
    for number in range(210):
        cached(Request(offset=number == 0))

    (message,) = caplog.messages
    assert "request.id differed" in message

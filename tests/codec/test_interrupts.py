"""An exception that is not ours may be raised at any moment.

A signal handler that keeps a time limit raises it, or another thread. It arrives as
itself and leaves nothing behind.

A tracer raises it at each line in turn that the codec runs, in one run after another.
"""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass
from enum import Enum
from functools import partial

import pytest

from meshcache.codec.keys import decode_key, encode_key
from meshcache.codec.types import register
from meshcache.codec.values import codec
from meshcache.errors import MeshCacheError
from meshcache.memoized.return_types import codec_for


class TimeLimitExceeded(Exception):
    """What Celery's soft time limit is: an exception like any other."""


class Color(Enum):
    RED = 1


@dataclass
class Point:
    x: object


class Session:
    def __init__(self, token):
        self.token = token

    def __eq__(self, other):
        return self.token == other.token

    __hash__ = None


class Told:
    def __cache_key__(self):
        return 7


class Shop(Told):
    def price(self, n):
        return n


@pytest.fixture(scope="module", autouse=True)
def _known():
    register(Session, name="interrupted", encode=lambda one: one.token, decode=Session)


def load() -> Point: ...


def at_each_line(do):
    """Run *do* again and again, with the exception at one line after the other.

    Yields what each run came to.
    """
    count = raise_at = 0

    def trace(frame, event, _argument):
        nonlocal count
        file = frame.f_code.co_filename
        if "codec" not in file and "memoized" not in file:
            return None
        count += event == "line"
        if event == "line" and count == raise_at:
            raise TimeLimitExceeded
        return trace

    before = sys.gettrace()
    while count >= raise_at:
        count, raise_at = 0, raise_at + 1
        sys.settrace(trace)
        try:
            result = do()
        except TimeLimitExceeded:
            result = TimeLimitExceeded
        except MeshCacheError as error:
            result = error
        finally:
            sys.settrace(before)
        yield result


VALUE = [(1, {"a": {2}}), Color.RED, Point("x"), Session("t"), 2**80, "\udc80"]
ENCODE = {
    "msgpack": codec_for(load, codec("msgpack")),
    "pickle": codec("pickle"),
}


@pytest.mark.parametrize("name", ENCODE)
def test_interrupt_during_encoding_propagates(name):
    codec = ENCODE[name]
    data = codec.encode(VALUE)

    results = list(at_each_line(partial(codec.encode, VALUE)))

    assert {data, TimeLimitExceeded} == set(results)
    assert data == results[-1] == codec.encode(VALUE)


@pytest.mark.parametrize("name", ENCODE)
def test_interrupt_during_decoding_propagates(name):
    codec = ENCODE[name]
    data = codec.encode(VALUE)

    results = list(at_each_line(partial(codec.decode, data)))

    assert TimeLimitExceeded in results
    assert all(result in (VALUE, TimeLimitExceeded) for result in results)
    assert VALUE == results[-1] == codec.decode(data)


def test_interrupt_during_key_encoding_propagates():
    key = (Told(), Color.RED, {"a": 1.5})
    expected = encode_key(key)

    assert {expected, TimeLimitExceeded} == set(at_each_line(lambda: encode_key(key)))

    plain = encode_key((Color.RED, {"a": 1.5}))
    results = list(at_each_line(lambda: decode_key(plain)))
    assert all(one in ((Color.RED, {"a": 1.5}), TimeLimitExceeded) for one in results)


def test_interrupt_during_annotation_lookup_propagates():
    data = codec_for(load, codec("msgpack")).encode(Point(1))

    def first_time():
        return codec_for(load, codec("msgpack")).encode(Point(1))

    assert {data, TimeLimitExceeded} == set(at_each_line(first_time))


def test_interrupt_during_cache_key_call_propagates(solo, name):
    price = solo.cache(name).memoize(Shop.price)
    price(Shop(), 1)
    results = set(at_each_line(lambda: price(Shop(), 1)))

    assert {1, TimeLimitExceeded} == results


def test_unsupported_value_error_is_not_mistaken_for_an_interrupt():
    results = list(at_each_line(lambda: codec("msgpack").encode([1, {2: object()}])))

    assert "type object" in str(results[-1])
    assert all(one is TimeLimitExceeded or "type object" in str(one) for one in results)


@pytest.mark.slow
def test_exception_from_a_signal_handler_propagates():
    rows = [{"id": i, "at": (i, str(i))} for i in range(10_000)]
    codec = ENCODE["msgpack"]
    raised = []

    def over(*_):
        raised.append(True)
        raise TimeLimitExceeded

    def encode_until_the_alarm(seconds):
        raised.clear()
        signal.setitimer(signal.ITIMER_REAL, seconds)
        while not raised:
            codec.encode(rows)

    before = signal.signal(signal.SIGALRM, over)
    try:
        for turn in range(1, 9):
            with pytest.raises(TimeLimitExceeded):
                encode_until_the_alarm(turn * 0.001)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)

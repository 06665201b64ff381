"""Encoding a loader's exception, and restoring it in another process."""

from __future__ import annotations

import builtins

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.engine.ops import Failure
from meshcache.errors import LoadError, LoadTimeout, RecursiveLoad
from meshcache.runtime.loading.failures import (
    BUILTIN,
    MAX_MESSAGE,
    MAX_STATE_BYTES,
    MAX_TRACEBACK,
    error_of,
    failure_of,
    index_by_name,
)
from meshcache.wire.frames import FrameCodec
from meshcache.wire.messages import LeaseRelease, LoadLease


class Mine(Exception):
    pass


class Unspeakable(Exception):
    def __str__(self):
        raise KeyError("no words")


def raised(error):
    """Return *error* with a traceback, as one that was raised has."""
    with pytest.raises(type(error)) as caught:
        raise error
    return caught.value


def sent(failure):
    """Return *failure* as it comes out at the other end of a connection."""
    frames = FrameCodec("c")
    message = LeaseRelease(1, LoadLease(0, 1, 1), b"c\0k", *failure)
    return Failure(*frames.decode(frames.encode(message))[3:])


@given(
    st.sampled_from([KeyError, ValueError, ZeroDivisionError, RuntimeError]),
    st.lists(st.one_of(st.integers(), st.text(), st.none(), st.binary()), max_size=4),
)
def test_builtin_exception_keeps_its_type_and_arguments(kind, arguments):
    error = error_of(sent(failure_of(raised(kind(*arguments)))))

    assert kind is type(error)
    assert tuple(arguments) == error.args
    assert "in raised" in error.__cause__.remote_traceback


def test_a_failure_from_an_earlier_release_needs_a_listed_class():
    failure = sent(failure_of(raised(Mine("x", 7))))._replace(traceback="Traceback")

    assert Mine is type(error_of(failure, index_by_name([Mine])))
    other = error_of(failure, index_by_name([Unspeakable]))
    assert LoadError is type(other)
    assert f"{__name__}:Mine" == other.type_name
    assert "('x', 7)" == other.remote_message


def test_listing_classes_keeps_builtin_ones_available():
    failure = failure_of(raised(KeyError("k")))

    assert KeyError is type(error_of(failure, index_by_name([Mine])))
    assert KeyError is type(error_of(failure, {}))


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, GeneratorExit])
def test_base_exception_becomes_a_load_error(kind):
    assert LoadError is type(error_of(sent(failure_of(raised(kind(3))))))
    assert {} == index_by_name([kind])


def test_exception_with_unserializable_arguments_becomes_a_load_error():
    for argument in (object(), "x" * (MAX_STATE_BYTES + 1)):
        error = error_of(sent(failure_of(raised(ValueError(argument)))))

        assert LoadError is type(error)
        assert "builtins:ValueError" == error.type_name


def test_long_texts_are_truncated_keeping_the_end_of_the_traceback():
    def deep(n):
        if n:
            deep(n - 1)
        raise ValueError("x" * 100_000)

    with pytest.raises(ValueError, match="x") as caught:
        deep(200)
    failure = failure_of(caught.value)

    assert MAX_MESSAGE == len(failure.message)
    text = error_of(failure).remote_traceback
    assert len(text) <= MAX_TRACEBACK
    assert "raise ValueError" in text
    sent(failure)


def test_exception_with_a_broken_str_is_still_passed_on():
    failure = sent(failure_of(raised(Unspeakable("x"))))

    assert "its __str__ raised KeyError" in failure.message
    assert Unspeakable is type(error_of(failure))


@pytest.mark.parametrize("kind", [RecursiveLoad, LoadTimeout])
def test_meshcache_errors_keep_their_type(kind):
    error = error_of(sent(failure_of(raised(kind(kind.__name__, "because")))))

    assert kind is type(error)
    assert "because" in error.remote_message


def test_a_name_from_the_wire_is_never_looked_up():
    for name in ("os:system", "builtins:eval", "builtins:object", "", "x", ":"):
        error = error_of(Failure(name, "message", "", b"\xc0"))

        assert LoadError is type(error)


def test_corrupt_arguments_become_a_load_error():
    for garbage in (b"\xff\xff", b"\x01", b"\xc1"):
        error = error_of(Failure("builtins:KeyError", "message", "", garbage))

        assert type(error) in {LoadError, KeyError}
        assert garbage == b"\x01" or LoadError is type(error)


def test_every_builtin_exception_resolves_by_its_wire_name():
    for kind in BUILTIN.values():
        assert issubclass(kind, Exception)
        assert getattr(builtins, kind.__name__) is kind


def test_load_error_contains_the_loaders_traceback():
    error = LoadError("shop:OutOfStock", "no tea", "Traceback...")

    assert "shop:OutOfStock: no tea\n\nwhere the loader ran:\nTraceback..." == str(
        error
    )
    assert "a:B: c" == str(LoadError("a:B", "c"))

"""Invalidating needs neither the ignored arguments nor the name of the cache."""

from __future__ import annotations

from functools import wraps
from itertools import count

import pytest

import meshcache
from meshcache import MISSING
from meshcache.memoized.handles import IgnoringOptions
from meshcache.operations.options import MemoizeOptions
from meshcache.testing import isolated

SESSION = object()
loads = count()


@pytest.fixture(autouse=True)
def _node():
    with isolated():
        yield


def memoize(function, **options):
    return meshcache.memoize(ignore=["session"], identity="code", **options)(function)


def first(session, user_id, fields=0):
    return next(loads)


def positional(session, /, user_id):
    return next(loads)


def last(user_id, *rest, session, **named):
    return next(loads)


def pass_through(function):
    @wraps(function)
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


def supply_session(function):
    return wraps(function)(lambda *args, **kwargs: function(SESSION, *args, **kwargs))


def call_by_position(function, user_id):
    return function(SESSION, user_id)


def call_by_keyword(function, user_id):
    return function(user_id=user_id, session=SESSION)


def call_without_session(function, user_id):
    return function(user_id=user_id)


@pytest.mark.parametrize(
    ("function", "options", "call"),
    [
        (first, {}, call_by_position),
        (first, {"key": lambda session, user_id: user_id}, call_by_position),
        (positional, {}, call_by_position),
        (last, {}, call_by_keyword),
        (pass_through(first), {}, call_by_keyword),
        (supply_session(first), {}, call_without_session),
        (supply_session(first), {"key": lambda user_id: user_id}, call_without_session),
    ],
)
def test_keywords_select_a_result_without_the_ignored_arguments(
    do, function, options, call
):
    function = memoize(function, **options)
    seven, eight = call(function, 7), call(function, 8)

    assert seven == do(function, "peek", user_id=7)
    assert do(function, "invalidate", user_id=7) is True

    assert do(function, "peek", user_id=7) is MISSING
    assert seven != call(function, 7)
    assert eight == call(function, 8)


def test_a_positional_call_beneath_a_decorator_is_invalidated_by_keywords():
    function = memoize(pass_through(first))
    old = function(SESSION, 7)

    function.invalidate(user_id=7)

    assert old != function(SESSION, 7)


def test_a_bound_method_needs_no_ignored_argument():
    class Users:
        @meshcache.memoize(ignore=["self", "session"], identity="code")
        def find(self, session, user_id):
            return user_id

    Users().find(SESSION, 7)

    assert 7 == Users.find.peek(user_id=7)
    assert Users().find.invalidate(user_id=7)


@pytest.mark.parametrize(
    ("helper", "args", "kwargs"),
    [
        ("invalidate", (7,), {}),
        ("invalidate", (), {}),
        ("peek", (), {"user": 7}),
        ("refresh", (), {"user_id": 7}),
    ],
)
def test_other_missing_arguments_are_still_errors(helper, args, kwargs):
    with pytest.raises(TypeError, match="argument"):
        getattr(memoize(first), helper)(*args, **kwargs)


@pytest.mark.parametrize("helper", ["invalidate", "peek"])
@pytest.mark.parametrize(
    "function",
    [lambda session, page=1, *, log: page, lambda session, log, *pages: pages],
)
def test_a_value_is_not_taken_for_an_ignored_argument(helper, function):
    options = {"ignore": ["session", "log"], "identity": "code", "name": "pages"}
    function = meshcache.memoize(**options)(function)

    with pytest.raises(TypeError, match="log"):
        getattr(function, helper)(7)


def test_some_ignored_arguments_may_be_given():
    @meshcache.memoize(ignore=["session", "log"], identity="code")
    def find(session, page=1, *, log):
        return page

    find(SESSION, 7, log=None)

    assert 7 == find.peek(SESSION, 7) == find.peek(SESSION, page=7)


@pytest.mark.parametrize(
    "key",
    [
        lambda session, user_id: f"{session}:{user_id}",
        lambda session, user_id: (getattr(session, "alias", ""), user_id),
        lambda session, user_id: (bool(session), user_id),
        lambda session, user_id: (session == "main", user_id),
    ],
)
def test_an_ignored_argument_that_the_key_uses_is_required(key):
    with pytest.raises(TypeError, match="session; pass it"):
        memoize(first, key=key).invalidate(user_id=7)


def test_the_package_invalidates_the_tags_of_its_functions(do):
    function = memoize(first, tags=lambda _, user_id, __: [f"user:{user_id}"])
    seven, eight = function(SESSION, 7), function(SESSION, 8)

    do(meshcache, "invalidate_tags", "user:7")

    assert seven != function(SESSION, 7)
    assert eight == function(SESSION, 8)


def test_type_checkers_know_the_same_options_with_and_without_ignore():
    assert (
        MemoizeOptions.__annotations__.keys() == IgnoringOptions.__annotations__.keys()
    )

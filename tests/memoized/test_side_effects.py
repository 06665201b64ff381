"""A call makes its key once, and a function may change its own arguments."""

from __future__ import annotations

import asyncio
import gc
import warnings
from array import array
from collections import OrderedDict, deque
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, wraps
from uuid import UUID

import pytest

from meshcache.codec import readings
from meshcache.config.setting import DefaultTimeout
from meshcache.memoized import suspensions
from meshcache.testing import isolated, time_travel
from tests.memoized import test_contents
from tests.memoized.generated_calls import Box, Sealed
from tests.memoized.test_contents import memoize, memoize_many

cache = test_contents.cache


class Row:
    """Like a row of an ORM, it has to be loaded again after a commit."""

    def __init__(self):
        self.id, self.reads = 7, 0

    def __cache_key__(self):
        self.reads += 1
        return self.id

    def commit(self):
        del self.id


PLACES = {
    "directly": lambda row: row,
    "in a list": lambda row: [row],
    "in a tuple": lambda row: (row, 1.5),
    "as the key of a dict": lambda row: {row: 1, "other": 2},
    "in a dataclass": Box,
    "in a frozen dataclass": Sealed,
}


def finish(result):
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("decorate", [memoize, memoize_many])
@pytest.mark.parametrize("place", PLACES)
def test_a_call_asks_an_object_for_its_key_once(cache, place, decorate, is_async):
    def save(keys, _argument):
        loads.append(rows[-1].commit())
        return dict.fromkeys(keys)

    async def asave(keys, argument):
        await asyncio.sleep(0)
        result = save(keys, argument)
        await asyncio.sleep(0)
        return result

    cached, rows, loads = decorate(cache, asave if is_async else save), [], []
    for _ in range(3):
        rows.append(Row())
        finish(cached((1,), PLACES[place](rows[-1])))

    assert ([1, 1, 1], 1) == ([row.reads for row in rows], len(loads))


@pytest.mark.parametrize("argument", [1, [1], "t" * 5000])
@pytest.mark.parametrize("function", [lambda self, x: 1, lambda self, *more: 1])
def test_a_method_asks_self_for_its_key_once(cache, function, argument):
    cached, rows = memoize(cache, function), [Row() for _ in range(4)]
    for row in rows:
        cached(row, argument)

    assert [1] * 4 == [row.reads for row in rows]


class Repository:
    @classmethod
    def __cache_key__(cls):
        return Row()


def test_the_key_of_a_class_may_contain_an_object_with_a_key(cache):
    cached = memoize(cache, lambda cls: 1)

    assert (1, 1) == (cached(Repository), cached(Repository))
    assert 1 == cached.cache_info().misses


def test_a_hit_of_a_decorated_async_method_does_not_watch_self(cache, monkeypatch):
    async def find(self):
        return 1

    @wraps(find)
    async def decorated(*args):
        return await find(*args)

    cached = memoize(cache, decorated)
    finish(cached(Row()))
    monkeypatch.setattr(readings, "_read_parts", None)

    assert 1 == finish(cached(Row()))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_key_function_runs_once(cache, is_async):
    async def acommit(row):
        row.commit()

    function, row = acommit if is_async else Row.commit, Row()
    cached = memoize(cache, function, key=lambda row: Box(row.__cache_key__()))
    finish(cached(row)), finish(cached(Row()))

    assert (1, 1) == (row.reads, cached.cache_info().misses)


@dataclass(slots=True)
class Visit:
    shop: object

    def __cache_key__(self):
        return f"visit to {self.shop.item}"


@pytest.mark.parametrize("decorate", [memoize, memoize_many])
def test_an_object_that_gets_another_key_meanwhile_stores_nothing(cache, decorate):
    async def locate(keys, visits):
        await asyncio.sleep(0)
        return dict.fromkeys(keys, visits[0].shop.item)

    async def main():
        await cached((0,), [visit := Visit(Box("Oslo"))])
        call = asyncio.create_task(cached((1,), [visit]))
        await asyncio.sleep(0)
        visit.shop.item = "Rome"
        return await call, await cached((1,), [Visit(Box("Oslo"))])

    cached = decorate(cache, locate)

    assert ({1: "Rome"}, {1: "Oslo"}) == asyncio.run(main())


class Account:
    def __init__(self, number):
        self.id, self.parts = number, [number]

    @property
    def pk(self):
        return self.id, *self.parts

    def __cache_key__(self):
        return self.pk


@pytest.mark.parametrize(
    "change",
    [lambda self: vars(self).update(id=UUID(int=2)), lambda self: self.parts.append(2)],
)
def test_a_key_that_changes_behind_a_property_stores_nothing(cache, change):
    cached = memoize(cache, change)
    cached(Account(UUID(int=1))), cached(Account(UUID(int=1)))

    assert 2 == cached.cache_info().misses


def test_a_key_that_changes_while_a_part_expires_stores_nothing(cache):
    def move(visit):
        visit.shop.row.commit()
        visit.shop = Box("Rome")

    cached = memoize(cache, move)
    for shop in (Box("Oslo"), Box("Oslo")):
        shop.row = Row()
        cached(Visit(shop))

    assert 2 == cached.cache_info().misses


@pytest.mark.parametrize("wrap", [lambda part: part, lambda part: (part,)])
def test_an_object_may_have_a_part_whose_class_is_unhashable(cache, wrap):
    class Comparable(type):
        __hash__ = None

    def rename(chat, name):
        part.name = name

    part, chat = Comparable("Part", (), {})(), Chat(lambda _turns: part.name)
    chat.part, cached = wrap(part), memoize(cache, rename)
    for name in ("same", "same", "other", "other"):
        part.name = "same"
        cached(chat, name)

    assert (1, 3) == cached.cache_info()[:2]


class History:
    def __init__(self, items):
        self.items = items

    @cached_property
    def summary(self):
        return "short"

    def __cache_key__(self):
        return repr(self.items)


class Chat:
    def __init__(self, wrap):
        self.turns, self.wrap = [{"content": "hello"}], wrap

    def __cache_key__(self):
        return self.wrap(self.turns)


def replace_items(history):
    assert history.summary
    del history.summary
    history.items = "other"


@pytest.mark.parametrize(
    ("items", "change"),
    [
        ([0] * 101, lambda self: self.items.append(1)),
        (deque([0]), lambda self: self.items.append(1)),
        (OrderedDict(a=0), lambda self: self.items.update(a=1)),
        (array("b", [0]), lambda self: self.items.append(1)),
        (([0],), lambda self: self.items[0].append(1)),
        ([{"n": n} for n in range(30)], lambda self: self.items[-1].update(n=0)),
        ("first", replace_items),
    ],
)
def test_a_key_that_changes_where_nothing_watches_stores_nothing(cache, items, change):
    cached = memoize(cache, change)
    for history in (History(deepcopy(items)), History(deepcopy(items))):
        assert history.summary
        cached(history)

    assert 2 == cached.cache_info().misses


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("wrap", [list, lambda turns: ("model", turns), Sealed])
def test_a_change_inside_the_result_of_cache_key_stores_nothing(cache, wrap, is_async):
    def answer(chat):
        chat.turns[-1]["content"] += "!"

    async def aanswer(chat):
        answer(chat)

    cached = memoize(cache, aanswer if is_async else answer)
    finish(cached(Chat(wrap))), finish(cached(Chat(wrap)))

    assert 2 == cached.cache_info().misses


def test_another_tasks_change_to_what_a_key_function_reads_stores_nothing(cache):
    @cache.memoize(key=len, name="count")
    async def count(items):
        started.set()
        await changed.wait()
        return len(items)

    async def main():
        call = asyncio.create_task(count(items := [*first]))
        await started.wait()
        items.append(None)
        changed.set()
        return await call, await count(first)

    first = [UUID(int=number) for number in range(300)]
    started, changed = asyncio.Event(), asyncio.Event()

    assert (301, 300) == asyncio.run(main())


def test_an_async_function_takes_a_tree_with_links_to_its_root(cache):
    @cache.memoize(key=lambda node: node["id"])
    async def count_children(node):
        await asyncio.sleep(0)
        return len(node["children"])

    root = {"id": 1}
    root["children"] = [{"parent": root}, {"parent": root}]

    assert 2 == asyncio.run(count_children(root))


@pytest.mark.slow
def test_a_function_that_commits_leaves_no_transaction_open(cache):
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from sqlalchemy.orm import Session, declarative_base

    columns = {"id": sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)}
    members = {"__tablename__": "users", "__cache_key__": lambda self: self.id}
    user = type("User", (declarative_base(),), columns | members)
    user.metadata.create_all(engine := sqlalchemy.create_engine("sqlite://"))
    cached = memoize(cache, lambda session, row: session.commit(), ignore=["session"])

    with Session(engine) as session:
        session.add(row := user(id=7))
        for place in PLACES.values():
            cached(session, place(row))
            assert not session.in_transaction()
            session.commit()
    engine.dispose()


async def stream(messages):
    for _ in range(500):
        await asyncio.sleep(0)
        messages[-1]["content"] += "word "
    messages.append({"content": "done"})
    await asyncio.sleep(0)


async def stream_in_group(messages):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait_for(stream(messages), 60))


RUNNERS = {
    "await": stream,
    "wait_for": lambda messages: asyncio.wait_for(stream(messages), 60),
    "gather": lambda messages: asyncio.gather(stream(messages), asyncio.sleep(0)),
    "task group": stream_in_group,
}


@pytest.mark.parametrize("is_disturbed", [False, True])
@pytest.mark.parametrize("runner", RUNNERS)
def test_only_the_changes_of_other_tasks_keep_a_result_out(cache, runner, is_disturbed):
    async def chat(messages):
        started.set()
        await RUNNERS[runner](messages)
        return len(messages)

    async def main():
        started.clear()
        call = asyncio.create_task(cached(messages := [{"content": "t" * 70_000}]))
        for _ in range(300):
            await asyncio.sleep(0.001 * (not started.is_set()))
        if is_disturbed:
            messages.append({"content": "another"})
        await call
        assert None is asyncio.get_running_loop().get_task_factory()
        return await cached([{"content": "t" * 70_000}])

    cached, started = memoize(cache, chat), asyncio.Event()

    assert (2, 1 + is_disturbed) == (asyncio.run(main()), cached.cache_info().misses)


def test_a_watch_that_has_used_its_budget_takes_any_change_for_anothers(
    cache, monkeypatch
):
    monkeypatch.setattr(suspensions, "MAX_COMPARED", 10)
    cached = memoize(cache, stream)
    for _ in range(2):
        asyncio.run(cached([{"content": ""}]))

    assert 2 == cached.cache_info().misses


def test_a_watched_task_keeps_its_name_and_can_be_cancelled_at_once(cache):
    async def start(messages):
        (task := asyncio.create_task(stream(messages))).cancel()
        name = task.get_coro().__qualname__
        await asyncio.wait([task])
        return name

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert "stream" == asyncio.run(memoize(cache, start)([]))
        gc.collect(1)
    assert [] == [*map(str, caught)]


def test_the_task_factory_of_the_application_stays_in_place(cache):
    def make_task(loop, coroutine, **options):
        return asyncio.Task(coroutine, loop=loop, **options)

    async def has_own_factory(messages):
        await asyncio.gather(asyncio.sleep(0))
        messages.sort()
        return asyncio.get_running_loop().get_task_factory() is make_task

    async def main():
        asyncio.get_running_loop().set_task_factory(make_task)
        return await cached([2, 1]), await cached.apeek([2, 1])

    cached = memoize(cache, has_own_factory)
    assert (True, True) == asyncio.run(main())


def test_the_tasks_of_a_nested_call_count_for_both_functions(cache):
    async def chat(messages):
        await asyncio.gather(stream(messages))

    async def answer(messages):
        await inner(messages)

    inner = memoize(cache, chat)
    outer = cache.memoize(name="outer", identity="code")(answer)
    asyncio.run(outer([{"content": ""}]))

    assert [None, None] == [each.peek([{"content": ""}]) for each in (inner, outer)]


@pytest.mark.parametrize("decorate", [memoize, memoize_many])
def test_stale_if_error_ends_a_call_that_hangs(decorate):
    async def rate(keys):
        await asyncio.sleep(delays.pop(0))
        return dict.fromkeys(keys, len(delays))

    delays = [0.1, 3600]
    with time_travel() as time, isolated() as node:
        object.__setattr__(node.config, "load_timeout", DefaultTimeout(0.05))
        cached = decorate(node.cache("c"), rate, ttl=10, stale_if_error=600)
        assert {1: 1} == asyncio.run(cached((1,)))  # It has no value to fall back on.
        time.advance(11)

        assert {1: 1} == asyncio.run(asyncio.wait_for(cached((1,)), 5))
        assert [] == delays

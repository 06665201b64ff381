"""An invalidation before a load reads a call does not outdate it. Any other does."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextvars import Context
from itertools import count

import pytest

import meshcache
from meshcache import MISSING


class Team:
    """A page that sets its members' results, and then reads them."""

    def __init__(self, cache, number=0, **options):
        self.cache, self.rows, self.loads = cache, Counter(), 0
        self.before = self.after = lambda: None
        define = lambda name: cache.memoize(name=name, identity="code", **options)  # noqa: E731
        self.member = define("member")(lambda row: self.rows[row])
        self.page = define("page")(lambda _: self.render())
        self.site = define("site")(lambda _: self.page(number))
        self.number = number

    def render(self):
        self.loads += 1
        meshcache.tag("teams")
        rows = {row: self.rows[row] for row in (1, 2, 3)}
        Context().run(self.before)
        for row, value in rows.items():
            self.member.set(value, row)
        found = [*map(self.member, rows)]
        Context().run(self.after)
        return found


WRITES = {
    "page": lambda team: team.page.invalidate(team.number),
    "all pages": lambda team: team.page.invalidate_all(),
    "tag": lambda team: team.cache.invalidate_tags("teams"),
    "clear": lambda team: team.cache.clear(),
    "member": lambda team: team.member.invalidate(2),
    "all members": lambda team: team.member.invalidate_all(),
}


@pytest.fixture(params=["one host", pytest.param("two hosts", marks=pytest.mark.slow)])
def teams(request, name):
    """Enough of them that each host owns some."""
    if request.param == "one host":
        return [Team(request.getfixturevalue("solo").cache(name))]
    cache = request.getfixturevalue("pair")[0].cache(name)
    return [Team(cache, number) for number in range(8)]


def test_load_that_sets_what_it_then_reads_is_stored_and_invalidated(teams):
    for team in teams:
        for value in (1, 2):
            team.rows[2] = value
            team.member.invalidate(2)

            assert [[0, value, 0]] * 3 == [team.site(team.number) for _ in range(3)]
            assert value == team.loads
            assert [0, value, 0] == team.page.peek(team.number)


@pytest.mark.parametrize("write", [None, "tag", "member", "all members"])
def test_batch_that_sets_what_it_then_reads_is_stored_unless_invalidated(teams, write):
    team = teams[0]
    team.after = lambda: write and WRITES[write](team)
    keys = [*range(8)]

    @team.cache.memoize_many(name="pages", identity="code", tags=lambda key: [f"{key}"])
    def pages(numbers):
        return dict.fromkeys(numbers, team.render())

    pages(keys)
    pages(keys)

    assert (2 if write else 1) == team.loads


@pytest.mark.parametrize("options", [{"scope": lambda: "acme"}, {"stale": 60}])
def test_such_a_load_is_stored_with_other_options(solo, name, options):
    team = Team(solo.cache(name), **options)

    assert team.page(0) == team.page.peek(0)


def test_stale_result_of_such_a_load_does_not_stay(solo, name, until):
    cache, numbers = solo.cache(name), count(1)
    post = cache.memoize(name="post", identity="code")(lambda number: number)

    @cache.memoize(name="newest", identity="code", ttl=0.01, stale=3600)
    def newest():
        number = next(numbers)
        post.set(number, number)
        return post(number)

    assert 1 == newest()

    until(lambda: newest() > 1)


@pytest.mark.parametrize(
    ("moment", "write"),
    [
        *(("after", w) for w in WRITES),
        *(("before", w) for w in WRITES if "mem" not in w),
    ],
)
def test_any_other_invalidation_during_such_a_load_wins(teams, moment, write):
    for team in teams:
        setattr(team, moment, lambda team=team: WRITES[write](team))

        assert [0, 0, 0] == team.page(team.number)

        assert MISSING is team.page.peek(team.number)


def test_value_that_another_task_read_before_the_invalidation_outdates(solo, name):
    cache, prices = solo.cache(name), count()
    leaf = cache.memoize(name="leaf", identity="code")(lambda: next(prices))
    has_read, has_changed = asyncio.Event(), asyncio.Event()

    @cache.memoize(name="branch", identity="code")
    async def branch():
        found = leaf()
        has_read.set()
        await has_changed.wait()
        return found

    @cache.memoize(name="report", identity="code")
    async def report():
        early = asyncio.create_task(branch())
        await has_read.wait()
        await Context().run(asyncio.create_task, leaf.ainvalidate())
        new = leaf()
        has_changed.set()
        return await early, new

    assert (0, 1) == asyncio.run(report())
    assert MISSING is report.peek()

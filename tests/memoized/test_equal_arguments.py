"""An invalidation reaches every call with equal arguments, and no other call."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from decimal import Decimal
from enum import IntEnum
from random import Random

import pytest

from meshcache import MISSING
from tests.memoized import test_contents
from tests.memoized.generated_calls import Box, Sealed
from tests.memoized.test_contents import memoize, memoize_many

cache = test_contents.cache


class Level(IntEnum):
    LOW = 1


SCALARS = [
    [0, 0.0, False, Decimal("0.0")],
    [1, 1.0, True, Decimal(1)],
    [-7, -7.0],
    [2**70, 2.0**70],
    [1.5, Decimal("1.50")],
    *([0.1], ["1"], [None]),
]


def write_value(shape, style, depth=0):
    """Return the value that *shape* draws, in the way that *style* draws."""
    kind = shape.randrange(1, 7) if depth < 3 else 0
    if (depth and shape.random() < 0.4) or kind <= 0:
        return style.choice(shape.choice(SCALARS))
    if kind == 1:
        members = [style.choice(each) for each in shape.sample(SCALARS, 3)]
        return style.choice([set, frozenset])(members)
    items = [write_value(shape, style, depth + 1) for _ in range(shape.randrange(4))]
    if kind == 2:
        keys = [style.choice(each) for each in shape.sample(SCALARS, len(items))]
        pairs = dict(style.sample([*zip(keys, items, strict=True)], len(items)))
        return style.choice([dict, OrderedDict, lambda d: defaultdict(list, d)])(pairs)
    return [list, tuple, Box, Sealed][kind - 3](items)


@pytest.mark.parametrize(
    "seed",
    [*range(10), *(pytest.param(n, marks=pytest.mark.slow) for n in range(10, 40))],
)
def test_generated_calls_are_invalidated_if_they_are_equal(cache, caplog, seed):
    cached, style = memoize(cache, lambda a, b=2.0: 1), Random(seed)
    values = [write_value(Random(seed + n // 3 * 1000), style) for n in range(6)]
    for invalidated in values[::2]:
        for value in values:
            cached(value)

        cached.invalidate(invalidated, 2)

        # Two `OrderedDict`s in different orders are both equal to one dict.
        equal = [
            n // 3 == values.index(invalidated) // 3 or value == invalidated
            for n, value in enumerate(values)
        ]
        assert equal == [cached.peek(value) is MISSING for value in values]
    assert "" == caplog.text


@pytest.mark.parametrize(
    ("loaded", "invalidated"),
    [(1, 1.0), (Level.LOW, True), (Counter("aa"), {"a": 2.0}), ((0.0, 1), (0, 1.0))],
)
@pytest.mark.parametrize("order", [1, -1])
def test_equal_arguments_have_their_own_results_and_one_invalidation(
    cache, loaded, invalidated, order
):
    loaded, invalidated = (loaded, invalidated)[::order]
    one = memoize(cache, lambda value: f"{value!r}")
    many = memoize_many(cache, lambda keys, value: dict.fromkeys(keys, repr(value)))
    one(invalidated)
    assert repr(loaded) == one(loaded) == many([7, 8.0], loaded)[8]

    one.invalidate(invalidated), many.invalidate(7.0, 8, value=invalidated)

    assert MISSING is one.peek(loaded)
    assert 0 == many.invalidate(7, 8.0, value=loaded)


@pytest.mark.parametrize("beside", [[], [[1, 2]], [[1, 2.0] * 20]])
def test_a_long_vector_is_invalidated_with_ints_for_its_whole_floats(cache, beside):
    cached, vector = memoize(cache, lambda vectors: 1), [n / 4 for n in range(100)]
    with_ints = [int(n) if n.is_integer() else n for n in vector]
    for loaded, invalidated in (vector, with_ints), (with_ints, vector):
        cached([loaded, *beside, Level.LOW])
        cached.invalidate([invalidated, *beside, 1])
        assert MISSING is cached.peek([loaded, *beside, Level.LOW])


def test_optional_filters_are_reached_in_any_combination(cache, caplog):
    cached, random = memoize(cache, lambda filters: 1), Random(1)
    calls = [[random.choice([None, n]) for n in (0, 1) * 5] for _ in range(300)]

    def write(call):
        styles = (float, bool) * 5
        return {
            f"f{at}": n if n is None else styles[at](n) for at, n in enumerate(call)
        }

    for call in calls:
        cached(write(call))
    cached.invalidate({f"f{at}": n for at, n in enumerate(calls[-1])})

    assert [MISSING, 1] == [cached.peek(write(calls[at])) for at in (-1, 0)]
    assert "" == caplog.text


def test_too_many_mixtures_of_types_cost_no_results(cache):
    cached, random = memoize(cache, lambda scores: 1), Random(1)
    calls = [[random.choice([0, 2.0]) for _ in range(12)] for _ in range(300)]
    for call in calls:
        cached(call)

    cached.invalidate([*map(float, calls[-1])])

    assert [MISSING, 1] == [cached.peek(calls[at]) for at in (-1, 0)]


def test_data_that_varies_needs_few_forms(cache):
    cached, random = memoize(cache, lambda data: 1), Random(1)

    def draw():
        return random.choice([0.0, 1.0, 0.25])

    for _ in range(280):
        rows = [{"n": 2, "price": draw()} for _ in range(random.randrange(3))]
        scores = {f"word{random.random()}": draw() for _ in range(2)}
        cached([[draw() for _ in range(10)], rows, scores])
    cached("kept")
    cached(mixed := [1, 2.0, True] * 20)

    cached.invalidate([1, 2, 1] * 20)

    assert (MISSING, 1) == (cached.peek(mixed), cached.peek("kept"))


@pytest.mark.slow
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_model_is_invalidated_after_a_trip_through_json(cache, is_frozen):
    pydantic = pytest.importorskip("pydantic")
    line = pydantic.create_model(
        "Line", __config__={"frozen": True}, note=(str | None, None), n=(float, 1)
    )
    model = pydantic.create_model(
        "Query",
        __config__={"frozen": is_frozen},
        text=(str, ...),
        min_price=(float, 0),
        step=(Decimal, 0.5),
        level=(Level, 1),
        labels=(frozenset[str], set()),
        lines=(list[line], []),
    )
    cached = memoize(cache, lambda query: 1)
    query = model(text="tea", lines=[line(), line(note="a")] * 10)
    received = model.model_validate_json(query.model_dump_json(warnings=False))
    assert query == received

    for loaded, invalidated in (query, received), (received, query):
        cached(loaded), cached(model(text="milk"))
        cached.invalidate(invalidated)
        assert (MISSING, 1) == (cached.peek(loaded), cached.peek(model(text="milk")))


@pytest.fixture
def search():
    """A frozen model with eight optional fields."""
    fields = {f"f{n}": (int | None, None if n % 2 else n) for n in range(7)}
    return pytest.importorskip("pydantic").create_model(
        "Search", __config__={"frozen": True}, n=(int, ...), new=(bool, False), **fields
    )


@pytest.mark.slow
def test_any_combination_of_set_fields_is_invalidated(cache, caplog, search):
    cached = memoize(cache, lambda query: sorted(query.model_fields_set))
    queries = [
        search(n=n, **{f"f{bit}": 2 for bit in range(7) if n >> bit & 1})
        for n in range(128)
    ]
    complete = [search(**query.model_dump()) for query in queries]
    for query in (*queries, *complete[-9:]):
        assert sorted(query.model_fields_set) == cached(query)

    for query in complete[1:]:
        cached.invalidate(query)

    assert [["n"]] + [MISSING] * 127 == [*map(cached.peek, queries)]
    assert "" == caplog.text


@pytest.mark.slow
def test_a_result_can_be_set_if_only_an_attribute_has_unset_fields(cache, search):
    cached, value = memoize(cache, lambda value: 1), Sealed(1)
    vars(value)["query"] = search(n=1)

    cached.set(2, value)

    assert 2 == cached(value)

"""Models, arrays and frames as arguments."""

from __future__ import annotations

import asyncio
from decimal import Decimal
from typing import Annotated, Literal

import pytest

from meshcache import MISSING, KeyRefused
from meshcache.memoized.calls import Snapshot
from tests.memoized import test_contents
from tests.memoized.test_contents import check_separate, memoize

attrs, np, pd, pl, pa, pydantic = map(
    pytest.importorskip,
    ["attrs", "numpy", "pandas", "polars", "pyarrow", "pydantic"],
)
pytestmark = pytest.mark.slow
cache = test_contents.cache


class Search(pydantic.BaseModel, extra="allow"):
    filters: dict = pydantic.Field(default_factory=dict)
    url: pydantic.HttpUrl | None = None
    since: pydantic.AwareDatetime | None = None
    _user: int = 0


@attrs.define
class Page:
    number: int


def make_models():
    private = Search()
    private._user = 7
    return [
        *(Search(), private, Search(filters={}), Search(more=1), Search(more=2)),
        *(Search(filters=dict.fromkeys(order)) for order in ("ab", "ba")),
        *(Search(url=f"https://example.com/{n}") for n in (1, 2)),
        *(Search(since=f"2026-01-01T00:00+0{n}:00") for n in (1, 2)),
        *(Page(1), Page(2)),
    ]


def test_all_state_of_a_model_counts(cache):
    check_separate(cache, lambda model: model.__getstate__(), make_models)


def test_equal_models_are_invalidated_together(cache):
    cached = memoize(cache, lambda search: 1)
    cached(Search(filters={}))

    cached.invalidate(Search())

    assert MISSING is cached.peek(Search(filters={}))


COLUMNS = [
    *([1, None], [1, 0], [0.0], [-0.0], ["a", "b"], ["ab", ""], [Decimal("1.5")]),
    *([[1], [2]], [[1, 2], []], [[1, 2], None], [[1, 2], [None]], [b"a"]),
    *([{"a": 1}, None], [{"a": 1}, {"a": None}], [{"b": 1}, None]),
    *(np.array([n], "datetime64[ns]") for n in (1, 2)),
]


def make_arrays():
    return [
        *(np.zeros(shape) for shape in ((), 1, (2, 3), (3, 2), 100_000)),
        *(np.zeros(4, dtype) for dtype in ("i4", "f4", ">i4", "O", [("a", "i4")])),
        *(np.arange(4).reshape(2, 2, order=order) for order in "CF"),
        np.append(np.zeros(99_999), 1),
        *(pd.DataFrame({"a": column, "b": "text"}) for column in COLUMNS),
        *(pd.Series([1], [index], name=name) for index in (1, 2) for name in "ab"),
        *(pd.Series(pd.Categorical(["a"], ["a", other])) for other in "bc"),
        *(pl.DataFrame({"a": column}) for column in COLUMNS),
        *(pl.Series([text], dtype=pl.Categorical) for text in "ab"),
        *(pl.Series([[n]], dtype=pl.Array(pl.Int8, 1)) for n in (1, 2)),
        *(pa.table({"a": column}) for column in COLUMNS),
        *(pa.table({"a": pa.array([text]).dictionary_encode()}) for text in "ab"),
    ]


def test_all_content_of_an_array_or_a_frame_counts(cache):
    check_separate(
        cache, lambda data: (data, getattr(data, "to_dicts", list)()), make_arrays
    )


def test_the_layout_in_memory_does_not_count(cache):
    key_for, grid = memoize(cache, lambda data: 1).key_for, np.arange(6).reshape(2, 3)
    assert key_for(grid.T) == key_for(grid.T.copy())

    for column in COLUMNS:
        frame, table = pl.DataFrame({"a": column}), pa.table({"a": column})
        assert key_for(frame) == key_for(pl.concat([frame[:1], frame[1:]]))
        assert key_for(table) == key_for(pa.concat_tables([table[:1], table[1:]]))


@pytest.mark.parametrize("make", [np.array, pd.Series, pl.Series])
def test_a_snapshot_does_not_follow_the_original(make):
    search = Search(more=make([1, 2]))
    copy = Snapshot().copy(search)

    search.more[0] = 7

    assert [1, 2] == [*copy.more]


def test_a_row_is_refused(cache):
    sqlmodel = pytest.importorskip("sqlmodel")

    class KeyedRow(sqlmodel.SQLModel, table=True):
        __qualname__ = "KeyedRow"
        id: int = sqlmodel.Field(primary_key=True)

    with pytest.raises(KeyRefused, match="no stable encoding"):
        memoize(cache, lambda value: 1)(KeyedRow(id=1))


def test_secrets_and_masks_are_refused(cache):
    secret = Search(more=pydantic.SecretStr("a"))
    for value in (secret, np.ma.array([1]), np.array([object()])):
        with pytest.raises(KeyRefused, match="ignore="):
            memoize(cache, lambda value: 1)(value)


def make_schemas():
    create = pydantic.create_model
    for n in (1, 2):
        validator = pydantic.field_validator("a")(lambda _cls, _value, *, n=n: -n)
        yield create("Answer", a=(int, pydantic.Field(description=str(n))))
        yield create("Answer", a=(Literal[0, n], ...))
        yield create("Answer", a=(Annotated[int, pydantic.Field(lt=n)], ...))
        yield create("Answer", a=(int, ...), __validators__={"check": validator})
        yield create("Answer", b=(list[create("Item", c=(int, n))] | None, None))


def test_schemas_are_told_apart_by_their_whole_definition(cache):
    check_separate(cache, lambda cls: (cls.model_json_schema(), cls(a=0)), make_schemas)


def build(schema) -> pydantic.BaseModel:
    return schema()


def test_any_model_of_a_module_can_be_returned_as_a_base_model(cache, monkeypatch):
    cached = memoize(cache, build)
    assert Search() == cached(Search) == cached.peek(Search)

    monkeypatch.setitem(globals(), "Late", late := pydantic.create_model("Late"))
    assert late() == cached(late) == cached.peek(late)


def test_a_result_never_comes_back_as_another_class_of_its_name(cache, caplog):
    cached = memoize(cache, build)

    for _ in range(3):
        assert type(cached(schema := pydantic.create_model("Answer"))) is schema
    assert 1 == caplog.text.count("cannot find by its name")


def test_a_subclass_from_a_factory_is_stored_with_its_definition(cache):
    def read() -> Search:
        return schema()

    for unit in ("kg", "lb"):  # As in two processes, which know one class each.
        schema = pydantic.create_model("Weight", __base__=Search, unit=(str, unit))
        cached = memoize(cache.node.cache("far", near_ttl=0), read)
        assert schema() == cached() == cached.peek()
        schema.__qualname__ = "Gone"


@pytest.mark.parametrize("size", [4070, 5000, 70_000])
def test_framework_stores_take_long_keys(size):
    from dogpile.cache import make_region

    from meshcache.integrations.litestar import MeshCache
    from meshcache.testing import isolated

    keys = ["t" * size + end for end in "ab"]
    with isolated():
        region, store = make_region().configure("meshcache"), MeshCache("c", ("pages",))
        for key in keys:
            region.get_or_create(key, key[-1].encode)
            asyncio.run(store.set(key, key[-1]))

        assert [b"a", b"b"] == region.get_multi(keys)
        assert [b"a", b"b"] == [asyncio.run(store.get(key)) for key in keys]
        region.delete(keys[0])
        assert not region.get(keys[0])

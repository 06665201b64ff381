"""Two arguments never share a result if a function can tell them apart.

The changes come from inspecting each object, and not from meshcache's own lists.
"""

from __future__ import annotations

import array
import asyncio
import collections
import dataclasses
import ipaddress
import itertools
import logging
import re
import threading
import types
import warnings
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from pathlib import PurePosixPath
from typing import Generic, NamedTuple, TypeVar
from uuid import UUID

import pytest

import meshcache
from meshcache import KeyRefused
from tests.memoized import test_contents
from tests.memoized.test_contents import check_separate, memoize

attrs, np, pd, pl, pa, pydantic = map(
    pytest.importorskip, ["attrs", "numpy", "pandas", "polars", "pyarrow", "pydantic"]
)
pytestmark = pytest.mark.slow
cache = test_contents.cache

T = TypeVar("T")


@dataclasses.dataclass
class Mutable(Generic[T]):
    number: int = 1


@dataclasses.dataclass(frozen=True)
class Frozen(Generic[T]):
    number: int = 1


class HasSlot:
    __slots__ = ("slot",)


@dataclasses.dataclass(frozen=True, slots=True)
class Slotted(HasSlot):
    number: int = 1


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    number: int = 1


@attrs.define(slots=False)
class Attrs(Generic[T]):
    number: int = 1


class Model(pydantic.BaseModel, extra="allow"):
    number: int = 1
    _private: int = 1


class FrozenModel(Model, frozen=True):
    pass


class Pair(NamedTuple):
    number: int = 1


class PairWithDict(Pair):
    pass


class Text(str):  # noqa: SLOT000
    pass


def make_days():
    return pd.date_range("2024", periods=2)


KINDS = {
    **{cls.__name__: cls for cls in (Mutable, Frozen, Slotted, FrozenError, Attrs)},
    **{cls.__name__: cls for cls in (Model, FrozenModel, Pair, PairWithDict, Text)},
    **{
        name: getattr(collections, name)
        for name in ("ChainMap", "Counter", "OrderedDict", "UserDict", "UserList")
    },
    "UserString": lambda: collections.UserString("a"),
    "defaultdict": lambda: collections.defaultdict(list),
    "deque": lambda: collections.deque([1], 5),
    "namespace": lambda: types.SimpleNamespace(number=1),
    "array.array": lambda: array.array("i", [1]),
    "bytearray": bytearray,
    "pattern": lambda: re.compile("a"),
    "path": lambda: PurePosixPath("a"),
    "fraction": lambda: Fraction(1, 3),
    "decimal": lambda: Decimal("1.5"),
    "uuid": lambda: UUID(int=1),
    "date": lambda: date(2024, 1, 1),
    "time": time,
    "datetime": lambda: datetime(2024, 1, 1, tzinfo=UTC),
    "timedelta": timedelta,
    "interface": lambda: ipaddress.ip_interface("10.0.0.1/8"),
    "network": lambda: ipaddress.ip_network("10.0.0.0/8"),
    "url": lambda: pydantic.HttpUrl("https://example.com/"),
    "ndarray": lambda: np.arange(4),
    "numpy number": lambda: np.int8(1),
    "frame": lambda: pd.DataFrame({"a": [1, 2]}),
    "series": lambda: pd.Series([1, 2]),
    "index": lambda: pd.Index([1, 2]),
    "range index": lambda: pd.RangeIndex(2),
    "multi index": lambda: pd.MultiIndex.from_tuples([(1, 2)]),
    "datetime index": make_days,
    "period index": lambda: make_days().to_period(),
    "interval index": lambda: pd.interval_range(0, 2),
    "categorical index": lambda: pd.CategoricalIndex(["a"]),
    "timestamp": lambda: pd.Timestamp(0),
    "pandas timedelta": lambda: pd.Timedelta(1),
    "period": lambda: pd.Period("2024"),
    "masked array": lambda: pd.array([1, None]),
    "string array": lambda: pd.array(["a"]),
    "datetime array": lambda: make_days().array,
    "categorical": lambda: pd.Categorical(["a"]),
    "polars frame": lambda: pl.DataFrame({"a": [1]}),
    "polars series": lambda: pl.Series([1]),
    "table": lambda: pa.table({"a": [1]}),
}
NEW_NAMES = "name", "source", "_source", "__source__", "__orig_class__"
ABSENT = "absent"


def read(value, path):
    try:
        for name in path:
            value = getattr(value, name)
    except (AttributeError, ValueError):
        return ABSENT
    return repr(value)


def list_paths(value, depth=2):
    """Yield the attributes that an object has or could get, and those of its parts."""
    mro = type(value).__mro__
    slots = (
        name
        for base in mro
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType | types.GetSetDescriptorType)
        or (isinstance(member, property) and member.fset)
    )
    own = [*getattr(value, "__dict__", ()), *slots, "index", "columns"]
    for name in dict.fromkeys([*own, *NEW_NAMES]):
        # The underscored state of a library is not the function's to observe.
        is_internal = name.startswith("_") and name not in NEW_NAMES
        if not is_internal or (type(value).__module__ == __name__ and name[1] != "_"):
            yield (name,)
            if name in {"index", "columns"} and depth > 1:
                part = getattr(value, name, None)
                if isinstance(part, pd.Index):
                    yield from ((name, *each) for each in list_paths(part, depth - 1))


def list_replacements(holder, name):
    yield from (7, "other", {"other": 1}, threading.Event(), len, list[int])
    yield from (Frozen(7), (2, 2), np.dtype("u8"))
    if name in {"index", "columns"} and isinstance(holder, pd.DataFrame | pd.Series):
        yield getattr(holder, name, [])[::-1]


def make_changes(make):
    """Yield each attribute's path, and an object in which only that has changed."""
    for path in list_paths(make()):
        for number in itertools.count():
            holder = changed = make()
            for name in path[:-1]:
                holder = getattr(holder, name)
            options = [*list_replacements(holder, path[-1])]
            if number == len(options):
                break
            with suppress(Exception):  # It cannot be set, or not to that.
                object.__setattr__(holder, path[-1], options[number])
                if repr(changed) and read(changed, path) != read(make(), path):
                    yield path, changed


DERIVED = {"netmask", "network", "network_address", "strides", "data", "flat"}
"""Attributes that repeat the object's data, or describe its layout in memory."""


@pytest.mark.parametrize("kind", KINDS)
def test_a_changed_attribute_is_counted_or_refused(cache, kind):
    def observe(value, path):
        return read(value, path)

    cached, wrong = memoize(cache, observe), []
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for path, changed in make_changes(KINDS[kind]):
            with suppress(KeyRefused):
                cached(KINDS[kind](), path)
                if path[-1] not in DERIVED and read(changed, path) != cached(
                    changed, path
                ):
                    wrong.append((path, read(changed, path)))

    assert [] == wrong


@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"FrozenError"}))
def test_reading_an_argument_does_not_change_its_key(cache, kind):
    key_for, value = memoize(cache, lambda value: 1).key_for, KINDS[kind]()
    before = key_for(value)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for name in dir(value):
            with suppress(Exception):
                getattr(value, name)

    assert before == key_for(value) == key_for(KINDS[kind]())


@pytest.mark.parametrize("cls", [Mutable, Frozen, Attrs])
def test_the_parameters_of_a_generic_instance_count(cache, cls):
    def make():
        made = [cls(), cls(), cls()]
        for each, parameter in zip(made, (int, list[str]), strict=False):
            vars(each)["__orig_class__"] = cls[parameter]  # As `cls[int]()` does.
        return made

    check_separate(cache, lambda value: vars(value).get("__orig_class__"), make)


@pytest.mark.parametrize(
    "make",
    [
        *(threading.RLock, threading.Condition, threading.BoundedSemaphore),
        *(asyncio.Lock, asyncio.Semaphore, logging.getLogger),
        lambda: logging.LoggerAdapter(logging.getLogger("shop")),
    ],
)
def test_a_frozen_dataclass_may_have_locks_loggers_and_its_own_caches(cache, make):
    key_for, value = memoize(cache, lambda value: 1).key_for, Frozen()
    vars(value).update(tool=make(), cached=lru_cache(value.__repr__))
    assert key_for(Frozen()) == key_for(value)

    vars(value).update(cached=lru_cache(Frozen(2).__repr__))
    assert key_for(Frozen()) != key_for(value)


def test_groups_with_equal_rows_have_their_own_results(cache):
    sales = pd.DataFrame({"shop": ["Oslo", "Bern"], "net": 1}, index=[0, 0])
    cached = memoize(cache, lambda group: group.name)

    for _ in range(2):
        found = sales.groupby("shop")[["net"]].apply(cached)
        assert {"Oslo": "Oslo", "Bern": "Bern"} == found.to_dict()
    assert 2 == cached.cache_info().misses


def test_the_metadata_of_a_dtype_counts(cache):
    def make():
        return [np.zeros(1, np.dtype("i4", metadata={"unit": n})) for n in "gl"]

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        check_separate(cache, lambda data: data.dtype.metadata, make)


def test_the_arrays_of_pandas_count_by_their_content(cache):
    def make():
        days = make_days()
        return [
            *(pd.Series(values).unique() for values in (["a"], ["b"], days)),
            *(pd.array([1, n], dtype) for n in (2, 3) for dtype in ("Int8", "int8")),
            *(pd.Categorical(["a"], ["a", other]) for other in "bc"),
            *(days.tz_localize("UTC").array, days.to_period().array),
        ]

    check_separate(cache, repr, make)


def test_a_memory_map_counts_by_its_content_and_its_file(cache, tmp_path):
    def open_map(folder, number):
        (tmp_path / folder).mkdir(exist_ok=True)
        np.full(3, number).tofile(file := tmp_path / folder / f"{number}")
        return np.memmap(file, np.full(3, number).dtype, "r")

    check_separate(
        cache,
        lambda data: (data, data.filename),
        lambda: [open_map("a", 1), open_map("a", 2), open_map("b", 1)],
    )
    key_for = memoize(cache, lambda data: 1).key_for
    assert key_for(np.full(3, 1)) == key_for(open_map("joblib_memmapping_folder_7", 1))


class Password(pydantic.SecretStr):
    pass


class Login(pydantic.BaseModel):
    password: Password


def test_the_advice_for_a_secret_can_be_followed(cache):
    cached = memoize(cache, lambda login: login.password.get_secret_value()[::-1])
    with pytest.raises(KeyRefused, match=r"'login'.*\.password") as refusal:
        cached(Login(password="hunter2"))

    exec(
        re.search(r"meshcache\.register\(.*?\)", str(refusal.value))[0],
        globals() | {"meshcache": meshcache},
    )

    assert ["2retnuh", "a"] == [cached(Login(password=p)) for p in ("hunter2", "a")]
    assert "2retnuh" == cached.peek(Login(password="hunter2"))
    assert b"hunter2" not in cached.key_for(Login(password="hunter2"))


@pytest.mark.parametrize("value", [np.ma.array([1]), threading.Event()])
def test_nobody_is_told_to_change_the_class_of_a_library(cache, value):
    with pytest.raises(KeyRefused, match="key=") as refusal:
        memoize(cache, lambda value: 1)(value)

    assert "__cache_key__" not in str(refusal.value)


@pytest.mark.parametrize("framework", ["django.utils.functional", "werkzeug.utils"])
def test_the_cached_property_of_a_framework_is_no_part_of_a_key(cache, framework):
    @pytest.importorskip(framework).cached_property
    def client(_):
        return threading.Event()

    cls = dataclasses.make_dataclass("A", [], namespace={"client": client}, frozen=True)
    cached, agent = memoize(cache, lambda agent: agent.client.is_set()), cls()

    assert [False, False] == [cached(agent), cached(agent)]
    assert 1 == cached.cache_info().misses


def test_an_accessor_that_is_registered_late_is_no_part_of_a_key(cache, monkeypatch):
    key_for, frame = memoize(cache, lambda value: 1).key_for, pd.DataFrame({"a": [1]})
    before = key_for(frame)
    monkeypatch.setattr(pd.DataFrame, "late", None, raising=False)
    del pd.DataFrame.late
    pd.api.extensions.register_dataframe_accessor("late")(lambda _: threading.Event())

    assert not frame.late.is_set()  # pandas 2 keeps it in the instance.
    assert before == key_for(frame)


@pytest.mark.parametrize("cls", [Mutable, Model])
def test_a_client_that_self_has_created_is_named(cache, cls):
    def ask(self):
        vars(self)["_client"] = threading.Event()

    cached, agent = memoize(cache, ask), cls()
    cached(agent)

    with pytest.raises(KeyRefused, match=r"\._client is of type .* __cache_key__ on"):
        cached(agent)


@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"FrozenError"}))
def test_an_argument_is_invalidated_after_a_trip_through_the_cache(cache, kind):
    cached, value = memoize(cache, lambda value: 1), KINDS[kind]()
    with suppress(meshcache.ConfigError):  # It needs no registration, or can have none.
        meshcache.register(type(value))
    values = cache.node.cache("values", copy=True)
    try:
        values.set("argument", value)
    except meshcache.SerializationError:
        values.set("argument", None)
    cached(value)

    cached.invalidate(
        value if values.get("argument") is None else values.get("argument")
    )

    assert meshcache.MISSING is cached.peek(value)

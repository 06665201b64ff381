"""Generated values and subclasses, through the compiled codec and the Python one."""

from __future__ import annotations

import abc
import dataclasses
import enum
import io
import sys
import time as clock
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from importlib.resources import files
from ipaddress import IPv4Address
from pathlib import Path, PurePosixPath
from uuid import UUID
from zoneinfo import TZPATH, ZoneInfo

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from meshcache import native
from meshcache.codec import types
from meshcache.codec.blocks import LimitExceeded, join_parts
from meshcache.codec.types import register
from meshcache.codec.values import MsgpackCodec
from meshcache.errors import SerializationError
from meshcache.operations.loads.audit import have_same_content
from tests.codec.test_values import LEAVES, VALUES, known  # noqa: F401 - a fixture

with pytest.MonkeyPatch.context() as patch:
    patch.setattr(native, "_compiled", None)
    PYTHON = MsgpackCodec()
DEFAULT = MsgpackCodec()


@pytest.fixture(autouse=True)
def registry(monkeypatch):
    monkeypatch.setattr(types, "_by_class", dict(types._by_class))
    monkeypatch.setattr(types, "_by_name", dict(types._by_name))


def round_trips(value):
    """Return the copies that both codecs decode; none if both refuse the value."""
    outcomes = []
    for codec in PYTHON, DEFAULT:
        try:
            outcomes.append(codec.encode(value))
        except SerializationError as error:
            outcomes.append(str(error))
    assert outcomes[0] == outcomes[1]
    if isinstance(outcomes[0], str):
        return []
    return [codec.decode(outcomes[0]) for codec in (PYTHON, DEFAULT)]


def publish(cls):
    """Make *cls* importable, in place of the last class with its name."""
    cls.__module__ = __name__
    setattr(sys.modules[__name__], cls.__name__, cls)
    return cls


LIBRARY_VALUES = st.one_of(
    st.fractions(),
    st.ip_addresses(),
    st.binary().map(bytearray),
    st.builds(range, st.integers(), st.integers()),
    st.from_regex(r"[/a.]{0,6}", fullmatch=True).map(Path),
    st.integers(0, 2**32).map(clock.gmtime),
    st.lists(LEAVES, max_size=3).map(deque),
    st.text(max_size=4).map(Counter),
    st.dictionaries(st.integers(), LEAVES, max_size=3).map(OrderedDict),
    st.dictionaries(st.integers(), LEAVES, max_size=3).map(
        lambda d: defaultdict(int, d)
    ),
)


@pytest.mark.slow
@settings(max_examples=200, suppress_health_check=list(HealthCheck))
@given(VALUES)
def test_both_codecs_round_trip_native_and_registered_types(fingerprint, value):
    assert [fingerprint(value)] * 2 == list(map(fingerprint, round_trips(value)))


@pytest.mark.slow
@given(LIBRARY_VALUES)
def test_both_codecs_round_trip_standard_library_types(value):
    copies = round_trips(value)

    assert [(type(value), repr(value))] * 2 == [(type(c), repr(c)) for c in copies]


@pytest.mark.parametrize("size", [0, 15, 16, 31, 32, 255, 256, 8191, 65_535, 65_536])
def test_both_codecs_agree_at_every_length_boundary(size):
    values = [
        "x" * size,
        "é" * size,
        bytes(size),
        -(2**size),
        Decimal("1" + "0" * size),
    ]
    if size < 300 or size > 65_000:
        values += [[0] * size, (0,) * size, dict.fromkeys(range(min(size, 300)))]
    values += [sign * 2 ** (size % 67) + d for sign in (1, -1) for d in (-1, 0, 1)]

    assert [values, values] == round_trips(values)


@pytest.mark.parametrize("codec", [PYTHON, DEFAULT], ids=["python", "default"])
@pytest.mark.parametrize("value", [1, ["x" * 9000, (2.5,)], {"a": bytes(70_000), 1: 2}])
def test_limit_includes_the_head_and_is_exact(codec, value):
    expected = b"head" + PYTHON.encode(value)

    assert expected == join_parts(codec.pack(value, len(expected), b"head"))
    assert value == codec.unpack(expected, 4, False)
    with pytest.raises(LimitExceeded, match=str(len(expected))):
        codec.pack(value, len(expected) - 1, b"head")


@pytest.mark.parametrize("depth", [99, 100, 101, 1023, 1024, 1025])
def test_any_depth_that_encodes_also_decodes(depth):
    value = date.min
    for _ in range(depth):
        value = [value]

    copies = round_trips(value)

    assert copies or depth > 1000
    assert all(have_same_content(value, copy) for copy in copies)


@pytest.mark.parametrize("repeats", [2, 40])
def test_repeated_containers_are_decoded_as_separate_copies(repeats):
    inner = ["x" * 300]
    value = [[inner, inner, bytes(70_000)]] * repeats + [inner]

    first, second = round_trips(value)

    assert value == first == second
    assert first[0] is not first[1]


# --- subclasses --------------------------------------------------------------------

ARGUMENTS = {
    **{cls: st.tuples(st.from_type(cls)) for cls in (int, str, bytes, Fraction)},
    **{cls: st.tuples(st.floats(allow_nan=False)) for cls in (float, complex, Decimal)},
    **{
        cls: st.tuples(st.lists(st.integers(0, 255), max_size=3))
        for cls in (list, tuple, set, frozenset, deque, bytearray, Counter)
    },
    **{cls: st.just(({"a": (1,)},)) for cls in (dict, OrderedDict)},
    defaultdict: st.just((list,)),
    date: st.dates().map(lambda day: day.timetuple()[:3]),
    datetime: st.datetimes().map(lambda at: (*at.timetuple()[:6], 7, ZoneInfo("CET"))),
    time: st.just((1, 2, 3)),
    timedelta: st.just((1, 2)),
    ZoneInfo: st.just(("Europe/Berlin",)),
    UUID: st.uuids().map(lambda each: (each.hex,)),
    PurePosixPath: st.just(("a/b",)),
    IPv4Address: st.just((7,)),
    namedtuple("Pair", "a b"): st.just((1, [2])),  # noqa: PYI024
}


class Mixin:
    pass


class Abstract(abc.ABC):
    @abc.abstractmethod
    def run(self): ...


def fail(*_arguments):
    raise AssertionError("decoding ran a method of the class")


@st.composite
def subclass_instances(draw, arguments=ARGUMENTS):
    base = draw(st.sampled_from(list(arguments)))
    bases = draw(
        st.sampled_from([(base,), (Mixin, base), (base, Mixin), (base, Abstract)])
    )
    body = draw(st.sampled_from([{}, {"__slots__": ()}, {"__slots__": ("note",)}]))
    try:
        cls = type(bases[-1])("Generated", bases, dict(body))
        if draw(st.booleans()):
            cls = type(cls)("Generated", (cls,), {"__slots__": ()})
        instance = cls(*draw(arguments[base]))
    except TypeError:  # Python forbids this combination.
        draw(st.nothing())
    if draw(st.booleans()) and (hasattr(instance, "__dict__") or hasattr(cls, "note")):
        object.__setattr__(instance, "note", 1)
    if draw(st.integers(0, 4)):
        publish(cls)
    return instance


def check_subclass(instance):
    cls = type(instance)
    with pytest.MonkeyPatch.context() as guard:
        guard.setattr(cls, "__init__", fail, raising=False)
        copies = round_trips([instance])
    for (copy,) in copies:
        assert (cls, instance) == (type(copy), copy)
        assert isinstance(copy, set | frozenset) or str(instance) == str(copy)
        assert getattr(instance, "note", None) == getattr(copy, "note", None)


@pytest.mark.slow
@settings(max_examples=400, suppress_health_check=list(HealthCheck))
@given(subclass_instances())
def test_generated_subclass_is_refused_or_round_trips(instance):
    check_subclass(instance)


@pytest.mark.slow
def test_subclasses_of_compiled_date_classes_are_refused():
    pd = pytest.importorskip("pandas")
    for base in pd.Timestamp, type(pd.NaT), pd.Timedelta:
        cls = publish(type("Generated", (base,), {}))

        assert types.find_converter(cls) is None


# --- records -----------------------------------------------------------------------


def define_record(kind, names):
    fields = dict.fromkeys(names, object)
    if kind == "tuple":
        return publish(namedtuple("Record", names))  # noqa: PYI024
    cls = type("Record", (), {"__annotations__": fields, "__module__": __name__})
    if kind.startswith("attrs"):
        attrs, is_hashed = pytest.importorskip("attrs"), "hashed" in kind
        options = {"slots": "slots" in kind, "hash": is_hashed, "cache_hash": is_hashed}
        options["unsafe_hash"] = options.pop("hash")
        return register(attrs.frozen(cls, **options))
    if kind.startswith("model"):
        pydantic = pytest.importorskip("pydantic")
        config = {"extra": "allow" if "extra" in kind else "ignore"}
        body = {
            "__annotations__": fields,
            "__module__": __name__,
            "model_config": config,
        }
        if "private" in kind:
            body["_seen"] = pydantic.PrivateAttr(default=3)
        body |= dict.fromkeys(names[-1:])  # A default, so that it can be unset.
        return register(type("Record", (pydantic.BaseModel,), body))
    return register(dataclasses.dataclass(cls, frozen=True, slots="slots" in kind))


KINDS = [
    *("tuple", "dataclass", "dataclass slots"),
    *(
        pytest.param(kind, marks=pytest.mark.slow)
        for kind in (
            "attrs",
            "attrs slots",
            "attrs hashed",
            "model",
            "model extra private",
        )
    ),
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("count", [0, 2, 17])
def test_both_codecs_round_trip_records(kind, count):
    names = [f"{'fé'[n % 5 == 4]}{n}" + "x" * 3 * n for n in range(count)]
    cls = define_record(kind, names)
    fields = {name: (n, date.min) for n, name in enumerate(names)}
    records = [cls(**fields), cls(**fields | dict.fromkeys(names[:1], cls(**fields)))]
    if kind.startswith("model"):
        records += [cls(**dict.fromkeys(names[:-1], 1)), cls(**fields, other=1)]

    copies = round_trips(records)

    assert [records, records] == copies
    assert all(have_same_content(records, copy) for copy in copies)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("codec", [PYTHON, DEFAULT], ids=["python", "default"])
def test_records_survive_reordered_fields_but_not_changed_ones(kind, codec):
    data = codec.encode(define_record(kind, ["a", "b", "c"])(a=1, b=[2], c=3))

    assert define_record(kind, ["a", "c", "b"])(a=1, b=[2], c=3) == codec.decode(data)
    for names in "ab", "abd", "abcd":
        define_record(kind, list(names))
        with pytest.raises(SerializationError, match=r"Record.*fields do not match"):
            codec.decode(data)


def test_more_classes_and_zones_than_one_call_remembers():
    classes = [publish(enum.Enum(f"Color{n}", "RED")) for n in range(70)]
    zones = [timezone(timedelta(minutes=n)) for n in range(70)]
    value = [*(cls.RED for cls in classes), *(time(1, tzinfo=z) for z in zones)] * 2

    assert [repr(value)] * 2 == list(map(repr, round_trips(value)))


# --- values that would encode but never decode ---------------------------------------


def test_field_that_is_a_read_only_property_is_refused():
    @register(name="circle")
    @dataclasses.dataclass
    class Circle:
        area: float = dataclasses.field(init=False)

    Circle.area = property(lambda _: 3.14)
    register(Circle, name="circle")

    assert [] == round_trips(Circle())


def test_named_tuple_with_duplicate_fields_is_refused():
    cls = publish(type("Row", (tuple,), {"__slots__": (), "_fields": ("id", "id")}))

    assert [] == round_trips(cls((1, 2)))


def test_zone_with_an_invented_name_is_refused():
    paths = [Path(folder, "UTC") for folder in TZPATH if Path(folder, "UTC").exists()]
    source = paths[0] if paths else files("tzdata.zoneinfo") / "UTC"
    zone = ZoneInfo.from_file(io.BytesIO(source.read_bytes()), key="Moon/Base")

    assert [] == round_trips(zone) == round_trips(time(tzinfo=zone))


@pytest.mark.slow
def test_incomplete_model_is_refused_and_root_model_round_trips():
    pydantic = pytest.importorskip("pydantic")
    ids = register(type("Ids", (pydantic.RootModel[list[int]],), {}), name="ids")([1])

    assert [] == round_trips(define_record("model", ["a", "b"]).model_construct())
    for copy in round_trips(ids):
        assert [ids, ids] == round_trips(copy)
        assert vars(ids) == vars(copy)


def test_value_that_changes_during_encoding_is_never_corrupted():
    class Saboteur:
        pass

    for codec in PYTHON, DEFAULT:
        for value in [Saboteur(), "a" * 50], {1: Saboteur(), 2: "a" * 50}:
            register(
                Saboteur,
                name="saboteur",
                encode=lambda _, value=value: value.clear(),
                decode=lambda _: Saboteur(),
            )
            try:
                data = codec.encode(value)
            except RuntimeError:
                continue
            assert 2 == len(codec.decode(data))

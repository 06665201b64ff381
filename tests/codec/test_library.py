"""The values that people cache, without a word about their classes."""

from __future__ import annotations

import enum
import subprocess
import sys
import time
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from datetime import UTC, date, datetime
from fractions import Fraction
from functools import partial
from http import HTTPMethod, HTTPStatus
from ipaddress import IPv4Address, IPv6Interface, ip_address, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import NamedTuple

import msgpack
import pytest

from meshcache.codec.values import MsgpackCodec
from meshcache.errors import SerializationError

MSGPACK = MsgpackCodec()


class Color(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Unit(enum.StrEnum):
    GRAM = "g"


class Right(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: object
    y: object = None


class Word(str):
    __slots__ = ()


class Cents(int):
    def __new__(cls, _euros):
        raise AssertionError("it is not made by its constructor")


class Headers(dict):
    def __init__(self, **items):
        super().__init__((key.lower(), value) for key, value in items.items())

    def __missing__(self, key):
        return self[key.lower()]


class Rows(list):
    pass


class Day(date):
    """As libraries that freeze time for tests have it."""


class Moment(datetime):
    pass


class Outer:
    class Inner(enum.Enum):
        ONE = 1


Plain = namedtuple("Plain", "a b")  # noqa: PYI024 - a plain one is what is tested


def there_and_back(value):
    return MSGPACK.decode(MSGPACK.encode(value))


def alike(one, other):
    """Whether both are equal, and of one type at every depth."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return len(one) == len(other) and all(
            map(alike, [*one, *one.values()], [*other, *other.values()])
        )
    if isinstance(one, list | tuple | deque):
        return len(one) == len(other) and all(map(alike, one, other))
    return one == other


@pytest.mark.parametrize(
    "value",
    [
        Color.RED,
        Level.LOW,
        Unit.GRAM,
        Right.READ | Right.WRITE,
        HTTPStatus.NOT_FOUND,
        HTTPMethod.GET,
        Outer.Inner.ONE,
        Plain(1, "a"),
        Point(1),
        Point([Point(Color.RED, (1, 2))], {"a": Word("b")}),
        Word("text"),
        int.__new__(Cents, 199),
        Headers(Accept="*/*"),
        Rows([1, Level.LOW]),
        Day(2024, 2, 29),
        Moment(2024, 10, 27, 2, 30, fold=1, tzinfo=UTC),
        OrderedDict([("b", 1), ("a", 2)]),
        defaultdict(list, a=[1]),
        defaultdict(None, a=1),
        Counter("abracadabra"),
        deque([1, 2, 3], maxlen=3),
        Path("/srv/app"),
        PurePosixPath("a/b"),
        PureWindowsPath("C:/a"),
        ip_address("192.0.2.7"),
        ip_address("fe80::1%eth0"),
        ip_network("192.0.2.0/24"),
        IPv6Interface("2001:db8::1/64"),
        Fraction(2, 3),
        range(1, 9, 2),
        bytearray(b"abc"),
        time.gmtime(0),
        msgpack.ExtType(5, b"a"),
        {Color.RED: 1, Point(1, 2): 2, Word("k"): 3, HTTPStatus.OK: 4},
        [{Level.LOW, 7}, frozenset({Color.RED})],
    ],
    ids=repr,
)
def test_unregistered_value_round_trips_with_its_class(value):
    assert alike(value, there_and_back(value))
    assert alike([value, (value,)], there_and_back([value, (value,)]))


def test_subclass_behaviour_is_preserved():
    headers = there_and_back(Headers(Accept="*/*"))
    lists = there_and_back(defaultdict(list))
    order = OrderedDict([("b", 1), ("a", 2)])
    order.move_to_end("b")
    lists["new"].append(1)

    assert "*/*" == headers["ACCEPT"]
    assert {"new": [1]} == lists
    assert ["a", "b"] == list(there_and_back(order))


def test_markup_stays_marked_as_safe():
    markupsafe = pytest.importorskip("markupsafe")
    back = there_and_back({"body": markupsafe.Markup("<b>hi</b>")})["body"]

    assert markupsafe.Markup is type(back)
    assert "<b>hi</b>" == markupsafe.escape(back)


def test_named_tuple_with_other_fields_is_rejected():
    data = MSGPACK.encode(Plain(1, 2))
    longer = MSGPACK.encode(Plain(1, 2)).replace(b"\x82\xa1a", b"\x83\xa1c\x03\xa1a")

    assert data != longer
    with pytest.raises(SerializationError, match="fields do not match"):
        MSGPACK.decode(longer)


READER = """
import sys
from meshcache.codec.values import MsgpackCodec
from meshcache.errors import SerializationError

for line in sys.stdin:
    try:
        print(repr(MsgpackCodec().decode(bytes.fromhex(line))))
    except SerializationError as error:
        print(str(error)[:60])
print("colorsys" in sys.modules)
"""


@pytest.mark.slow
def test_decoding_imports_only_allowed_modules():
    strange = MSGPACK.encode(Color.RED).replace(
        f"{__name__}:Color".encode(),
        "colorsys:ONE_THIRD".ljust(len(__name__) + 6).encode(),
    )
    values = [IPv4Address("192.0.2.7"), HTTPStatus.OK, Fraction(1, 2)]
    lines = [MSGPACK.encode(value).hex() for value in values] + [strange.hex()]

    out = subprocess.run(
        [sys.executable, "-c", READER],
        input="\n".join(lines),
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()

    assert [*map(repr, values)] == out[:3]
    assert "colorsys:ONE_THIRD" in out[3]
    assert "False" == out[4]


# --- numpy -------------------------------------------------------------------------

ARRAYS = {
    "numbers": lambda np: np.arange(6.0).reshape(2, 3),
    "columns first": lambda np: np.asfortranarray(np.arange(6).reshape(2, 3)),
    "a slice": lambda np: np.arange(10, dtype="i2")[::3],
    "big endian": lambda np: np.arange(3, dtype=">u4"),
    "no dimension": lambda np: np.array(7),
    "nothing": lambda np: np.empty((0, 3), dtype="f4"),
    "truth": lambda np: np.array([True, False]),
    "complex": lambda np: np.array([1j, 2]),
    "text": lambda np: np.array(["a", "bcd"]),
    "bytes": lambda np: np.array([b"a", b"bcd"]),
    "days": lambda np: np.array(["2024-02-29"], dtype="datetime64[D]"),
    "spans": lambda np: np.array([5], dtype="timedelta64[ns]"),
    "records": lambda np: np.array([(1, 2.5)], dtype=[("n", "i4"), ("x", "f8", (1,))]),
}


@pytest.mark.parametrize("make", ARRAYS.values(), ids=ARRAYS)
def test_array_round_trips(make):
    np = pytest.importorskip("numpy")
    array = make(np)
    (back,) = there_and_back((array,))

    assert np.array_equal(array, back)
    assert (array.dtype, array.shape) == (back.dtype, back.shape)
    assert array.flags.f_contiguous == back.flags.f_contiguous or array.ndim < 2
    back[...] = back  # It can be changed.


SCALARS = [
    *("float64", "float32", "int64", "uint8", "bool_", "complex128", "str_", "bytes_"),
    partial(lambda np: np.datetime64("2024-02-29T12:00")),
    partial(lambda np: np.array([(1, 2)], dtype="i4,i8")[0]),
]


@pytest.mark.parametrize("kind", SCALARS)
def test_numpy_scalar_keeps_its_type(kind):
    np = pytest.importorskip("numpy")
    value = getattr(np, kind)() if isinstance(kind, str) else kind(np)
    back = there_and_back({"mean": value})["mean"]

    assert type(value) is type(back)
    assert value == back


def test_structured_array_of_objects_is_rejected_with_a_remedy():
    np = pytest.importorskip("numpy")

    with pytest.raises(SerializationError, match=r"holds Python objects.*tolist"):
        MSGPACK.encode(np.zeros(1, [("a", object)]))
    with pytest.raises(SerializationError, match=r"plain|does not support"):
        MSGPACK.encode(np.ma.array([1, 2], mask=[0, 1]))


def test_array_whose_shape_does_not_match_its_data_is_rejected():
    np = pytest.importorskip("numpy")
    data = MSGPACK.encode(np.zeros(3, dtype="u1"))
    assert b"\x91\x03" in data

    for lie in (b"\x91\x7f", b"\x91\x02"):
        with pytest.raises(SerializationError, match="numpy:ndarray cannot be rebuilt"):
            MSGPACK.decode(data.replace(b"\x91\x03", lie))


@pytest.mark.slow
def test_no_library_is_imported_to_recognize_its_types():
    code = (
        "import sys, meshcache\n"
        "from meshcache.codec.values import MsgpackCodec\n"
        "class Thing: pass\n"
        "try: MsgpackCodec().encode([1.5, {'a': (1,)}, Thing()])\n"
        "except TypeError: pass\n"
        "print({'numpy', 'attr', 'attrs', 'pydantic', 'markupsafe'} & set(sys.modules))"
    )
    out = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    ).stdout

    assert "set()" == out.strip()

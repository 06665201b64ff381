"""Record the frames and the stored values of a release.

    python tests/releases/formats.py frames > tests/releases/frames/VERSION.txt
    python tests/releases/formats.py values > tests/releases/values/VERSION.txt

Run it from the release's own checkout, with the `dev` extra installed. Each line has
columns separated by `SEPARATOR`, and bytes are hexadecimal:

    frames    the message's name | its fields, as a literal | the frame
              an encoder of `wire.requests` | its arguments | its result
    values    the cache's options | the key | the value | the stored key | its bytes
"""

from __future__ import annotations

import collections
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import functools
import importlib
import ipaddress
import pathlib
import sys
import tempfile
import time
import uuid
import zoneinfo
from collections.abc import Iterator
from contextlib import suppress

import meshcache
from meshcache.codec.keys import encode_key
from meshcache.hashing import key_hash

SEPARATOR = "  |  "
CLUSTER = "shop"
CACHE = "recorded"
TAG = "recorded tag"

LEASE = (7, 2**40, 2**63)
REQUESTS = [
    *(("encode_request", (kind, 5, 2**60, (b"ab", b""))) for kind in range(1, 16)),
    ("encode_reply", (5, 2**60, ((1, b"value", 2**50, 9, 1.5), (0, b"", 0, 0, 0.0)))),
    ("encode_lease_request", (b"c" * 16, 2.5, (1, 2**64 - 1))),
    ("encode_want", (b"key", 2**50)),
    ("encode_lease", (LEASE,)),
    ("encode_fill", (LEASE, 2.5)),
    ("encode_change", ((b"key", b"value", -1, -3, 2**50),)),
    ("encode_loader", ("shop.prices", 3)),
    ("encode_verb", (1, 2.5)),
    ("encode_reader", (2**60, b"cursor")),
    ("encode_records", (((7, 9), (2**17 - 1, 2**32 - 1)),)),
    ("encode_invalidations", (2**50, ((7, 2, b"pages", ()), (8, 1, b"", (1, 2**63))))),
    ("encode_renewal", (b"cursor", b"records!")),
    ("encode_renewal", (b"cursor", None)),
    ("add_holders", ((1, b"41", 0, 2**50, 0.0), (5, 2**60), 9, 1.5)),
]


@meshcache.register(name="recorded.Order")
@dataclasses.dataclass(frozen=True)
class Order:
    number: int
    lines: tuple


@meshcache.register(name="recorded.Color")
class Color(enum.Enum):
    RED = 1


@meshcache.register(name="recorded.Right")
class Right(enum.Flag):
    READ = 1
    WRITE = 2


@meshcache.register(name="recorded.Basket")
@dataclasses.dataclass
class Basket:
    count: int

    @functools.cached_property
    def total(self) -> int:
        return 0

    def with_total(self, total: int) -> Basket:
        self.total = total
        return self

    def __repr__(self) -> str:
        return f"Basket({self.count}, total={self.total})"


@functools.cache
def define_row() -> type:
    import sqlmodel

    class RecordedRow(sqlmodel.SQLModel, table=True):
        id: int = sqlmodel.Field(primary_key=True)

    return meshcache.register(name="recorded.Row")(RecordedRow)


@functools.cache
def define_model() -> type:
    import pydantic

    model = pydantic.create_model("Model", name=(str, ...), sizes=(list[int], []))
    return meshcache.register(name="recorded.Model")(model)


KEYS_AND_VALUES = [
    *("None", "True", "-33", "2**64 - 1", "-(2**70)", "-0.0", "1.5", "1 + 2j"),
    *("''", "'t\\xe9a'", "'\\ud800'", "b'\\xc1\\0'", "[1, 'a', None]", "(1, (2,))"),
    *("{3}", "frozenset({'a'})", "{'id': 7, 1: [], (1, 2): b''}", "range(1, 9, 2)"),
    *("decimal.Decimal('-1.10')", "fractions.Fraction(1, 3)", "uuid.UUID(int=7)"),
    *("datetime.date(2024, 2, 29)", "datetime.time(23, 59, 58, 9)"),
    "datetime.timedelta(days=-1, microseconds=1)",
    "datetime.datetime(2020, 1, 2, 3, 4, 5, 6)",
    "datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)",
    "datetime.datetime(2024, 10, 27, 2, tzinfo=zoneinfo.ZoneInfo('CET'), fold=1)",
    *("pathlib.PurePosixPath('/a/b')", "ipaddress.ip_network('192.0.2.0/24')"),
    *("decimal.DecimalTuple(0, (1,), 2)", "uuid.SafeUUID.safe", "numpy.float32(1.5)"),
]
VALUES = [
    *("Color.RED", "Right(3)", "Order(1, (Order(2, ()),))"),
    *("bytearray(b'ab')", "time.gmtime(0)", "collections.OrderedDict(b=1, a=2)"),
    *("collections.Counter('aab')", "collections.deque([1], 3)"),
    *("collections.defaultdict(list, a=[1])", "[{'id': n} for n in range(3)]"),
    "numpy.arange(6, dtype='>i2').reshape(2, 3)",
    "pydantic_model(name='tea', sizes=[1])",
    "numpy.asfortranarray(numpy.eye(2, 3))",
    "numpy.array(['2020-01-02'], 'datetime64[D]')",
    *("Basket(2).with_total(5)", "numpy.array([[1], 'a', None], object)"),
    *("sqlmodel_row(id=7)", "pandas.DataFrame({'a': [1.5], 'b': [[1, 2]]})"),
]
ENTRIES = [
    *(({}, each, each) for each in KEYS_AND_VALUES),
    *(({}, repr(each), each) for each in VALUES),
    ({"codec": "json"}, "'json'", "{'a': [1, 2.5, None, 't\\xe9a']}"),
    ({"codec": "bytes"}, "'bytes'", "b'ab'"),
    ({"codec": "bytes"}, "'marked'", "b'\\xc1ab'"),
    ({"codec": "pickle"}, "'pickle'", "{'a': decimal.Decimal(1)}"),
    ({"codec": "pickle"}, "'pickled array'", "numpy.arange(3)"),
    ({"compress": "zlib"}, "'zlib'", "'tea' * 1000"),
    ({"compress": "zstd"}, "'zstd'", "'tea' * 1000"),
    ({"stale": 60}, "'stale'", "'tea'"),
    ({}, "'tagged'", "'tea'"),
    ({}, "'counter'", "41"),
]


def evaluate(expression: str):
    """Return the value of an expression of `ENTRIES`."""
    names = {"Basket": Basket, "Color": Color, "Order": Order, "Right": Right}
    modules = collections, dt, decimal, fractions, ipaddress, pathlib
    names |= {each.__name__: each for each in (*modules, time, uuid, zoneinfo)}
    for name in ("numpy", "pandas"):
        if name in expression:
            names[name] = importlib.import_module(name)
    if "sqlmodel" in expression:
        names["sqlmodel_row"] = define_row()
    if "pydantic" in expression:
        names["pydantic_model"] = define_model()
    return eval(expression, names)


def make_plain(field):
    """Return a message, or one of its fields, as built-in types."""
    if isinstance(field, tuple):
        return tuple(map(make_plain, field))
    return int(field) if isinstance(field, enum.IntEnum) else field


def render(result) -> str:
    """Return what an encoder of `wire.requests` has made, as one column."""
    return result.hex() if isinstance(result, bytes) else ascii(result)


def record_frames() -> Iterator[tuple[str, ...]]:
    from meshcache.wire import requests
    from meshcache.wire.frames import FrameCodec
    from tests.wire.test_frames import KINDS, fixed_record

    for message in map(fixed_record, KINDS.values()):
        frame = FrameCodec(CLUSTER).encode(message)
        yield type(message).__name__, ascii(make_plain(message)), frame.hex()
    for name, arguments in REQUESTS:
        yield name, ascii(arguments), render(getattr(requests, name)(*arguments))


def record_values() -> Iterator[tuple[str, ...]]:
    with (
        tempfile.TemporaryDirectory() as folder,
        meshcache.Node(cluster=CLUSTER, runtime_dir=folder, secret="s" * 32) as node,
    ):
        for options, key, value in ENTRIES:
            cache = node.cache(CACHE, **options)
            # An earlier release supports fewer types.
            with suppress(meshcache.KeyRefused, meshcache.SerializationError):
                if key == "'counter'":
                    cache.incr("counter", evaluate(value))
                else:
                    tags = [TAG] if key == "'tagged'" else []
                    cache.set(evaluate(key), evaluate(value), tags=tags)
                full = cache.region.prefix + encode_key(evaluate(key))
                entry = cache.region.bind().store.get(full, key_hash(full), 0.0)
                yield repr(options), key, value, full.hex(), entry.value.hex()


def read_record(path: pathlib.Path) -> list[list[str]]:
    return [line.split(SEPARATOR) for line in path.read_text().splitlines()]


if __name__ == "__main__":
    sys.path.append(".")
    for row in {"frames": record_frames, "values": record_values}[sys.argv[1]]():
        print(*row, sep=SEPARATOR)

"""Arrays, frames and tables as values. Each library's own comparison is the oracle."""

from __future__ import annotations

import subprocess
import sys
import warnings
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from meshcache.codec.blocks import join_parts
from meshcache.codec.keys import decode_key, encode_key
from meshcache.codec.values import MsgpackCodec
from meshcache.errors import KeyRefused, SerializationError
from meshcache.operations.loads.audit import have_same_content

pytestmark = pytest.mark.slow

CODEC = MsgpackCodec()
BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def np():
    return pytest.importorskip("numpy")


@pytest.fixture
def pd():
    return pytest.importorskip("pandas")


@pytest.fixture
def pl():
    return pytest.importorskip("polars")


@pytest.fixture
def pa():
    return pytest.importorskip("pyarrow")


def round_trip(value):
    return CODEC.unpack(CODEC.encode(value), 0, True)


# --- numpy -------------------------------------------------------------------------


@pytest.mark.parametrize("owned", [False, True])
@pytest.mark.parametrize("head", [b"", b"x" * 15])
def test_large_arrays_are_aligned_writable_and_equal(np, head, owned):
    numbers = np.arange(40_000)
    arrays = [
        *(numbers.astype(kind) for kind in ("f8", ">i4", "c16", "M8[s]", "U5", "g")),
        *(
            numbers.reshape(200, 200).T,
            numbers[::-2],
            numbers.reshape(200, 200)[:, ::2],
        ),
        *(numbers.astype("i2,f8"), np.broadcast_to(1.5, (300, 300))),
    ]
    data = join_parts(CODEC.pack(["x", *arrays], 2**30, head))
    before = bytes(bytearray(data))

    _, *copies = CODEC.unpack(data, len(head), owned)

    for array, copy in zip(arrays, copies, strict=True):
        assert (array.dtype, array.shape) == (copy.dtype, copy.shape)
        assert np.array_equal(array, copy)
        assert copy.flags.behaved
        copy[...] = copy[-1]
    assert owned or before == data


def test_every_numpy_scalar_type_is_preserved(np):
    for cls in set(np.sctypeDict.values()) - {np.object_, np.void, np.bytes_}:
        value = cls(1, "s") if cls in {np.datetime64, np.timedelta64} else cls(1)

        assert (cls, value) == (type(round_trip(value)), round_trip(value))


# --- pandas ------------------------------------------------------------------------


def make_columns(pd, pa):
    days = pd.date_range("2025-10-25", periods=3, freq="D")
    plain = {
        "float32": [1.5, float("nan"), -0.0],
        "int8": [1, 2, 3],
        "bool": [True, False, True],
        "complex128": [1j, 2, 3],
        "Int16": [1, None, 3],
        "UInt64": [2**64 - 1, None, 0],
        "Float64": [1.5, None, 3],
        "boolean": [True, None, False],
        "str": ["é", None, ""],
        "string[python]": ["a", None, ""],
        "string[pyarrow]": ["a", None, ""],
        "category": ["b", None, "a"],
        "timedelta64[ms]": [1, None, 3],
        pd.CategoricalDtype([3, 2, 1, 0], ordered=True): [1, 2, 3],
        pd.ArrowDtype(pa.list_(pa.int8())): [[1], None, []],
        pd.ArrowDtype(pa.string()): ["a", None, ""],
    }
    objects = (
        ["a", None, float("nan")],
        ["a", "b", "c"],
        [1, 2, 3],
        [[1, 2], [3, 4], [5, 6]],
        [(1, 2), (3, 4), (5, 6)],
        [{"a": 1}, Decimal("1.0"), date(2025, 1, 1)],
        [pd.NA, pd.NaT, days[0]],
        [datetime(2025, 1, day, tzinfo=UTC) for day in (1, 2, 3)],
    )
    return [
        *(pd.Series(values, dtype=dtype) for dtype, values in plain.items()),
        *(pd.Series(values, dtype=object) for values in objects),
        *map(pd.Series, (days, days.as_unit("s"), days.to_period("M"))),
        *(pd.Series(days.tz_localize(zone)) for zone in (UTC, BERLIN, "Asia/Tokyo")),
        pd.Series(pd.interval_range(0, 3, closed="left")),
        pd.Series(pd.interval_range(days[0], periods=3)),
        pd.cut(pd.Series([1, 5, 9]), 2),
    ]


def assert_same_frame(pd, frame, copy):
    strict = {"check_index_type": True, "check_column_type": True, "check_exact": True}
    pd.testing.assert_frame_equal(frame, copy, **strict)
    assert (repr(frame), frame.attrs) == (repr(copy), copy.attrs)


@pytest.mark.parametrize("rows", [0, 3, 9000])
def test_every_pandas_dtype_round_trips_as_a_column_and_an_index(pd, pa, rows):
    columns = [each.iloc[[0, 1, 2] * (rows // 3)] for each in make_columns(pd, pa)]
    columns = [c for c in columns if c.dtype != object or rows <= 3]
    for column in columns:
        index = pd.Index(column.array, dtype=column.dtype, tupleize_cols=False)
        copy = round_trip(column)
        pd.testing.assert_series_equal(column, copy, check_exact=True)
        pd.testing.assert_index_equal(index, round_trip(index), exact=True)
        assert list(map(repr, column[:3])) == list(map(repr, copy[:3]))
    frame = pd.concat([each.reset_index(drop=True) for each in columns], axis=1)

    assert_same_frame(pd, frame, round_trip(frame))


def test_pandas_labels_and_metadata_round_trip(pd, np):
    data = {"tea": ["a", "b", "a"], "year": [1, 1, 2], "price": [2.5, 3.0, 1.0]}
    sales = pd.DataFrame(data)
    noted = sales.set_flags(allows_duplicate_labels=False)
    noted.attrs = {"unit": ("EUR", 2)}
    indexes = (
        pd.RangeIndex(9, 0, -3, name=("a", 1)),
        pd.date_range("2026-01-01", periods=3, freq="W-MON", tz=BERLIN, name="week"),
        pd.timedelta_range("1h", periods=3, freq="90min"),
        pd.period_range("2026", periods=3, freq="Q"),
    )
    for frame in (
        *(sales.set_axis(index) for index in indexes),
        *(sales.set_axis(labels, axis=1) for labels in ([1, "1", None], ["a"] * 3)),
        *(noted, pd.DataFrame(), sales[[]], sales[:0], sales.T, sales[::-1]),
        sales.groupby(["tea", "year"]).agg(["sum", "count"]),
        sales.pivot_table(index="tea", columns="year"),
        sales.describe(include="all"),
        pd.DataFrame(np.arange(60_000.0).reshape(200, 300)),
    ):
        assert_same_frame(pd, frame, round_trip(frame))


@pytest.mark.parametrize("width", [4, 150])
def test_decoded_frame_can_be_changed_in_place(pd, width):
    frame = pd.DataFrame({n: [n if n % 2 else n / 2] * 9000 for n in range(width)})
    copy = round_trip(frame)

    with warnings.catch_warnings(action="error"):
        copy.iloc[0, 1] = -1
        copy["new"] = 1

    assert (-1, 1) == (copy.iloc[0, 1], frame.iloc[0, 1])


def test_pandas_scalars_round_trip_as_values_and_keys(pd):
    repeated = pd.Timestamp(datetime(2025, 10, 26, 2, 30, tzinfo=BERLIN, fold=1))
    for value in (
        *(pd.Timestamp("2026-01-01 00:00:00.000000001"), pd.Timestamp.min, repeated),
        *(pd.Timestamp("2026-01-01", tz="UTC").as_unit("s"), pd.Timedelta(1)),
        *(pd.Period("2026Q1"), pd.Interval(1, 2.5, "both"), pd.NaT, pd.NA),
    ):
        for copy in round_trip(value), decode_key(encode_key(value)):
            assert (type(value), repr(value)) == (type(copy), repr(copy))
            assert getattr(value, "unit", None) == getattr(copy, "unit", None)
    with pytest.raises(KeyRefused):
        encode_key(pd.Series([1]))


# --- polars and Arrow --------------------------------------------------------------


@pytest.mark.parametrize("copies", [0, 1, 10_000])
def test_every_polars_dtype_round_trips(pl, copies):
    from polars.testing import assert_frame_equal, assert_series_equal

    columns = [
        (pl.Int128, [2**100, None]),
        (pl.Float32, [float("nan"), None]),
        (pl.String, ["é" * 20, None]),
        (pl.Binary, [b"\0", None]),
        (pl.Categorical, ["b", "a"]),
        (pl.Enum(["z", "a", "b"]), ["b", None]),
        (pl.Decimal(9, 2), [Decimal("1.50"), None]),
        (pl.Datetime("ms", "Asia/Tokyo"), [datetime(2026, 1, 1, tzinfo=UTC), None]),
        (pl.Duration("ns"), [timedelta(1), None]),
        (pl.Time, [time(1), None]),
        (pl.List(pl.Int8), [[1], None]),
        (pl.Array(pl.Int8, 1), [[1], None]),
        (pl.Struct({"a": pl.Date}), [{"a": date.min}, None]),
        (pl.Null, [None, None]),
    ]
    series = [pl.Series(str(t), items * copies, dtype=t) for t, items in columns]
    frame = pl.DataFrame(series)

    for each in frame, frame[1:], pl.concat([frame, frame]), pl.DataFrame():
        assert_frame_equal(each, round_trip(each), check_exact=True)
    for each in *series, pl.Series([1]):
        assert_series_equal(each, round_trip(each), check_exact=True)


@pytest.mark.parametrize("copies", [0, 1, 10_000])
def test_arrow_tables_and_batches_round_trip(pa, copies):
    def make(word):
        words = pa.array([word, None] * copies, pa.string())
        columns = {"word": words, "coded": words.dictionary_encode()}
        columns["items"] = pa.array([[1.5], None] * copies, pa.list_(pa.float32()))
        return pa.RecordBatch.from_pydict(columns, metadata={"source": "shop"})

    table = pa.Table.from_batches([make("a"), make("b")])
    for value in table, table.slice(1, 2), table.select([]), make("a"), pa.table({}):
        copy = round_trip(value)

        assert (type(value), value.num_rows) == (type(copy), copy.num_rows)
        assert value.equals(copy, check_metadata=True)


# --- all of them -------------------------------------------------------------------


def test_unsupported_data_is_rejected_with_advice_for_its_type(np, pd, pl, pa):
    class Prices(pd.DataFrame):
        pass

    class Tagged(pa.ExtensionType):
        def __init__(self):
            super().__init__(pa.int64(), "unregistered")

        def __arrow_ext_serialize__(self):
            return b""

        @classmethod
        def __arrow_ext_deserialize__(cls, *_):
            return cls()

    workdays = pd.offsets.CustomBusinessDay(holidays=["2026-01-01"])
    for value, advice in (
        (Prices(), r"Convert it to pandas\.DataFrame"),
        (pd.Series([1], dtype="Sparse[int]"), r"Sparse.*astype"),
        (pd.Series([object()]), "type object"),
        (pd.date_range("2026", periods=2, freq=workdays), "freq to None"),
        (pd.array([1]), r"pandas\.Series"),
        (np.ma.array([1]), r"\.mask"),
        (np.zeros(1).view(np.recarray), r"Convert it to numpy\.ndarray"),
        (pl.LazyFrame(), r"\.collect\(\)"),
        (pl.Series([object()], dtype=pl.Object), "Python objects"),
        (pa.array([1]), r"pyarrow\.Table"),
        (pa.table({"a": Tagged().wrap_array(pa.array([1]))}), "extension type"),
    ):
        with pytest.raises(SerializationError, match=advice):
            CODEC.encode(value)


def test_arrow_stream_with_an_inflated_size_is_refused_without_allocating(pl, pa):
    columns = {"a": [1, 2, None], "b": ["x" * 20, "y", None], "c": [[1.5], None, []]}
    for value in pl.DataFrame(columns), pa.table(columns):
        data, refused = CODEC.encode(value), 0
        for at in range(data.index(b"\xff" * 4), len(data)):
            try:  # Unchecked, polars aborts the process at some of these.
                CODEC.decode(data[:at] + b"\x7f" + data[at + 1 :])
            except SerializationError as error:
                refused += "declares more data" in str(error)

        assert refused > 100


def test_audits_compare_frames_by_content(np, pd, pl, pa):
    for make in pd.DataFrame, pl.DataFrame, pa.table, lambda d: np.array(d["a"]):
        one, same, other = (round_trip(make({"a": [1.0, n]})) for n in (2, 2, 3))

        assert have_same_content(one, same)
        assert not have_same_content(one, other)


READER = """
import sys
from meshcache.codec.values import MsgpackCodec
for line in sys.stdin:
    try:
        MsgpackCodec().decode(bytes.fromhex(line))
    except TypeError as error:
        print(error)
print({"pandas", "polars", "pyarrow"} & set(sys.modules))
"""


def test_decoding_never_imports_a_frame_library(pd, pl, pa):
    values = pd.Series([1]), pd.Timestamp(0), pl.Series([1]), pa.table({"a": [1]})
    lines = "\n".join(CODEC.encode(value).hex() for value in values)

    *errors, imported = subprocess.check_output(
        [sys.executable, "-c", READER], input=lines, text=True
    ).splitlines()

    assert "set()" == imported
    for name, error in zip(
        ("pandas", "pandas", "polars", "pyarrow"), errors, strict=True
    ):
        assert f"has not imported {name}" in error


@pytest.mark.parametrize("zone", ["America/Santiago", "Africa/Cairo"])
def test_daily_series_keeps_its_frequency_where_a_midnight_is_skipped(pd, zone):
    hours = pd.date_range("2024-01-01", "2024-12-31", freq="h", tz="UTC")
    totals = pd.Series(1, index=hours.tz_convert(zone)).resample("D").sum()

    pd.testing.assert_series_equal(totals, CODEC.decode(CODEC.encode(totals)))

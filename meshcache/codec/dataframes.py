"""Payloads of pandas frames, series, indexes and scalars.

Each column is stored in the form that it has in memory: as a numpy array, as Arrow data
or as a list of objects. Converting a whole frame to Arrow would need pyarrow, and would
change object columns, labels that are not text, and the frequency of an index.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import tzinfo
from typing import Any, Final

from meshcache.codec.classes import get_imported
from meshcache.interrupts import is_interrupt

_MAX_SEPARATE_COLUMNS: Final = 100
"""pandas warns about a frame with more blocks, so a wider one is consolidated."""

_MASKED: Final = {
    "b": "BooleanArray",
    "i": "IntegerArray",
    "u": "IntegerArray",
    "f": "FloatingArray",
}


def _pandas() -> Any:
    return get_imported("pandas")


def _numpy() -> Any:
    return get_imported("numpy")


def _expect(value: Any, cls: Any) -> Any:
    """Return *value* if it is a *cls*. pandas would expand a range or a scalar."""
    if not isinstance(value, cls):
        raise ValueError(f"the stored pandas data has no {cls.__name__}")  # noqa: TRY004
    return value


def _expect_array(value: Any) -> Any:
    if _expect(value, _numpy().ndarray).ndim != 1:
        raise ValueError("the stored pandas column is not one-dimensional")
    return value


# --- columns ---------------------------------------------------------------------


def _dump_column(column: Any) -> list[object]:
    """Return the kind and the parts of the values of a series or an index."""
    dtype = column.dtype
    if not isinstance(dtype, _numpy().dtype):
        return _dump_extension(column.array, dtype)
    values = column.to_numpy()
    return ["objects", values.tolist()] if dtype.kind == "O" else ["numpy", values]


def _dump_extension(array: Any, dtype: Any) -> list[object]:  # noqa: PLR0911
    pandas, cls = _pandas(), type(dtype)
    if cls is pandas.CategoricalDtype:
        return ["category", array.codes, dtype.categories, dtype.ordered]
    if cls is pandas.DatetimeTZDtype:
        return ["datetime", array.tz_convert(None).to_numpy(), dtype.tz]
    if cls is pandas.PeriodDtype:
        return ["period", array.asi8, dtype.name]
    if cls is pandas.IntervalDtype:
        return ["interval", array.left, array.right, array.closed]
    if cls is pandas.ArrowDtype:
        return ["arrow", _to_table(array)]
    if cls is pandas.StringDtype:
        is_arrow = dtype.storage != "python"
        texts = _to_table(array) if is_arrow else array.to_numpy(object, na_value=None)
        uses_na = dtype.na_value is pandas.NA
        return ["string", texts if is_arrow else texts.tolist(), dtype.storage, uses_na]
    if type(array) is getattr(pandas.arrays, _MASKED.get(dtype.kind, ""), None):
        zero = dtype.numpy_dtype.type(0)
        return [
            "masked",
            array.to_numpy(dtype.numpy_dtype, na_value=zero),
            array.isna(),
        ]
    raise ValueError(
        f"the pandas dtype {dtype} is not supported; convert with astype()"
    )


def _to_table(array: Any) -> Any:
    return get_imported("pyarrow").table([array.__arrow_array__()], names=[""])


def _from_table(table: Any) -> Any:
    return _expect(table, get_imported("pyarrow").Table).column(0)


def _load_objects(items: Any) -> object:
    return _numpy().fromiter(_expect(items, list), object, len(items))


def _load_category(codes: Any, categories: Any, ordered: Any) -> object:
    pandas = _pandas()
    dtype = pandas.CategoricalDtype(_expect(categories, pandas.Index), ordered)
    return pandas.Categorical.from_codes(_expect_array(codes), dtype=dtype)


def _load_datetime(moments: Any, zone: Any) -> object:
    naive = _pandas().array(_expect_array(moments), copy=False)
    return naive.tz_localize("UTC").tz_convert(_expect_zone(zone))


def _expect_zone(zone: Any) -> Any:
    return _expect(zone, tzinfo)  # Text may name a file.


def _load_period(ordinals: Any, name: Any) -> object:
    pandas = _pandas()
    dtype = pandas.PeriodDtype(_expect(name, str))
    return pandas.arrays.PeriodArray(_expect_array(ordinals), dtype=dtype)


def _load_interval(left: Any, right: Any, closed: Any) -> object:
    pandas = _pandas()
    bounds = [_expect(bound, pandas.Index) for bound in (left, right)]
    if any(isinstance(bound, pandas.RangeIndex) for bound in bounds):
        raise ValueError("the stored intervals have no data")
    return pandas.arrays.IntervalArray.from_arrays(*bounds, closed)


def _load_string(texts: Any, storage: Any, uses_na: Any) -> object:
    pandas = _pandas()
    options = {} if uses_na else {"na_value": _numpy().nan}
    dtype = pandas.StringDtype(storage, **options)
    if storage == "python":
        return pandas.array(_expect(texts, list), dtype=dtype)
    return dtype.__from_arrow__(_from_table(texts))


def _load_masked(values: Any, mask: Any) -> object:
    cls = getattr(_pandas().arrays, _MASKED[_expect_array(values).dtype.kind])
    return cls(values, _expect_array(mask))


_COLUMN_LOADERS: Final[dict[str, Callable[..., Any]]] = {
    "numpy": _expect_array,
    "objects": _load_objects,
    "category": _load_category,
    "datetime": _load_datetime,
    "period": _load_period,
    "interval": _load_interval,
    "arrow": lambda table: _pandas().arrays.ArrowExtensionArray(_from_table(table)),
    "string": _load_string,
    "masked": _load_masked,
}


def _load_column(payload: Any, rows: int | None = None) -> Any:
    kind, *parts = _expect(payload, list)
    values = _COLUMN_LOADERS[kind](*parts)
    if rows is not None and len(values) != rows:
        raise ValueError("a stored pandas column does not match its index")
    return values


# --- indexes ---------------------------------------------------------------------


def dump_index(index: Any) -> object:
    """Return the values, name and frequency of an index."""
    pandas, frequency = _pandas(), None
    if isinstance(index, pandas.DatetimeIndex | pandas.TimedeltaIndex) and index.freq:
        frequency = index.freqstr
        try:
            is_exact = pandas.tseries.frequencies.to_offset(frequency) == index.freq
        except ValueError:
            is_exact = False
        if not is_exact:
            raise ValueError(
                f"the frequency {index.freq!r} has no exact name; set the index's "
                "freq to None"
            )
        _check_frequency(index, frequency)
    return [_dump_column(index), index.name, frequency]


def _check_frequency(index: Any, frequency: str) -> None:
    """Refuse a frequency that `load_index` could not set again."""
    try:
        load_index(type(index), [_dump_column(index), None, frequency])
    except ValueError:
        raise ValueError(
            f"the index does not conform to its frequency {frequency}; set its freq to "
            "None"
        ) from None


def _set_frequency(index: Any, frequency: str) -> None:
    try:
        index.freq = frequency
    except Exception as error:  # pandas 2 raises an error of pytz.
        if getattr(index, "tz", None) is None or is_interrupt(error):
            raise
        # Where daylight saving time skips a midnight, that day begins at another hour.
        # pandas makes such an index, but accepts its frequency only for the dates.
        dates = index.tz_localize(None).normalize()
        dates.freq = frequency
        holder = index if hasattr(index, "_freq") else index.array  # Before pandas 3.1.
        holder._freq = dates.freq  # noqa: SLF001 - as its own pickles do
        if index.freq != dates.freq:
            raise


def load_index(cls: type[Any], parts: Any) -> object:
    """Return the index that `dump_index` describes."""
    column, name, frequency = parts
    values = _load_column(column)
    index = _pandas().Index(
        values, dtype=values.dtype, name=name, copy=False, tupleize_cols=False
    )
    if frequency is not None:
        _set_frequency(index, _expect(frequency, str))
    return _expect(index, cls)


def dump_range_index(index: Any) -> object:
    """Return the range and name of a RangeIndex."""
    return [index.start, index.stop, index.step, index.name]


def load_range_index(cls: Any, parts: Any) -> object:
    """Return the index that `dump_range_index` describes."""
    start, stop, step, name = parts
    return cls.from_range(range(start, stop, step), name=name)


def dump_multi_index(index: Any) -> object:
    """Return the levels, codes and names of a MultiIndex."""
    return [list(index.levels), list(index.codes), list(index.names), index.sortorder]


def load_multi_index(cls: type[Any], parts: Any) -> object:
    """Return the index that `dump_multi_index` describes."""
    levels, codes, names, sortorder = parts
    levels = [_expect(level, _pandas().Index) for level in _expect(levels, list)]
    codes = [_expect_array(each) for each in _expect(codes, list)]
    # pandas's own check would expand a level that is a range.
    for level, each in zip(levels, codes, strict=True):
        in_range = each.min(initial=-1) >= -1 and each.max(initial=-1) < len(level)
        if len(each) != len(codes[0]) or not in_range:
            raise ValueError("the stored MultiIndex codes do not match its levels")
    names = _expect(names, list)
    return cls(levels, codes, sortorder, names, verify_integrity=False)


# --- frames and series -----------------------------------------------------------


def _dump_metadata(value: Any) -> list[object]:
    return [dict(value.attrs), value.flags.allows_duplicate_labels]


def _restore_metadata(value: Any, metadata: Any) -> object:
    attrs, allows_duplicates = metadata
    value.attrs = _expect(attrs, dict)
    if not allows_duplicates:
        value.flags.allows_duplicate_labels = False
    return value


def dump_series(series: Any) -> object:
    """Return the values, index, name and metadata of a series."""
    return [_dump_column(series), series.index, series.name, _dump_metadata(series)]


def load_series(cls: type[Any], parts: Any) -> object:
    """Return the series that `dump_series` describes."""
    column, index, name, metadata = parts
    values = _load_column(column, len(_expect(index, _pandas().Index)))
    series = cls(values, index=index, dtype=values.dtype, name=name, copy=False)
    return _restore_metadata(series, metadata)


def dump_frame(frame: Any) -> object:
    """Return the values, labels and metadata of a frame."""
    dtype, *others = set(frame.dtypes) or [None]
    if not others and isinstance(dtype, _numpy().dtype) and not dtype.hasobject:
        values = frame.to_numpy()
    else:
        values = [_dump_column(column) for _, column in frame.items()]
    return [values, frame.index, frame.columns, _dump_metadata(frame)]


def load_frame(cls: type[Any], parts: Any) -> object:
    """Return the frame that `dump_frame` describes."""
    values, index, labels, metadata = parts
    pandas = _pandas()
    shape = len(_expect(index, pandas.Index)), len(_expect(labels, pandas.Index))
    if type(values) is list:
        frame = _join_columns(cls, values, shape[0])
        frame.index, frame.columns = index, labels
    elif _expect(values, _numpy().ndarray).shape == shape and shape[1]:
        frame = cls(values, index=index, columns=labels, copy=False)
    else:
        raise ValueError("the stored pandas values do not match their labels")
    return _restore_metadata(frame, metadata)


def _join_columns(cls: type[Any], payloads: list[Any], rows: int) -> Any:
    pandas, columns = _pandas(), {}
    index = pandas.RangeIndex(rows)
    for number, payload in enumerate(payloads):
        values = _load_column(payload, rows)
        if payload[0] == "objects":  # Otherwise pandas infers a dtype.
            values = pandas.Series(values, index=index, dtype=object, copy=False)
        columns[number] = values
    return cls(columns, index=index, copy=len(columns) > _MAX_SEPARATE_COLUMNS)


# --- scalars ---------------------------------------------------------------------


def dump_timestamp(value: Any) -> object:
    """Return the ticks since the epoch, their unit and the zone of a Timestamp."""
    return [int(value.asm8.view("i8")), value.unit, value.tzinfo]


def load_timestamp(cls: type[Any], parts: Any) -> object:
    """Return the Timestamp that `dump_timestamp` describes."""
    ticks, unit, zone = parts
    moment = _numpy().datetime64(_expect(ticks, int), _expect(unit, str))
    if zone is None:
        return cls(moment)
    return cls(moment, tz="UTC").tz_convert(_expect_zone(zone))


def dump_timedelta(value: Any) -> object:
    """Return the ticks and their unit of a Timedelta."""
    return [int(value.asm8.view("i8")), value.unit]


def load_timedelta(cls: type[Any], parts: Any) -> object:
    """Return the Timedelta that `dump_timedelta` describes."""
    ticks, unit = parts
    return cls(_numpy().timedelta64(_expect(ticks, int), _expect(unit, str)))


def dump_period(value: Any) -> object:
    """Return the ordinal and the frequency of a Period."""
    return [value.ordinal, value.freqstr]


def load_period(cls: type[Any], parts: Any) -> object:
    """Return the Period that `dump_period` describes."""
    ordinal, frequency = parts
    return cls(ordinal=_expect(ordinal, int), freq=_expect(frequency, str))

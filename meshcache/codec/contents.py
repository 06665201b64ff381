"""The content of the data that can be an argument, but not a key of a `Cache`.

Content is what a function can observe, without the layout in memory. So a view and its
copy are one argument, and so are frames with different chunks. The payloads of values
keep that layout, which is why Arrow's format cannot serve here.

The readers raise ValueError for state that they cannot see.
"""

from __future__ import annotations

from array import array
from collections import (
    ChainMap,
    Counter,
    OrderedDict,
    UserDict,
    UserList,
    UserString,
    defaultdict,
    deque,
)
from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2b
from types import SimpleNamespace
from typing import Any, Final, TypeAlias

from msgpack import packb

from meshcache.codec.arrays import dump_array
from meshcache.codec.classes import get_class_name, get_imported
from meshcache.codec.converters import (
    is_python_class,
    list_allowed_attributes,
    list_record_fields,
    list_slots,
)
from meshcache.codec.field_types import make_field_type_converter
from meshcache.codec.library import find_library_converter, is_array

StateReader: TypeAlias = Callable[[Any], dict[str, Any]]

_WRAPPERS: Final = frozenset(
    {ChainMap, SimpleNamespace, UserDict, UserList, UserString}
)
_CONTAINERS: Final[dict[type[Any], Callable[[Any], object]]] = {
    array: lambda value: (value.typecode, compute_digest([value])),
    bytearray: lambda value: compute_digest([value]),
    Counter: lambda value: (dict(value), vars(value)),
    OrderedDict: lambda value: ([*value.items()], vars(value)),
    defaultdict: lambda value: (dict(value), value.default_factory),
    deque: lambda value: ([*value], value.maxlen),
}

_KNOWN_ATTRIBUTES: Final = {
    "pandas:NDFrame": "_mgr _attrs _flags _typ _metadata _item_cache _is_copy _cacher",
    "pandas:Series": "_name",
    "pandas:Index": "_data _name _id _references _no_setting_name",
    "pandas:DatetimeIndexOpsMixin": "_freq",
    "pandas:RangeIndex": "_range",
    "pandas:MultiIndex": "_codes _levels _names sortorder",
    "pandas:ExtensionArray": (
        "_data _mask _dtype _pa_array _left _right _freq _readonly"
    ),
    "pandas:Timedelta": "_seconds _microseconds",
    "pandas:NaTType": "__module__",
    "pandas:NAType": "__module__",
    "polars:DataFrame": "_df",
    "polars:Series": "_s",
    "numpy:memmap": "_mmap filename offset mode",
    "ipaddress:_IPAddressBase": "_prefixlen netmask network network_address hosts",
}
"""Where the instances of these base classes keep their data, and their caches."""
_LOCKS_AND_LOGGERS: Final = frozenset(
    {
        *("_thread:lock", "_thread:RLock", "logging:Logger", "logging:LoggerAdapter"),
        *("threading:Condition", "threading:Semaphore", "asyncio.locks:Lock"),
        *("asyncio.locks:Condition", "asyncio.locks:Semaphore"),
    }
)

_ROWS_AT_ONCE: Final = 65_536
"""Rows of a column that are Python objects at the same time."""


def compute_digest(buffers: Iterable[Any]) -> bytes:
    """Return a digest for which nobody can find other data, not even on purpose."""
    state = blake2b(digest_size=32)
    for buffer in buffers:
        state.update(buffer)
    return state.digest()


@lru_cache(maxsize=256)
def find_state_reader(cls: type[Any]) -> StateReader | None:
    """Return what lists all attributes of a record; None for other classes.

    It leaves out a `cached_property`, or reading that would change the key.
    """
    fields = () if cls in _WRAPPERS else list_record_fields(cls)
    is_visible = cls is SimpleNamespace or all(map(_has_visible_state, cls.__mro__))
    if fields is None or not is_visible or hasattr(cls, "_sa_class_manager"):
        return None
    derived = list_allowed_attributes(cls, ()).difference(fields)
    slots = sorted(list_slots(cls) - derived)

    def read_state(value: Any) -> dict[str, Any]:
        state = dict(getattr(value, "__dict__", ()))
        for name in derived:
            state.pop(name, None)
        for name in slots:
            if (item := getattr(value, name, state)) is not state:
                state[name] = item
        for name in fields:  # A descriptor may keep one elsewhere.
            if name not in state and hasattr(value, name):
                state[name] = getattr(value, name)
        return state

    return read_state


@lru_cache(maxsize=256)
def find_attribute_reader(cls: type[Any]) -> StateReader | None:
    """Return what lists an instance's attributes beyond its fields or its data.

    It is for frozen dataclasses and the classes of libraries. For example, `groupby`
    gives each frame a `name`. Only the known caches are left out.
    """
    if (fields := list_record_fields(cls)) is not None:
        return _make_extra_reader(cls, frozenset(fields))
    bases = (f"{c.__module__.partition('.')[0]}:{c.__name__}" for c in cls.__mro__)
    names = " ".join(_KNOWN_ATTRIBUTES.get(base, "") for base in bases).split()
    if cls.__module__.startswith(("pandas", "polars")):
        names.append("_cache")
        names += (  # pandas 2 keeps an accessor such as `plot` in the instance.
            name
            for base in cls.__mro__
            for name, member in vars(base).items()
            if type(member).__name__ == "CachedAccessor"
        )
    if "_levels" in names:  # The data of a `MultiIndex` has `names`, but not `name`.
        names.remove("_name")
    known = list_allowed_attributes(cls, names)

    def read_attributes(value: Any) -> dict[str, Any]:
        state = getattr(value, "__dict__", {})
        further = sorted(state.keys() - known)
        found = {name: state[name] for name in further if name not in accessors}
        return found | _read_array_attributes(value) if is_numpy else found

    accessors = getattr(cls, "_accessors", ())  # Later registrations extend this set.
    is_numpy = hasattr(cls, "__array_finalize__")
    return read_attributes


def _make_extra_reader(cls: Any, fields: frozenset[str]) -> StateReader | None:
    if (read_state := find_state_reader(cls)) is None:
        return None
    has_slots = not list_slots(cls) <= fields
    fields = fields.union(  # Django and Werkzeug have their own decorators.
        name
        for base in cls.__mro__
        for name, member in vars(base).items()
        if type(member).__name__ == "cached_property"
    )

    def read_extra(value: Any) -> dict[str, Any]:
        if not has_slots and fields.issuperset(getattr(value, "__dict__", ())):
            return {}
        return {
            name: item
            for name, item in read_state(value).items()
            if name not in fields and not _is_tool(item, value)
        }

    return read_extra


def _is_tool(item: Any, owner: object) -> bool:
    """Return whether *item* is a lock, a logger, or a cache of its owner's method."""
    cls = type(item)
    if get_class_name(cls) == "functools:_lru_cache_wrapper":
        return getattr(item.__wrapped__, "__self__", None) is owner
    return not _LOCKS_AND_LOGGERS.isdisjoint(map(get_class_name, cls.__mro__))


def _read_array_attributes(value: Any) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if value.dtype.metadata:
        found["dtype.metadata"] = dict(value.dtype.metadata)
    file = str(getattr(value, "filename", ""))
    # joblib hands its workers any large array as a map of a temporary file.
    if file and "joblib_memmapping_folder" not in file:
        found["filename"] = file, value.offset, value.mode
    return found


def _has_visible_state(base: type[Any]) -> bool:
    return base is object or base.__module__ == "typing" or is_python_class(base)


@lru_cache(maxsize=256)
def find_content_reader(cls: type[Any]) -> Callable[[Any], object] | None:
    """Return what converts a container, a pattern or a URL to built-in data."""
    converter = make_field_type_converter(cls)
    return converter.to_payload if converter else _CONTAINERS.get(cls)


@lru_cache(maxsize=256)
def find_array_reader(cls: type[Any]) -> Callable[[Any], object] | None:
    """Return what converts an array, a frame or an index to its name and its parts."""
    if get_class_name(cls) == "numpy:memmap":
        return lambda value: ("numpy:ndarray", _read_array(value))
    if cls.__module__.partition(".")[0] == "pandas" and issubclass(
        cls, get_imported("pandas").api.extensions.ExtensionArray
    ):
        return _read_pandas_array
    converter = find_library_converter(cls)
    if converter is None or not is_array(converter.name):
        return None
    read = _ARRAY_READERS.get(converter.name, converter.to_payload)
    return lambda value: (converter.name, read(value))


def _read_array(value: Any) -> object:
    if value.dtype.kind in "OT":  # Objects, and strings of any length.
        return str(value.dtype), value.shape, value.ravel().tolist()
    payload: Any = dump_array(get_imported("numpy").asarray(value, order="C"))
    dtype, shape, _, data = payload
    return dtype, shape, compute_digest([data] if type(data) is bytes else data)


def _read_pandas_array(value: Any) -> object:
    series = get_imported("pandas").Series(value, dtype=value.dtype, copy=False)
    frequency = getattr(value, "__dict__", {}).get("_freq")
    return f"pandas:{type(value).__name__}", [series, repr(frequency)]


def _digest_rows(column: Any, to_list: Callable[[Any], list[object]]) -> bytes:
    """Return the digest of a column of numbers, decimals, text or bytes."""
    starts = range(0, len(column), _ROWS_AT_ONCE)
    slices = (to_list(column.slice(start, _ROWS_AT_ONCE)) for start in starts)
    return compute_digest(packb(rows, default=str) for rows in slices)


def _read_polars_frame(frame: Any) -> object:
    return frame.height, [*map(_read_polars_series, frame.get_columns())]


def _read_polars_series(series: Any) -> object:
    return series.name, str(series.dtype), _read_polars_values(series)


def _read_polars_values(series: Any) -> object:
    polars, dtype = get_imported("polars"), series.dtype
    if dtype == polars.Object:
        raise ValueError("a polars column holds Python objects; cast it or drop it")
    if dtype == polars.Struct:
        parts = [series.is_null(), *series.drop_nulls().struct.unnest().get_columns()]
    elif dtype == polars.Array:
        parts = [series.arr.to_list()]
    elif dtype == polars.List:
        lengths = series.list.len()
        parts = [lengths, series.filter(lengths > 0).explode()]
    else:  # Python's own times have no nanoseconds.
        exact = series.to_physical() if dtype.is_temporal() else series
        return _digest_rows(exact, polars.Series.to_list)
    return [*map(_read_polars_values, parts)]


def _read_arrow_table(table: Any) -> object:
    fields = [(f.name, str(f.type), f.nullable, f.metadata) for f in table.schema]
    columns = [*map(_read_arrow_values, table.columns)]
    return table.num_rows, table.schema.metadata, fields, columns


def _read_arrow_values(column: Any) -> object:
    pyarrow, kind = get_imported("pyarrow"), column.type
    types = pyarrow.types
    if isinstance(column, pyarrow.ChunkedArray):
        column = column.combine_chunks()
    if types.is_dictionary(kind):
        parts = [column.indices, column.dictionary]
    elif types.is_struct(kind):
        parts = [column.is_null(), *column.flatten()]
    elif hasattr(column, "value_lengths") and not types.is_map(kind):
        parts = [column.value_lengths(), column.flatten()]
    elif types.is_temporal(kind) and not types.is_interval(kind):
        parts = [column.view(f"int{kind.bit_width}")]
    elif kind.num_fields or isinstance(kind, pyarrow.BaseExtensionType):
        raise ValueError(f"the Arrow type {kind} is not supported; cast that column")
    else:
        return _digest_rows(column, type(column).to_pylist)
    return [*map(_read_arrow_values, parts)]


_ARRAY_READERS: Final[dict[str, Callable[[Any], object]]] = {
    "numpy:ndarray": _read_array,
    "polars:DataFrame": _read_polars_frame,
    "polars:Series": _read_polars_series,
    "pyarrow:RecordBatch": _read_arrow_table,
    "pyarrow:Table": _read_arrow_table,
}

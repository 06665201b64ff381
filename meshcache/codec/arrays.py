"""Payloads of numpy arrays and scalars."""

from __future__ import annotations

from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from meshcache.codec.blocks import LARGE, make_block, read_block

_OBJECTS: Final = "|O"


def dump_array(value: Any) -> object:
    """Return the dtype, shape, order and data of an array."""
    order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
    if value.dtype.kind == "O":  # As in the list columns of a frame from Parquet.
        return [_OBJECTS, list(value.shape), order, value.ravel(order).tolist()]
    described = _describe_dtype(value.dtype)
    if value.size and not value.itemsize:
        raise ValueError(f"the numpy dtype {value.dtype} has no size; use .tolist()")
    if value.nbytes < LARGE:
        return [described, list(value.shape), order, value.tobytes(order)]
    # Dates have no buffer interface, but a view of their bytes has.
    data = make_block([value.ravel(order).view("u1").data])
    return [described, list(value.shape), order, data]


def load_array(cls: type[Any], parts: Any) -> object:
    """Return a writable array, which keeps a block's memory if it may."""
    described, shape, order, block = parts
    if type(shape) is not list or min(shape, default=0) < 0:
        raise ValueError("the stored numpy shape is malformed")
    if described == _OBJECTS and type(block) is list:
        items = import_module("numpy").fromiter(block, object, len(block))
        return items.reshape(shape, order=order)
    data = read_block(block)
    value = cls(shape, _parse_dtype(described), data, order=order)
    if value.nbytes != len(data) or (value.size and not value.itemsize):
        raise ValueError("the stored numpy data does not match the array's shape")
    return value if value.flags.behaved else value.copy(order)


def dump_scalar(value: Any) -> object:
    """Return the dtype and data of a numpy scalar."""
    if isinstance(value, str | bytes) and value[-1:] in {"\0", b"\0"}:
        raise ValueError("numpy drops trailing NUL characters; use str or bytes")
    described = _describe_dtype(value.dtype)
    if _parse_dtype(described).type is not type(value):
        described = value.dtype.char  # Tells longlong from int64, for example.
        if _parse_dtype(described).type is not type(value):
            raise ValueError("numpy would read it back as another type; use .item()")
    return [described, value.tobytes()]


def load_scalar(_cls: type[Any], parts: Any) -> object:
    """Return the scalar that `dump_scalar` describes."""
    described, data = parts
    array = import_module("numpy").ndarray(
        (), _parse_dtype(described), read_block(data)
    )
    return array.copy()[()]


def _describe_dtype(dtype: Any) -> object:
    if dtype.isbuiltin == 1 and not dtype.hasobject:
        return dtype.str
    formats = import_module("numpy.lib.format")
    if dtype.hasobject:
        raise ValueError(f"the numpy dtype {dtype} holds Python objects; use .tolist()")
    described = formats.dtype_to_descr(dtype)
    if formats.descr_to_dtype(described) != dtype:
        raise ValueError(f"numpy cannot describe the dtype {dtype}; use .tolist()")
    return described


def _parse_dtype(described: object) -> Any:
    if type(described) is str:
        return _parse_plain_dtype(described)
    _check_fields(described)
    return _make_dtype(described)


def _check_fields(described: object) -> None:
    """Refuse anything but nested lists and tuples of text and numbers."""
    if type(described) is list or type(described) is tuple:
        for part in described:
            _check_fields(part)
    elif type(described) not in {str, int}:
        raise ValueError("the stored numpy dtype is malformed")


def _make_dtype(described: object) -> Any:
    dtype = import_module("numpy.lib.format").descr_to_dtype(described)
    if dtype.hasobject:
        raise ValueError(f"the stored dtype {described!r} holds Python objects")
    return dtype


def _parse_plain_dtype(text: str) -> Any:
    # Only a dtype without fields is immutable, and can be shared.
    return _make_dtype(text) if "," in text else _make_shared_dtype(text)


_make_shared_dtype = lru_cache(maxsize=64)(_make_dtype)

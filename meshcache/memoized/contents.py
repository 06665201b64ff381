"""Helpers for mutable arguments: the order of their dicts, and snapshots."""

from __future__ import annotations

from copy import copy
from typing import Any, Final

from meshcache.codec.converters import list_dataclass_fields
from meshcache.codec.keys import MAX_KEY_DEPTH, encode_key

_SCALARS: Final = frozenset({int, str, float, bool, bytes, type(None)})
_MUTABLE: Final = frozenset({dict, list, set, bytearray})


def _read_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a frozen dataclass or pydantic model; else `{}`."""
    cls = type(value)
    if hasattr(cls, "__cache_key__"):
        return {}
    if hasattr(cls, "__pydantic_validator__") and hasattr(cls, "model_config"):
        if not cls.model_config.get("frozen"):
            return {}
        names = (*cls.model_fields, "__pydantic_extra__", "__pydantic_private__")
    elif getattr(getattr(cls, "__dataclass_params__", None), "frozen", False):
        names = tuple(list_dataclass_fields(cls) or ())
    else:
        return {}
    return {name: getattr(value, name, None) for name in names}


def list_dict_orders(value: Any, orders: list[bytes]) -> list[bytes]:
    """Append to *orders* the key order of each dict in *value* with several keys."""
    cls = type(value)
    if cls is dict:
        if len(value) > 1:
            orders.append(encode_key(tuple(value)))
        children = value.values()
    elif cls in {list, tuple} or _is_named_tuple(cls):
        children = value
    else:
        children = _read_fields(value).values()
    for child in children:
        if type(child) not in _SCALARS:
            list_dict_orders(child, orders)
    return orders


def _is_named_tuple(cls: type) -> bool:
    is_record = issubclass(cls, tuple) and hasattr(cls, "_fields")
    return is_record and not hasattr(cls, "__cache_key__")


def is_mutable(value: Any, depth: int = 0) -> bool:
    """Whether *value* is or contains a built-in mutable container."""
    cls = type(value)
    if cls in _SCALARS or depth > MAX_KEY_DEPTH:
        return False
    if cls in _MUTABLE:
        return True
    is_tuple = cls is tuple or _is_named_tuple(cls)
    children = value if is_tuple else _read_fields(value).values()
    return any(is_mutable(child, depth + 1) for child in children)


def snapshot(value: Any, copies: dict[int, Any], depth: int = 0) -> Any:
    """Return *value* with its containers copied, and add them to *copies* by id.

    Unlike `deepcopy` it shares all other objects, which may hold locks or connections.
    """
    if id(value) in copies or not is_mutable(value, depth):
        return copies.get(id(value), value)
    cls, depth = type(value), depth + 1
    if issubclass(cls, tuple):
        items = [snapshot(item, copies, depth) for item in value]
        return copies.setdefault(id(value), tuple.__new__(cls, items))
    clone = copies[id(value)] = copy(value)
    if cls is dict:
        clone.update({k: snapshot(item, copies, depth) for k, item in clone.items()})
    elif cls is list:
        clone[:] = [snapshot(item, copies, depth) for item in clone]
    for name, item in _read_fields(value).items():
        if is_mutable(item):
            object.__setattr__(clone, name, snapshot(item, copies, depth))
    return clone

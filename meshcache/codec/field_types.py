"""The classes that pydantic creates for the fields of a model, such as `HttpUrl`.

They are recognised by name, so pydantic is never imported. Secrets are left out on
purpose: an application must register them before they reach other processes.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshcache.codec.classes import get_class_name
from meshcache.codec.converters import Converter, Kind, make_attribute_converter

_ATTRIBUTES: Final = {
    "pydantic.networks:_BaseUrl": ("_url",),
    "pydantic.networks:_BaseMultiHostUrl": ("_url",),
    "pydantic.networks:NameEmail": ("name", "email"),
    "pydantic.color:Color": ("_original", "_rgba"),
    "pydantic.color:RGBA": ("r", "g", "b", "alpha", "_tuple"),
}
"""The state of these classes and their subclasses."""

_SECRETS: Final = {
    "pydantic.types:_SecretBase": "{0}.get_secret_value",
    "pydantic.types:_SecretField": "{0}.get_secret_value",
    "pydantic.types:PaymentCardNumber": "str",
}
"""The base classes of secrets, each with the source of its `encode` function."""


def make_field_type_converter(cls: type[Any]) -> Converter | None:
    """Return the converter for one of pydantic's field types, else None."""
    name, core = get_class_name(cls), sys.modules.get("pydantic_core")
    for base in map(get_class_name, cls.__mro__):
        if base in _ATTRIBUTES:
            return make_attribute_converter(cls, name, _ATTRIBUTES[base])
    functions: tuple[Callable[[Any], object], Callable[[Any], object]]
    if cls is re.Pattern:
        functions = _dump_pattern, _load_pattern
    elif cls in (getattr(core, "Url", None), getattr(core, "MultiHostUrl", None)):
        functions = _dump_url, partial(_load_url, cls)
    elif (missing := getattr(core, "MISSING", None)) is not None and cls is type(
        missing
    ):
        functions = partial(_dump_missing, missing), lambda _: missing
    else:
        return None
    return Converter(cls, name, Kind.CUSTOM, *functions)


def format_secret_registration(cls: type[Any]) -> str | None:
    """Return the line that allows a class of secrets; None for other classes."""
    is_pydantic = cls.__module__ == "pydantic.types"
    name = f"pydantic.{cls.__name__}" if is_pydantic else cls.__name__
    for base in map(get_class_name, cls.__mro__):
        if base in _SECRETS:
            encode = _SECRETS[base].format(name)
            return f"meshcache.register({name}, encode={encode}, decode={name})"
    return None


def _dump_url(url: object) -> str:
    text = str(url)
    if _load_url(type(url), text) != url:
        raise ValueError("the URL is not the one that its text stands for")
    return text


def _load_url(cls: type[Any], text: object) -> object:
    url = cls(text)
    # Parsing adds a slash to an empty path, unless the model has turned that off.
    return url if str(url) == text else cls(text, preserve_empty_path=True)


def _dump_pattern(pattern: re.Pattern[Any]) -> object:
    return [pattern.pattern, int(pattern.flags & ~re.DEBUG)]


def _load_pattern(payload: Any) -> object:
    text, flags = payload
    return re.compile(text, flags & ~re.DEBUG)  # That flag would print.


def _dump_missing(missing: object, sentinel: object) -> None:
    if sentinel is not missing:
        raise ValueError("the only supported sentinel is pydantic's MISSING")

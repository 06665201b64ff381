"""Error messages for unsupported values: the reason, the path and the remedy.

For speed, encoding records only the offending object. Its path within the value is
searched for when the message is built.
"""

from __future__ import annotations

from collections import deque
from reprlib import repr as repr_of
from typing import TYPE_CHECKING, Any, Final, final

from meshcache.codec.classes import is_generated
from meshcache.codec.converters import list_record_fields
from meshcache.codec.field_types import format_secret_registration
from meshcache.codec.library import find_library_converter
from meshcache.codec.retry import is_reproducible
from meshcache.codec.types import NATIVE_TYPES, SENTINEL_TYPES, make_implicit_converter
from meshcache.errors import SerializationError

if TYPE_CHECKING:
    from collections.abc import Iterator


_MAX_ERROR_LENGTH: Final = 200
"""Characters to quote from another error, whose text may contain the whole value."""


@final
class UnsupportedValue(Exception):
    """Signals, within the codec only, that *culprit* cannot be encoded."""

    def __init__(self, culprit: object, why: str, remedy: str = "") -> None:
        super().__init__(why)
        self.culprit = culprit
        self.why = why
        self.remedy = remedy

    def explain(self, root: object) -> str:
        """Return the error message, with the path from *root* to the object."""
        return f"{_find_path(root, self.culprit)} {self.why}. {self.remedy}".rstrip()


def format_class(cls: type[Any]) -> str:
    """Return the dotted name of *cls*, for messages."""
    module = "" if cls.__module__ == "builtins" else f"{cls.__module__}."
    return module + cls.__qualname__


def format_error(error: Exception) -> str:
    """Return the type and the beginning of the text of *error*, which may be long."""
    return f"{type(error).__name__}: {str(error)[:_MAX_ERROR_LENGTH]}"


def format_value(value: object) -> str:
    """Return a short repr of *value*, even if its own repr fails."""
    try:
        return repr_of(value)
    except Exception as error:  # an int of many digits has no repr
        if not is_reproducible(error, repr_of, value):
            raise
        return f"<{format_class(type(value))}>"


def make_decode_error(
    codec: str, error: Exception, cls: str = ""
) -> SerializationError:
    """Return the error for data that *codec* cannot decode, in an instance of *cls*."""
    what = f"{cls} cannot be rebuilt" if cls else f"value is not valid {codec}"
    return SerializationError(f"the stored {what}: {format_error(error)}")


def explain_unsupported(cls: type[Any]) -> tuple[str, str]:
    """Return why instances of *cls* are not supported as values, and the remedy."""
    why, remedy = _explain_by_name(cls) or _explain_by_kind(cls)
    return f"is of type {format_class(cls)}, {why}", remedy


def _explain_by_name(cls: type[Any]) -> tuple[str, str] | None:
    if line := format_secret_registration(cls):
        return "which is a secret", (
            "Leave it out or, if all processes of the cluster may read it, call at "
            f"import time: {line}"
        )
    if list_record_fields(cls) is not None and is_generated(cls):
        return "which other processes cannot find by its name", (
            "Return its fields as a dict, or define the class at the top level of a "
            "module."
        )
    for base in cls.__mro__:
        name = f"{base.__module__.partition('.')[0]}.{base.__name__}"
        if name in _REMEDIES:
            return _UNSUPPORTED, _REMEDIES[name]
        if base is not cls and find_library_converter(base) is not None:
            why = f"which would be decoded as a plain {name}"
            return why, f"Convert it to {name}, or {_REGISTER_ADVICE}"
    return None


def _explain_by_kind(cls: type[Any]) -> tuple[str, str]:
    why, remedy = _UNSUPPORTED, _CONVERT_ADVICE
    base = next((base for base in cls.__mro__ if base in NATIVE_TYPES), None)
    if cls in SENTINEL_TYPES:
        why, remedy = "which is a marker for no value", "Return None."
    elif hasattr(cls, "__next__") or hasattr(cls, "__anext__"):
        why, remedy = "which can be read only once", "Convert it to a list."
    elif hasattr(cls, "__await__"):
        why, remedy = "which has not been awaited", "Await it."
    elif cls is memoryview:
        why, remedy = "which would be decoded as bytes", "Convert it to bytes."
    elif list_record_fields(cls) is not None:
        name, is_generic, _ = cls.__name__.partition("[")  # As pydantic's `Page[T]`.
        why, remedy = "which is not registered", _ANNOTATE_ADVICE.format(name)
        if is_generic:
            remedy = f"Annotate the memoized function's return type: `-> {name}[...]`."
    elif make_implicit_converter(cls) is not None:
        why = "which other processes cannot find by its name"
        remedy = (
            "Convert it to a built-in type or, if the class is yours, define it at the "
            "top level of a module, under that name."
        )
    elif base is not None:
        why = f"which would be decoded as a plain {base.__name__}"
        remedy = f"Convert it to {base.__name__}, or {_REGISTER_ADVICE}"
    elif hasattr(cls, "__iter__"):
        plain = "dict" if hasattr(cls, "keys") else "list"
        remedy = f"Convert it to a {plain}, or {_REGISTER_ADVICE}"
    return why, remedy


_UNSUPPORTED: Final = "which the codec does not support"
_REMEDIES: Final = {
    "_io.BytesIO": "Call .getvalue().",
    "_io.StringIO": "Call .getvalue().",
    "django.Model": 'Return its fields as a dict, or use codec="pickle".',
    "django.QuerySet": 'Return list(queryset.values()), or use codec="pickle".',
    "django.Promise": "Convert it to str.",
    "numpy.MaskedArray": "Return its .data and its .mask.",
    "pandas.ExtensionArray": "Wrap it in a pandas.Series.",
    "polars.LazyFrame": "Call .collect().",
    "pyarrow.Array": "Put it in a pyarrow.Table.",
    "pyarrow.ChunkedArray": "Put it in a pyarrow.Table.",
    "pyarrow.Scalar": "Call .as_py().",
    "sqlalchemy.Row": "Call ._asdict(), or convert it to a tuple.",
}
"""Advice for classes, and their subclasses, that the general advice would mislead."""

_REGISTER_ADVICE: Final = (
    "register the class: meshcache.register(cls, encode=..., decode=...). "
    'Or create the cache with codec="pickle".'
)
_CONVERT_ADVICE: Final = (
    f"Return the data as a dict or a dataclass, or {_REGISTER_ADVICE}"
)
_ANNOTATE_ADVICE: Final = (
    "Call meshcache.register({0}) at import time, or annotate the memoized "
    "function's return type: `-> {0}`."
)


def _find_path(root: object, culprit: object) -> str:
    """Return the path from *root* to *culprit* as a Python expression."""
    seen: set[int] = set()
    todo: deque[tuple[str, object]] = deque([("value", root)])
    while todo:
        path, value = todo.popleft()
        if value is culprit:
            return path
        if id(value) not in seen:
            seen.add(id(value))
            todo.extend((path + step, item) for step, item in _iter_children(value))
    return "Something inside the value"


def _iter_children(value: Any) -> Iterator[tuple[str, object]]:
    """Yield the direct children of *value*, each with its path step."""
    names = list_record_fields(type(value)) or ()
    state = getattr(value, "__dict__", {}) if names else {}
    for name in dict.fromkeys(names) | state:
        yield f".{name}", state[name] if name in state else getattr(value, name, None)
    if isinstance(value, dict):
        yield from ((".keys()", key) for key in value)
        yield from ((f"[{format_value(key)}]", item) for key, item in value.items())
    elif isinstance(value, list | tuple):
        yield from ((f"[{index}]", item) for index, item in enumerate(value))
    elif isinstance(value, set | frozenset):
        yield from (("[...]", item) for item in value)

"""A caller's *scope*: the value of the option `scope`, such as a tenant.

It is a part of the stored key, so any number of scopes have results and leases of their
own. An invalidation reaches them all by the call's tag (`aliases`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from meshcache.codec.keys import Detailed, encode_key, join_elements, split_elements
from meshcache.interrupts import is_interrupt
from meshcache.model import UNSET
from meshcache.operations.lookups import PLAIN_TYPES
from meshcache.operations.options import ScopeOption
from meshcache.runtime.loading.chain import add_detour, discard_detour

_SCOPED: Final = b"K" + join_elements([b"s~"])
"""As if from the `__cache_key__` of a class with a name that none has."""

_default: Callable[[], object] | None = None


class Scope(NamedTuple):
    """The scope of one call.

    Attributes:
        value: a plain value, or the encoding of any other.
        refusal: why the caller has none. It then runs without the cache.
    """

    value: object
    refusal: str = ""

    def add_to(self, encoding: bytes | Detailed) -> bytes | Detailed:
        """Return the encoding of a call in this scope."""
        if isinstance(encoding, Detailed):
            return encoding._replace(encoded=self._join(encoding.encoded))
        return self._join(encoding)

    def _join(self, encoded: bytes) -> bytes:
        own = self.value if type(self.value) is bytes else encode_key(self.value)
        return _SCOPED + join_elements((encoded, own))


_NO_VALUE: Final = b"#"


def split_scope(encoded: bytes) -> tuple[bytes, bytes | None]:
    """Return the encoded call and scope of a stored key; None if it has no scope."""
    if encoded.startswith(_SCOPED):
        match split_elements(encoded.removeprefix(_SCOPED)):
            case call, scope:
                return call, scope
    return encoded, None


def set_default_reader(read: Callable[[], object] | None) -> None:
    """Set the scope of the functions that do not have the option."""
    global _default  # noqa: PLW0603 - it applies to the whole process
    _default = read
    (discard_detour if read is None else add_detour)(__name__)


def get_reader(option: ScopeOption) -> Callable[[], object] | None:
    """Return what reads the scope of a function's caller; None if it has no scopes."""
    return _default if option is UNSET else option


def read_scope(option: ScopeOption) -> Scope | None:
    """Return the caller's scope; None for a function that has no scopes.

    Raises:
        KeyRefused: the scope has no stable encoding.
    """
    if (read := get_reader(option)) is None:
        return None
    try:
        value = read()
    except Exception as error:
        if is_interrupt(error):
            raise
        return Scope(_NO_VALUE, f"its scope= raised {type(error).__name__}")
    return Scope(value if type(value) in PLAIN_TYPES else encode_key(value))


def is_in_scope(option: ScopeOption, scope: Scope | None) -> bool:
    """Return whether this thread has *scope*. A background load may lack it."""
    return scope is None or read_scope(option) == scope

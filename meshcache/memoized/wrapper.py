"""The function that the application calls in place of a memoized one.

Where it can be, the wrapper is compiled with the function's own signature: the
interpreter binds arguments much faster than Python code can. A near hit with plain
arguments takes no lock and calls no Python function; tests/benchmarks has its budget.

The source uses only reserved names, because an argument may be called `type`. All that
they refer to can be pickled, because cloudpickle copies a script's functions by value.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.memoized.arguments import RESERVED_PREFIX
from meshcache.memoized.calls import NO_KEY_METHOD, are_plain
from meshcache.memoized.memo import Memo
from meshcache.model import MISSING
from meshcache.operations import reads
from meshcache.operations.reads import near_value, read_host
from meshcache.runtime.loading.chain import inherit_tags
from meshcache.store.near import VISITED_MAX

_IS_PLAIN: Final = (
    "((_mesh_type := _mesh_type_of({name})) is _mesh_int or _mesh_type is _mesh_str"
    " or {name} is None)"
)

_OBJECT_KEY: Final = """\
    try:
        _mesh_object_key = {name}.__cache_key__()
    except _mesh_no_key_method:
        _mesh_object_key = _mesh_missing
"""

_PLAIN_HIT: Final = """\
    if {plain}:
        _mesh_entry = _mesh_region.entries.get({near_key})
        if (
            _mesh_entry is not None
            and (
                _mesh_entry.table[_mesh_entry.partition] == _mesh_entry.generation
                or _mesh_entry.revalidate()
            )
            and (
                _mesh_entry.expires > _mesh_now()
                or _mesh_entry.extend(_mesh_now())
            )
        ):
            if _mesh_entry.visited < _mesh_visited_max:
                _mesh_entry.visited += 1
            if _mesh_entry.tags:
                _mesh_inherit_tags(_mesh_entry.tags)
            _mesh_hit = _mesh_region.counters.near  # Faster than a method call.
            _mesh_hit()
            return {value}
        if (_mesh_runtime := _mesh_region.runtime) is not None:
            _mesh_value = _mesh_read_host(
                _mesh_region, _mesh_runtime, {near_key}, ({bound}), _mesh_now()
            )
            if not (_mesh_value is _mesh_reads.ABSENT or _mesh_value is _mesh_missing):
                return _mesh_value
"""

_OTHER_CALLS: Final = """\
    _mesh_value = _mesh_read_bound(({bound}), ({values}))
    if _mesh_value is not _mesh_missing:
        return _mesh_value
    return {wait}_mesh_call(*_mesh_spread(({values})))
"""


def build_wrapper(memo: Memo) -> Callable[..., Any]:
    """Return the wrapper, which is `async def` if the function is."""
    if not memo.keys.needs_original_call and not memo.binder.has_reserved_names:
        return _compile_wrapper(memo)
    region, is_short = memo.region, memo.keys.has_short_keys

    def call(*args: Any, **kwargs: Any) -> Any:
        if is_short and region.entries and not kwargs and are_plain(map(type, args)):
            value = near_value(region, (args,))
            if value is not MISSING:
                return value
        return memo.call(args, kwargs)

    async def acall(*args: Any, **kwargs: Any) -> Any:
        if is_short and region.entries and not kwargs and are_plain(map(type, args)):
            value = near_value(region, (args,))
            if value is not MISSING:
                return value
        return await memo.acall(args, kwargs)

    return acall if memo.is_async else call


def _compile_wrapper(memo: Memo) -> Callable[..., Any]:
    binder, wait = memo.binder, "await " if memo.is_async else ""
    body = _format_plain_hit(memo) if binder.is_fixed else ""
    body += _OTHER_CALLS.format(bound=binder.bound, values=binder.values, wait=wait)
    scope = {
        "no_key_method": NO_KEY_METHOD,
        "type_of": type,
        "int": int,
        "str": str,
        "region": memo.region,
        "now": monotonic,
        "read_host": read_host,
        "inherit_tags": inherit_tags,
        "reads": reads,
        "missing": MISSING,
        "visited_max": VISITED_MAX,
        "read_bound": memo.read_bound,
        "spread": binder.spread,
        "call": memo.acall if memo.is_async else memo.call,
    }
    named = {RESERVED_PREFIX + name: value for name, value in scope.items()}
    return binder.define(body, named, is_async=memo.is_async)


def _format_plain_hit(memo: Memo) -> str:
    plain = parts = memo.binder.kept
    source, value = "", "_mesh_entry.value"
    if memo.keys.is_method:
        source = _OBJECT_KEY.format(name=plain[0])
        plain = "_mesh_object_key", *plain[1:]
        parts = f"_mesh_type_of({parts[0]})", *plain
    return source + _PLAIN_HIT.format(
        bound=memo.binder.bound,
        plain=" and ".join(_IS_PLAIN.format(name=name) for name in plain) or "True",
        near_key=parts[0] if len(parts) == 1 else f"({', '.join(parts)})",
        value=f"_mesh_region.codec.decode({value})" if memo.region.copy else value,
    )

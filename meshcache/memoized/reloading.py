"""Keep memoized functions current in IPython, across cells and `%autoreload`.

Before each cell, a function is unbound from its node. Its next call then checks its
identity again, and later ones cost what they do anywhere else.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from inspect import iscoroutinefunction, unwrap
from typing import Any, Final
from weakref import WeakSet

from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.identity.inspection import get_namespace
from meshcache.memoized.identity.notebook import find_shell
from meshcache.memoized.return_types import forget_classes
from meshcache.operations.region import Region

_regions: Final[WeakSet[Region]] = WeakSet()


def follow_cells(region: Region) -> None:
    """In IPython, have a function's region look for changes in each cell."""
    if (shell := find_shell()) is not None:
        _regions.add(region)
        if _begin_cell not in shell.events.callbacks["pre_run_cell"]:
            shell.events.register("pre_run_cell", _begin_cell)


def _begin_cell(_info: object = None) -> None:
    forget_classes()
    for region in [*_regions]:
        assert isinstance(region.identity, FunctionIdentity)
        region.identity.expire()
        region.forget_variant()


def make_reloadable(
    wrapper: Callable[..., Any], function: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a wrapper that `%autoreload` can update, if it may reload *function*.

    That replaces an imported function's code and attributes, but not its globals or
    its closure. So the result finds *wrapper* among its own attributes.
    """
    if find_shell() is None or not get_namespace(unwrap(function)).get("__file__"):
        return wrapper

    def call(*args: Any, **kwargs: Any) -> Any:
        return outer._meshcache_wrapper(*args, **kwargs)  # noqa: SLF001

    async def acall(*args: Any, **kwargs: Any) -> Any:
        return await outer._meshcache_wrapper(*args, **kwargs)  # noqa: SLF001

    outer: Any = acall if iscoroutinefunction(wrapper) else call
    reloadable: Callable[..., Any] = update_wrapper(outer, function)
    vars(outer).update(vars(wrapper), _meshcache_wrapper=wrapper)
    return reloadable

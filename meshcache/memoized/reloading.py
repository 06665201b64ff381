"""Keep memoized functions current in IPython, across cells and `%autoreload`.

Before each cell, a function is unbound from its node. Its next call then checks its
identity again. Later calls in that cell only look whether a variable or a class that
counts has been replaced.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from inspect import iscoroutinefunction
from typing import Any, Final
from weakref import WeakSet

from meshcache.memoized.identity.fingerprint import FunctionIdentity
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
    _expire([*_regions])


def follow_variables(identity: FunctionIdentity) -> None:
    """Have a function check its identity if the current cell has changed that."""
    for has_changed in identity.watches.values():
        if has_changed():
            _expire([region for region in _regions if region.identity is identity])
            return


def _expire(regions: list[Region]) -> None:
    forget_classes()
    for region in regions:
        assert isinstance(region.identity, FunctionIdentity)
        region.identity.expire()
        region.forget_variant()


def make_reloadable(
    wrapper: Callable[..., Any],
    function: Callable[..., Any],
    identity: FunctionIdentity,
) -> Callable[..., Any]:
    """In IPython, return a wrapper that follows the cell's changes and `%autoreload`.

    That replaces an imported function's code and attributes, but not its globals or
    its closure. So the result finds *wrapper* among its own attributes.
    """
    if find_shell() is None:
        return wrapper

    def call(*args: Any, **kwargs: Any) -> Any:
        follow_variables(outer._meshcache_identity)  # noqa: SLF001
        return outer._meshcache_wrapper(*args, **kwargs)  # noqa: SLF001

    async def acall(*args: Any, **kwargs: Any) -> Any:
        follow_variables(outer._meshcache_identity)  # noqa: SLF001
        return await outer._meshcache_wrapper(*args, **kwargs)  # noqa: SLF001

    outer: Any = acall if iscoroutinefunction(wrapper) else call
    reloadable: Callable[..., Any] = update_wrapper(outer, function)
    vars(outer).update(
        vars(wrapper), _meshcache_wrapper=wrapper, _meshcache_identity=identity
    )
    return reloadable

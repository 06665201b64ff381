"""Fixtures that run the compiled code and its Python reference on the same input."""

from __future__ import annotations

import gc
import sys
import sysconfig
import tracemalloc
from collections.abc import Callable
from struct import pack
from typing import Any

import pytest

from meshcache import native

LEAK_ROUNDS = 1000
_HOLDERS = (list, tuple, dict, set, frozenset)

needs_gil = pytest.mark.skipif(
    bool(sysconfig.get_config_var("Py_GIL_DISABLED")),
    reason="without the GIL, this fast path is not compiled",
)


@pytest.fixture(scope="session")
def compiled() -> Any:
    """The compiled module."""
    if not native.built:
        pytest.skip("nothing was compiled, or MESHCACHE_NATIVE leaves it aside")
    return native._compiled


def _fingerprint(value: object) -> list[tuple[type, object]]:
    """Return what two values share only if types and bits are the same throughout.

    It does not call itself: the deepest values are at the limit of what may nest.
    """
    seen, todo = [], [value]
    while todo:
        value = todo.pop()
        said: object = repr(value) if not isinstance(value, _HOLDERS) else len(value)
        if isinstance(value, float):
            said = pack(">d", value)
        elif isinstance(value, dict):
            todo += [part for pair in value.items() for part in pair]
        elif isinstance(value, set | frozenset):
            todo += sorted(value, key=repr)
        elif isinstance(value, list | tuple):
            todo += value
        seen.append((type(value), said))
    return seen


@pytest.fixture(scope="session")
def fingerprint() -> Any:
    return _fingerprint


def _check_leaks(work: Callable[[], object], *counted: object) -> None:
    """Check that *work*, done again and again, leaves neither memory nor references.

    What grows once (a dict of the interpreter's) is no leak: the least of three counts.
    """
    work()
    grown, moved = [], []
    tracemalloc.start()
    try:
        for _ in range(3):
            gc.collect()
            before = tracemalloc.get_traced_memory()[0]
            counts = [sys.getrefcount(each) for each in counted]
            for _ in range(LEAK_ROUNDS):
                work()
            gc.collect()
            later = [sys.getrefcount(each) for each in counted]
            grown.append(tracemalloc.get_traced_memory()[0] - before)
            moved.append([abs(n - m) for n, m in zip(counts, later, strict=True)])
    finally:
        tracemalloc.stop()

    assert min(grown) < 4 * LEAK_ROUNDS
    assert all(min(each) < LEAK_ROUNDS / 2 for each in zip(*moved, strict=True))


@pytest.fixture(scope="session")
def check_leaks() -> Any:
    return _check_leaks

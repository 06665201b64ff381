"""An empty, private default node for one test.

    with isolated() as node:
        assert load_user(7) == "Ada"  # Loaded, whatever earlier tests have cached.

Module-level caches and memoized functions use that node inside the block. It shares
nothing with other processes, and writes no files.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Unpack
from uuid import uuid4
from weakref import WeakSet

from meshcache.clock import monotonic
from meshcache.config import Keywords
from meshcache.lifecycle.default import override
from meshcache.lifecycle.local import LocalRunner
from meshcache.lifecycle.testruns import STANDALONE
from meshcache.nodes import Attached, Node
from meshcache.threads import STACK_NAME

_SMALL: Final[Keywords] = {"max_bytes": "16MB", "linger": 0}
_LOAD_TIMEOUT: Final = 1.0
"""Seconds to wait for running loads when the block ends."""

_used: Final[WeakSet[Attached]] = WeakSet()
"""Caches that have used an isolated node. Later nodes exclude their earlier counts."""


@contextmanager
def isolated(**settings: Unpack[Keywords]) -> Iterator[Node]:
    """Replace the default node with an empty, private one inside a `with` block.

    It starts on first use, within milliseconds. `meshcache.start` returns it whatever
    the arguments, and `meshcache.stop` empties it. Nodes that are created explicitly
    are not affected.

    Args:
        **settings: see docs/reference/settings.md. Network and discovery settings
            have no effect.
    """
    wanted: dict[str, Any] = {"cluster": f"test-{uuid4().hex[:12]}"}
    wanted |= _SMALL | settings | STANDALONE
    wanted |= {"secret": None, "secret_file": None, "accepted_secrets": ()}
    node = Node(**wanted)
    node.make_runtime = partial(LocalRunner, timers=False)
    before = _threads()
    with override(node) as released:
        _used.update(released)
        for region in _used:
            region.counters.reset()
        node.count_anew(_used)
        try:
            yield node
        finally:
            _used.update(node.release())
            node.stop(_LOAD_TIMEOUT)
            _await_end(_threads() - before)


def _threads() -> set[threading.Thread]:
    ours = f"{STACK_NAME}-loader"
    return {t for t in threading.enumerate() if t.name.startswith(ours)}


def _await_end(threads: set[threading.Thread]) -> None:
    end = monotonic() + _LOAD_TIMEOUT
    for thread in threads:
        thread.join(max(0.0, end - monotonic()))

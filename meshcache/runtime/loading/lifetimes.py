"""Keep a result under `depends_on` no longer than the cached values that it has read.

A memoized function passes on its whole TTL. With the rest of it, a page of n parts
would be loaded n times as often as each part. The rest counts where it is a deadline:
for a key, and for a TTL that is computed from the value.

The limit is a tag, which nobody invalidates. So it is inherited at any depth.
"""

from __future__ import annotations

from math import inf, log2
from typing import Final

from meshcache.codec.families import find_family
from meshcache.runtime.tags import remember_tag

MIN_SECONDS: Final = 0.125
STALE_SECONDS: Final = 1.0
"""The limit from a value that is served after its TTL, which may go on for long."""

_STEPS: Final = 32
"""For each doubling of the time, so a tag stands for at least 97 % of it."""
_FIRST: Final = find_family("|ttl").shared
_TAGS: Final = frozenset(range(_FIRST, _FIRST + 32 * _STEPS))


def make_ttl_tag(seconds: float) -> int:
    """Return the tag that limits a result to *seconds*."""
    step = int(log2(max(seconds / MIN_SECONDS, 1)) * _STEPS)
    tag = _FIRST + min(step, len(_TAGS) - 1)
    return remember_tag(tag, f"(an inherited TTL of {_read_tag(tag):.0f} s)")


def _read_tag(tag: int) -> float:
    return MIN_SECONDS * 2 ** ((tag - _FIRST) / _STEPS)


def find_max_ttl(tags: set[int]) -> float:
    """Return the shortest limit among *tags*."""
    limits = tags & _TAGS
    return _read_tag(min(limits)) if limits else inf

"""Decide whether a stored value is fresh, stale but usable, or expired.

    |------ ttl ------|------- stale -------|
                      |--------------- stale_if_error ---------------|
      served            served at once, and   loaded; served only      a miss
                        refreshed             if the load fails

Both windows start at the end of the TTL. A value is stored until the longer one ends.
Its envelope records that extra time, so every process knows when the TTL ended, and
applies its own windows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import Enum
from itertools import islice
from math import exp, inf, log
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from meshcache.codec.envelope import Envelope
from meshcache.errors import ConfigError
from meshcache.model import UNSET, Unset
from meshcache.operations.ttl import Ttl, checked_ttl

T = TypeVar("T")

MAX_ITERATED_TAGS: Final = 100_000

TtlOf: TypeAlias = Ttl | Callable[[Any], Ttl]
"""A TTL, or a function that computes it from the loaded value."""

MAX_EARLY: Final = 1000.0
MAX_LEAD_FACTOR: Final = 8.0
"""The earliest refresh, as a multiple of the mean time before expiry.

The limit affects 0.03 % of the random draws.
"""
EARLIEST_DRAW: Final = exp(-MAX_LEAD_FACTOR)
"""The random draw that gives the longest lead."""


class Age(Enum):
    """How a reader may use an entry."""

    FRESH = "fresh"
    REFRESH_AHEAD = "refresh ahead"
    """Fresh, but this reader should start a background refresh."""
    STALE = "stale"
    STALE_IF_ERROR = "stale if error"
    GONE = "gone"


class Freshness(NamedTuple):
    """A reader's tolerance for stale values and for waits.

    Attributes:
        stale: seconds past the TTL in which a value is served while one caller in the
            cluster refreshes it.
        stale_if_error: seconds past the TTL in which it is served if the load fails or
            exceeds `soft_timeout`.
        early: how eagerly values are refreshed at random before their TTL ends; 0 is
            never, 1 is usual (beta in XFetch; Vattani et al., VLDB 8(8), 2015,
            algorithm 2).
        soft_timeout: seconds to wait for a load if a stale value is available; 0 waits
            until it ends.
        audit: the share of hits that are compared with a new load.
        wait_timeout: seconds to wait for another caller's load before running the
            loader too; 0 is off.
    """

    stale: float = 0.0
    stale_if_error: float = 0.0
    early: float = 0.0
    soft_timeout: float = 0.0
    audit: float = 0.0
    wait_timeout: float = 0.0

    @property
    def keep_ms(self) -> int:
        """How long a value stays stored after its TTL."""
        return int(max(self.stale, self.stale_if_error) * 1000)

    def age(self, found: Envelope, expires: float, now: float, chance: float) -> Age:
        """Return whether a value is fresh, due for a refresh, stale or expired.

        Args:
            found: the value's envelope.
            expires: when it leaves the store.
            now: the current time.
            chance: a uniform random number from 0 to 1, for early refresh.
        """
        late = now - found.fresh_until(expires)
        if late < 0:
            mean = self._mean_lead(found)
            early = mean and late >= mean * log(max(chance, EARLIEST_DRAW))
            return Age.REFRESH_AHEAD if early else Age.FRESH
        if late < self.stale:
            return Age.STALE
        return Age.STALE_IF_ERROR if late < self.stale_if_error else Age.GONE

    def near_until(self, found: Envelope, expires: float, now: float) -> float:
        """Return until when the near cache may serve a fresh value.

        Once an early refresh is possible, that is a quarter of the mean lead, so that
        each process keeps drawing.
        """
        until = found.fresh_until(expires)
        mean = self._mean_lead(found)
        if not mean:
            return until
        quiet = until - MAX_LEAD_FACTOR * mean
        return quiet if quiet > now else min(until, now + mean / 4)

    def _mean_lead(self, found: Envelope) -> float:
        return found.cost_ms / 1000 * self.early


PLAIN: Final = Freshness()
"""No stale values and no early refresh."""


class StorePolicy(NamedTuple):
    """Which results of a loader are stored, and for how long.

    Attributes:
        ttl: the TTL, or a function of the value.
        none_ttl: the TTL of `None`; if unset, as for other values.
        cache_if: returns whether to store a value; None stores all.
        errors: the exception types that are cached.
        error_ttl: their TTL; 0 disables caching them.
        tags: the hashes of the entry's tags.
        max_ttl: the limit that its load has inherited; see `lifetimes`.
    """

    ttl: TtlOf = UNSET
    none_ttl: Ttl = UNSET
    cache_if: Callable[[Any], bool] | None = None
    errors: tuple[type[Exception], ...] = ()
    error_ttl: float | None = 0.0
    tags: tuple[int, ...] = ()
    max_ttl: float = inf

    def ttl_of(self, value: object) -> Ttl:
        """Return the TTL of *value*; 0 if it must not be stored."""
        if self.cache_if is not None and not self.cache_if(value):
            return 0
        if value is None and not isinstance(self.none_ttl, Unset):
            return self.none_ttl
        return self.ttl(value) if callable(self.ttl) else self.ttl

    def caches_error(self, error: BaseException) -> bool:
        """Return whether *error* is cached."""
        return self.error_ttl != 0 and isinstance(error, self.errors)


def limit_tags(tags: Iterable[T]) -> Collection[T]:
    """Return *tags* as a collection, without exhausting memory if they never end.

    Raises:
        ConfigError: there are too many.
    """
    if isinstance(tags, list | tuple | set | frozenset):  # They take no more memory.
        return tags
    listed = list(islice(tags, MAX_ITERATED_TAGS + 1))
    if len(listed) > MAX_ITERATED_TAGS:
        raise ConfigError(
            f"more than {MAX_ITERATED_TAGS} tags were given; check that the iterable "
            "ends, and use fewer, broader tags"
        )
    return listed


def checked_seconds(seconds: object, what: str) -> float:
    """Validate the option named *what* as a duration, and return its seconds.

    Raises:
        ConfigError: it is negative, not finite, over ten years, or not a number.
    """
    found = checked_ttl(seconds, what)
    if found is None:
        raise ConfigError(
            f"{what}=None is not a number of seconds; pass 0 to turn it off"
        )
    return found


def checked_early(early: object) -> float:
    """Validate the option `early`, and return it as a float.

    Raises:
        ConfigError: it is not a number from 0 to 1000.
    """
    if isinstance(early, bool) or not isinstance(early, int | float):
        raise ConfigError(
            f"early={early!r} is not a number; pass 1 for the usual early refresh, or "
            "0 to turn it off"
        )
    if not 0 <= early <= MAX_EARLY:
        raise ConfigError(
            f"early={early!r} must be from 0 to {MAX_EARLY:g}; 1 is the usual value"
        )
    return float(early)

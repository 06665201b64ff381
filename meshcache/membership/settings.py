"""The membership settings, and the timeouts derived from them.

Sources: SWIM (Das et al., DSN 2002), Lifeguard (arXiv 1707.00788), and the LAN defaults
of hashicorp/memberlist.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from math import ceil, log2, log10
from typing import Final, Self

from meshcache.config.membership import Membership
from meshcache.config.setting import Setting, make_error
from meshcache.config.timers import (
    MIN_DETECTION_ALLOWANCE,
    MIN_REFUTATION_SECONDS,
    MIN_SUSPICION_SECONDS,
)
from meshcache.errors import ConfigError

_QUICK_LIVE: Final = 3
_SCALE_FROM: Final = 32
_PROBES_TO_NOTICE: Final = 6
_USUAL_PROBES_TO_NOTICE: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings(Membership):
    """The membership settings of a node. All nodes should use the same.

    Attributes:
        buddy: include a suspicion in messages to the suspect, so that it can refute it
            in one round trip.
    """

    buddy: bool = True

    @property
    def forget_observers_after(self) -> float:
        """Seconds for which the tombstone of a member of weight 0 is kept."""
        return 2 * self.push_pull_interval

    @classmethod
    def of(cls, config: object) -> Self:
        """Return the membership settings in *config*, with defaults for the rest."""
        shared = (f.name for f in fields(cls) if hasattr(config, f.name))
        return cls(**{name: getattr(config, name) for name in shared})

    def __post_init__(self) -> None:
        for spec in fields(Membership):
            known, value = Setting.of(spec), getattr(self, spec.name)
            if not known.low <= value <= known.high:
                raise make_error(spec.name, value, f"must be {known.bound}")
        if self.probe_timeout >= self.probe_interval:
            raise ConfigError("probe_timeout must be below probe_interval")

    @property
    def late_after(self) -> float:
        """The delay of a tick from which this node counts as stalled."""
        return self.probe_timeout / 2

    def retransmit_limit(self, live: int) -> int:
        """Return how many times a node sends each update, given *live* members."""
        return self.retransmit_mult * ceil(log10(live + 1))

    def suspicion_bounds(self, live: int) -> tuple[float, float]:
        """Return the minimum and maximum suspicion timeout, given *live* members."""
        shortest = self.suspicion_alpha * max(1.0, log10(live)) * self.probe_interval
        longest = shortest * self.suspicion_beta
        return max(shortest, MIN_SUSPICION_SECONDS), max(longest, MIN_SUSPICION_SECONDS)

    @property
    def refutation_time(self) -> float:
        """Seconds in which a member can refute an unexpected report of its death."""
        return max(self.probe_interval, MIN_REFUTATION_SECONDS)

    @property
    def verdict_time(self) -> float:
        """Seconds in which healthy hosts declare a silent one dead."""
        noticed_after = _USUAL_PROBES_TO_NOTICE * self.probe_interval
        return noticed_after + self.suspicion_bounds(1)[0]

    @property
    def detection_time(self) -> float:
        """Seconds to allow for a round of probes and an unconfirmed suspicion."""
        seconds = _PROBES_TO_NOTICE * self.probe_interval + self.suspicion_bounds(1)[1]
        return max(seconds, MIN_DETECTION_ALLOWANCE)

    def confirmations(self, live: int) -> int:
        """Return how many confirmations reduce a suspicion to its minimum timeout.

        *live* counts the possible accusers and the suspect. With up to three, there may
        be no node left to confirm, so the result is 0.
        """
        return min(self.suspicion_confirmations, live - 2) if live > _QUICK_LIVE else 0

    def push_pull_every(self, live: int) -> float:
        """Return the push/pull interval, which grows with the cluster."""
        if live <= _SCALE_FROM:
            return self.push_pull_interval
        return self.push_pull_interval * (ceil(log2(live / _SCALE_FROM)) + 1)

"""The rules by which a host decides to withdraw; `withdrawal` collects the evidence."""

from __future__ import annotations

from typing import Final, NamedTuple

from meshcache.store.backups import WithdrawReason

CONFIRMING_TIMEOUTS: Final = 2
CAUTIOUS_TIMEOUTS: Final = 5


class Evidence(NamedTuple):
    """What a host knows after asking others. Each number counts those hosts.

    Attributes:
        asked: were asked.
        can_spare: see enough other owners that are healthy.
        have_room: could take their part of its entries, evicting only cold ones.
        saw_failures: have found it silent twice within a minute.
        cannot_reach: get no answer from it.
        find_port_closed: get answers, but cannot connect to any of its data ports.
        have_open_port: of the latter, have a data port that it can connect to.
        regard_as_alive: list it as a member.
        regard_as_dead: have replied, and do not.
        withdraw_reason: why it has withdrawn already.
        has_stalled: whether it has just noticed a stall of its own.
        has_backups: whether its partitions have backups.
    """

    asked: int
    can_spare: int = 0
    have_room: int = 0
    saw_failures: int = 0
    cannot_reach: int = 0
    find_port_closed: int = 0
    have_open_port: int = 0
    regard_as_alive: int = 0
    regard_as_dead: int = 0
    withdraw_reason: int = WithdrawReason.NONE
    has_stalled: bool = False
    has_backups: bool = False

    def is_majority(self, votes: int) -> bool:
        """Return whether *votes* are more than half of the hosts that were asked."""
        return 2 * votes > self.asked


class Diagnosis(NamedTuple):
    """A reason to withdraw, and the request timeouts for which it must persist."""

    reason: WithdrawReason
    timeouts: int = 0


def diagnose(evidence: Evidence) -> Diagnosis:
    """Return why a host must withdraw, or `WithdrawReason.NONE`.

    Room matters only if the host still answers. Otherwise nobody can use its entries
    where they are.
    """
    if _is_unreachable(evidence):
        # Without backups its keys become misses. After a split, connections take time.
        is_safe = evidence.has_backups and not evidence.regard_as_dead
        timeouts = CONFIRMING_TIMEOUTS if is_safe else CAUTIOUS_TIMEOUTS
        return Diagnosis(WithdrawReason.UNREACHABLE, timeouts)
    if evidence.withdraw_reason:
        return Diagnosis(WithdrawReason.NONE)
    if has_closed_port(evidence):
        return Diagnosis(WithdrawReason.PORT_CLOSED, CONFIRMING_TIMEOUTS)
    if _keeps_failing(evidence) and evidence.have_room == evidence.asked:
        return Diagnosis(WithdrawReason.FAILING)
    return Diagnosis(WithdrawReason.NONE)


def has_closed_port(evidence: Evidence) -> bool:
    """Return whether most hosts find its data ports closed, and one would do better."""
    is_closed = evidence.is_majority(evidence.find_port_closed)
    return is_closed and evidence.have_open_port > 0


def _is_unreachable(evidence: Evidence) -> bool:
    if not evidence.is_majority(evidence.cannot_reach):
        return False
    if evidence.withdraw_reason == WithdrawReason.UNREACHABLE:
        return evidence.regard_as_alive > 0  # It must report its death again.
    return bool(evidence.withdraw_reason) or evidence.is_majority(evidence.can_spare)


def _keeps_failing(evidence: Evidence) -> bool:
    if not evidence.saw_failures or not evidence.is_majority(evidence.can_spare):
        return False
    return evidence.is_majority(evidence.saw_failures + evidence.has_stalled)

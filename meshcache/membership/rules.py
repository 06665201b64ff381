"""The precedence of reports about a member.

Reports arrive repeatedly and out of order. `supersedes` is a strict total order, so all
nodes converge on the greatest report (SWIM section 4.2).

Two rules follow memberlist rather than the paper. DEAD does not outrank a higher
incarnation, so a member wrongly declared dead can rejoin. And the stored incarnation
rises even if the state does not change; otherwise an old ALIVE could revive the member.
"""

from __future__ import annotations

from meshcache.model import Member


def supersedes(new: Member, known: Member) -> bool:
    """Return whether *new* replaces *known*. Both must name the same member.

    The newer epoch wins, then the higher incarnation, then the worse state.
    """
    assert new.node_id == known.node_id
    return (new.epoch, new.incarnation, new.state) > (
        known.epoch,
        known.incarnation,
        known.state,
    )


def accuses(known: Member, report: Member) -> bool:
    """Return whether *known* is a newer, worse state of the process in *report*."""
    return (
        known.epoch == report.epoch
        and known.incarnation >= report.incarnation
        and known.state > report.state
    )

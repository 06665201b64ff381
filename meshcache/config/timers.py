"""The timers that safety depends on, and the inequalities between them.

A host cannot know the settings of the others. So a timer on which another host relies
is a constant, and the settings only move the timers above it:

    HEARTBEAT_INTERVAL < TRUST_SECONDS <= EARLIEST_VERDICT < MIN_SUSPICION_SECONDS
    CONFIRMATION_SECONDS <= MIN_REFUTATION_SECONDS < EARLIEST_VERDICT
    MAX_BACKUP_DELAY < EARLIEST_VERDICT

A timer that must outlast a verdict grows with the settings (`Settings.detection_time`).
docs/explanation/protocol.md says what each inequality prevents.
"""

from __future__ import annotations

from typing import Final

EARLIEST_VERDICT: Final = 3.0
"""The least seconds of silence after which a node declares another dead."""

MIN_SUSPICION_SECONDS: Final = EARLIEST_VERDICT + 0.5
"""The margin is for a suspicion that begins just before its suspect stops running."""

TRUST_SECONDS: Final = EARLIEST_VERDICT
"""How long after its last heartbeat a host may serve its entries."""

CONFIRMATION_SECONDS: Final = EARLIEST_VERDICT / 3
"""How long a witness's confirmation holds."""

MIN_REFUTATION_SECONDS: Final = CONFIRMATION_SECONDS
"""The least time to refute a verdict that another node reports without warning."""

MAX_BACKUP_DELAY: Final = 2 * EARLIEST_VERDICT / 3
"""The age after which a write is late at its backup, which may have taken over."""

MIN_DETECTION_ALLOWANCE: Final = 30.0
"""The least seconds that are allowed for membership to notice a death or a return."""

FOUNDING_TIMEOUT: Final = 15.0
"""Seconds of silence before starting a cluster. A resolver gives up after 10."""

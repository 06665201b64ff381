"""Translate clears and tag invalidations for peers of revision 0.

Those peers have no outbox. They exchange one `Clear` or `InvalidateTags` for each
invalidation, and confirm it with `Written`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls
from meshcache.engine.requests.gather import Gather
from meshcache.wire.messages import Clear, Found, InvalidateTags, Status, Written
from meshcache.wire.recovery import Invalidation, Scope

__all__ = [
    "downgrade_invalidation",
    "make_confirmation",
    "send_one_by_one",
    "upgrade_invalidation",
]

_BUDGET_MS: Final = 1000
"""The value of a required field that receivers ignore."""


def downgrade_invalidation(
    record: Invalidation, rid: int, epoch: int
) -> Clear | InvalidateTags:
    """Return the narrowest message of revision 0 that covers a broadcast."""
    if record.scope is Scope.TAGS:
        return InvalidateTags(rid, epoch, _BUDGET_MS, record.numbers)
    return Clear(rid, epoch, _BUDGET_MS, record.name.decode(errors="surrogatepass"))


def upgrade_invalidation(message: Clear | InvalidateTags) -> Invalidation:
    """Return the outbox record that is equivalent to a message of revision 0."""
    if isinstance(message, Clear):
        name = message.cache.encode(errors="surrogatepass")
        return Invalidation(0, Scope.CACHE, name)
    return Invalidation(0, Scope.TAGS, numbers=message.tags)


def make_confirmation(message: Clear | InvalidateTags) -> Written:
    """Return the reply which confirms that *message* has been applied."""
    return Written(message.rid, (Found(Status.HIT, b"", 0, 0),))


def send_one_by_one(
    calls: Calls, peer: Peer, records: list[Invalidation], done: Callable[[bool], None]
) -> None:
    """Send each record as a message, and tell *done* whether all were confirmed."""
    if not records:
        done(True)
        return
    gather = Gather[Answer | None](
        len(records),
        None,
        lambda answers: done(all(isinstance(a, Written) for a in answers)),
    )
    for index, record in enumerate(records):
        message = partial(downgrade_invalidation, record)
        calls.request(peer, message, partial(gather.put, index))

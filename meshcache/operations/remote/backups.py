"""Send removals and successful adds to their backups before the write returns.

The owner's stream brings every change too, a little later. Both carry the version that
the owner has assigned, so their order does not matter. A value has a deadline, because
a backup does not keep the removals that have followed it for ever.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from meshcache.clock import NEVER, monotonic
from meshcache.engine.cluster.peers import record_time, translate_time
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.engine.ops import BackupChanges, RouteToBackups, SelectUpstreams
from meshcache.operations.remote.retry import MIN_RETRY_DELAY, split_batches
from meshcache.operations.steps import SendRequests, Steps
from meshcache.runtime.runtime import Runtime
from meshcache.transport.streams import PeerRequest
from meshcache.wire.messages import Item, Verb
from meshcache.wire.requests import HIT, LATE, REPLICATE, encode_change, encode_verb

MAX_ATTEMPTS: Final = 6


def has_backups(runtime: Runtime) -> bool:
    """Return whether keys are replicated to other hosts."""
    return runtime.config.replicas > 0 and not runtime.alone


def update_backups(
    runtime: Runtime, changes: Sequence[Item], written_at: float
) -> Steps[None]:
    """Apply *changes* on the reachable backups, for one request timeout at most.

    Their `when` is their version, and a TTL of 0 is a removal. None of them was made
    before the time *written_at*.
    """
    outcome = yield RouteToBackups(tuple(changes))
    config, upstreams = runtime.config, runtime.upstreams.by_host
    until = monotonic() + config.request_timeout
    has_values = any(change.ttl_ms for change in changes)
    expires = written_at + 2 * config.request_timeout if has_values else NEVER
    left: list[tuple[bytes, list[bytes]]] = []
    for host, items in (
        outcome.by_host.items() if isinstance(outcome, BackupChanges) else ()
    ):
        strings = [*map(encode_change, items)]
        left += ((host, strings[batch]) for batch in split_batches(config, strings))
    for attempt in range(MAX_ATTEMPTS):
        if not left or monotonic() >= until:
            return
        if attempt > 1:
            yield MIN_RETRY_DELAY * 2**attempt
        if lost := {h for h, _ in left if (up := upstreams.get(h)) is None or up.gone}:
            yield SelectUpstreams(tuple(lost), until - monotonic())
        reached = [(up, each) for each in left if (up := upstreams.get(each[0]))]
        parts = [_build_request(up, strings, expires) for up, (_, strings) in reached]
        replies, left = (yield SendRequests(parts, until)) if parts else (), []
        for part, (_, each), reply in zip(parts, reached, replies, strict=True):
            upstream = cast("Upstream", part.upstream)
            if reply and reply[0][0] == LATE:
                record_time(upstream.peer, reply[0][4], monotonic())
            elif reply is None and monotonic() >= until:
                runtime.report_timeout(upstream)
            left += [] if reply and reply[0][0] == HIT else [each]


def _build_request(
    upstream: Upstream, strings: list[bytes], expires: float
) -> PeerRequest:
    upstream.used = True
    deadline = NEVER if expires == NEVER else translate_time(upstream.peer, expires)
    return PeerRequest(upstream, REPLICATE, [encode_verb(Verb.SET, deadline), *strings])

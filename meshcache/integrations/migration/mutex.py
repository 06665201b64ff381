"""A mutex for each key, which gives both caches the same order of writes.

The mutexes of a cache are the fields of one Redis hash, each with its holder's token
and a deadline. After the deadline another writer may take the mutex, but until then the
field stays. So a slow writer knows whether it was overtaken, and a killed one leaves
evidence. A batch takes its mutexes in the order of its keys, which rules out deadlocks.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, final
from weakref import WeakValueDictionary

import msgpack

from meshcache.clock import monotonic
from meshcache.integrations.migration.connections import Script

LEASE_MS: Final = 1000
"""How long a killed or stalled writer delays the other writers of its key."""

MAX_WAIT_SECONDS: Final = 10.0
"""After polling for this long, a writer takes the mutex as if it had expired."""

_FIRST_POLL_SECONDS: Final = 0.002
_MAX_POLL_SECONDS: Final = 0.04

# A deadline that is too far ahead comes from another clock, as after a failover.
_PRELUDE: Final = f"""
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function is_live(holder)
    local left = string.sub(holder, 17) - now
    return left > 0 and left <= {LEASE_MS}
end
"""
_ACQUIRE: Final = f"""{_PRELUDE}
local keys, token = cmsgpack.unpack(ARGV[1]), ARGV[2]
local mine, fields, expired = string.format('%s%.0f', token, now + {LEASE_MS}), {{}}, 0
for i, holder in ipairs(redis.call('HMGET', KEYS[1], unpack(keys))) do
    if holder and string.sub(holder, 1, 16) ~= token then
        if is_live(holder) and ARGV[3] == '0' then break end
        expired = 1
    end
    fields[2 * i - 1], fields[2 * i] = keys[i], mine
end
if #fields > 0 then
    redis.call('HSET', KEYS[1], unpack(fields))
    redis.call('EXPIRE', KEYS[1], 86400)
end
return {{#fields / 2, expired}}
"""
_RELEASE: Final = """
local keys, held = cmsgpack.unpack(ARGV[1]), {}
for i, holder in ipairs(redis.call('HMGET', KEYS[1], unpack(keys))) do
    if holder and string.sub(holder, 1, 16) == ARGV[2] then
        held[#held + 1] = keys[i]
    end
end
if #held > 0 then redis.call('HDEL', KEYS[1], unpack(held)) end
return #keys - #held
"""
_COUNT_EXPIRED: Final = f"""{_PRELUDE}
local fields, count = redis.call('HGETALL', KEYS[1]), 0
for i = 1, #fields, 2 do
    if not is_live(fields[i + 1]) then
        count = count + 1
        if ARGV[1] == '1' then redis.call('HDEL', KEYS[1], fields[i]) end
    end
end
return count
"""


class Hold(NamedTuple):
    """Acquired mutexes. If one *had expired*, its writer may have written one cache."""

    packed_keys: bytes
    token: str
    had_expired: bool


@final
class Mutexes:
    """The mutexes of one cache, in the Redis key *name*. Thread-safe."""

    def __init__(self, client: Any, name: str) -> None:
        self._names = [name]
        self._turns: WeakValueDictionary[object, threading.Lock] = WeakValueDictionary()
        self._acquire = Script(client, _ACQUIRE)
        self._release = Script(client, _RELEASE)
        self._count_expired = Script(client, _COUNT_EXPIRED)

    def acquire(self, keys: Sequence[str]) -> Hold:
        """Wait for the mutexes of a batch of keys."""
        hold = Hold(msgpack.packb(sorted(keys)), os.urandom(8).hex(), had_expired=False)
        count, hold = self._try(hold)
        if count == len(keys):
            return hold
        # Waiters that all polled would leave the holder no CPU, so they take turns.
        # One that has a part of its batch must go on: the others may wait for that.
        name = os.getpid(), hold.token if count else min(keys)
        turn = self._turns.setdefault(name, threading.Lock())
        # Unlike a call, unpacking loses no result to an interrupt.
        (has_turn,) = map(turn.acquire, [True], [MAX_WAIT_SECONDS])
        try:
            began = monotonic()
            while count < len(keys):
                waited = monotonic() - began
                pause = min(_FIRST_POLL_SECONDS + waited / 4, _MAX_POLL_SECONDS)
                time.sleep(random.random() * (pause if has_turn else LEASE_MS / 1000))
                count, hold = self._try(hold, force=waited > MAX_WAIT_SECONDS)
            return hold
        finally:
            if has_turn:
                turn.release()

    def _try(self, hold: Hold, *, force: bool = False) -> tuple[int, Hold]:
        """Take or renew the mutexes up to the first busy one; return how many."""
        arguments = hold.packed_keys, hold.token, int(force)
        count, expired = self._acquire(self._names, arguments)
        return count, hold._replace(had_expired=True) if expired else hold

    def release(self, hold: Hold) -> bool:
        """Release mutexes; return False if another writer may have had one since."""
        return not self._release(self._names, (hold.packed_keys, hold.token))

    def count_expired(self, *, remove: bool = False) -> int:
        """Return how many keys have a writer that was killed or is stalled."""
        return int(self._count_expired(self._names, [int(remove)]))

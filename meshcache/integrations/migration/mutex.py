"""A mutex for each key, which gives both caches the same order of writes.

The mutexes of a cache are the fields of one Redis hash, each with its holder's token
and a deadline. After the deadline another writer may take the mutex, but until then the
field stays. So a slow writer knows whether it was overtaken, and a killed one leaves
evidence. A batch takes its mutexes in the order of its keys, which rules out deadlocks.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, final

import msgpack

from meshcache.clock import monotonic

LEASE_MS: Final = 1000
"""How long a killed or stalled writer delays the other writers of its key."""

MAX_WAIT_SECONDS: Final = 10.0
"""After this, a writer takes the mutex as if it had expired."""

_MAX_POLL_SECONDS: Final = 0.004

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
        self._acquire = client.register_script(_ACQUIRE)
        self._release = client.register_script(_RELEASE)
        self._count_expired = client.register_script(_COUNT_EXPIRED)

    def acquire(self, keys: Sequence[str]) -> Hold:
        """Wait for the mutexes of a batch of keys."""
        packed, token = msgpack.packb(sorted(keys)), os.urandom(8).hex()
        end, had_expired = monotonic() + MAX_WAIT_SECONDS, False
        while True:
            arguments = packed, token, int(monotonic() > end)
            count, expired = self._acquire(self._names, arguments)
            had_expired |= bool(expired)
            if count == len(keys):
                return Hold(packed, token, had_expired)
            time.sleep(random.random() * _MAX_POLL_SECONDS)

    def release(self, hold: Hold) -> bool:
        """Release mutexes; return False if another writer may have had one since."""
        return not self._release(self._names, (hold.packed_keys, hold.token))

    def count_expired(self, *, remove: bool = False) -> int:
        """Return how many keys have a writer that was killed or is stalled."""
        return int(self._count_expired(self._names, [int(remove)]))

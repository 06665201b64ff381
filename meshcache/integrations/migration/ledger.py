"""The site's records in Redis: its processes, their figures, and the `State`.

They can vanish at any time, as in a FLUSHDB, so no answer of a cache depends on them.
All times are those of the Redis server.
"""

from __future__ import annotations

import json
import socket
from typing import Any, Final, NamedTuple, final

from meshcache.integrations.migration.connections import Script
from meshcache.integrations.migration.figures import Counts
from meshcache.integrations.migration.sides import RECORD_PREFIX
from meshcache.integrations.migration.stages import MESH, Stage, State

SILENCE_SECONDS: Final = 10
"""A process that has not reported for this long is taken to have ended."""

_REPORT: Final = f"""
local time = redis.call('TIME')
local now, news, running = time[1] + time[2] / 1e6, cjson.decode(ARGV[1]), {{}}
local state = redis.call('HMGET', KEYS[1], 'state', 'reported', 'sole')
redis.call('HSET', KEYS[1], 'reported', now, news.stage, now)
if news.counts['partial_writes|{MESH}'] and string.find(state[1] or '', 'synced') then
    state[1] = '{State.MESH_ONLY}'
    redis.call('HSET', KEYS[1], 'state', state[1], 'cause', 'a write has failed')
end
redis.call('HSETNX', KEYS[2], 'since', time[1])
for name, count in pairs(news.counts) do
    redis.call('HINCRBY', KEYS[2], name, count)
    redis.call('HINCRBY', KEYS[3], name, count)
end
redis.call('ZREM', KEYS[4], news.before)
if news.process ~= '' then redis.call('ZADD', KEYS[4], now, news.process) end
for i = 2, 4 do redis.call('EXPIRE', KEYS[i], 86400) end
local others = 0
for i = 5, #KEYS do
    redis.call('ZREMRANGEBYSCORE', KEYS[i], 0, now - {SILENCE_SECONDS})
    running[i - 4] = redis.call('ZCARD', KEYS[i])
    if KEYS[i] ~= KEYS[4] then others = others + running[i - 4] end
end
if others == 0 and state[3] ~= news.stage then
    redis.call('HDEL', KEYS[1], 'sole ' .. (state[3] or ''))
    redis.call('HSET', KEYS[1], 'sole', news.stage, 'sole ' .. news.stage, now)
end
local host = cjson.encode(redis.call('HGETALL', KEYS[3]))
return {{state[1] or '', now - (state[2] or now), running, host}}
"""
_REPLACE_STATE: Final = """
if (redis.call('HGET', KEYS[1], 'state') or '') == ARGV[1] then
    redis.call('HSET', KEYS[1], 'state', ARGV[2], 'cause', ARGV[3])
end
"""


class Process(NamedTuple):
    """A process that uses the cache. *host_id* is empty until its node runs."""

    hostname: str
    pid: int
    program: str
    host_id: str

    def __str__(self) -> str:
        return f"{self.program!r} (pid {self.pid} on {self.hostname!r})"


class Reply(NamedTuple):
    """What a process learns when it reports; see `advance_state`."""

    state: State
    gap: float
    running: list[Stage]
    host_json: bytes

    def parse_host_counts(self) -> Counts:
        """Return the sums over the processes of this machine or container."""
        fields = [*json.loads(self.host_json)]
        return dict(zip(fields[::2], map(int, fields[1::2]), strict=True))


@final
class Ledger:
    """The records of the cache with this *identity*. Thread-safe."""

    def __init__(self, client: Any, identity: str) -> None:
        self.client = client
        self._start = f"{RECORD_PREFIX}{identity}"
        self._state = self.make_key("state")
        self._report = Script(client, _REPORT)
        self._replace_state = Script(client, _REPLACE_STATE)

    def make_key(self, *parts: str) -> str:
        """Return the Redis key of a record."""
        return ":".join((self._start, *parts))

    def report(
        self,
        stage: Stage,
        before: Process | None,
        process: Process | None,
        counts: Counts,
    ) -> Reply:
        """Replace a process's record, or remove it, and add its new counts."""
        keys = [self._state, self.make_key("figures", stage)]
        keys += [self.make_key("host", socket.gethostname())]
        keys += [self.make_key("processes", each) for each in (stage, *Stage)]
        news = {
            "stage": stage,
            "before": json.dumps(before),
            "process": json.dumps(process) if process else "",
            "counts": counts,
        }
        state, gap, sizes, host = self._report(keys, [json.dumps(news)])
        running = [each for each, size in zip(Stage, sizes, strict=True) if size]
        return Reply(State(state.decode()), gap, running, host)

    def read_time(self) -> float:
        """Return the server's time."""
        seconds, microseconds = self.client.time()
        return float(seconds + microseconds / 1e6)

    def read_processes(self, stage: Stage) -> dict[Process, float]:
        """Return the live processes of a stage, and when each last reported."""
        key, end = self.make_key("processes", stage), self.read_time() - SILENCE_SECONDS
        found = self.client.zrangebyscore(key, end, "+inf", withscores=True)
        return {Process(*json.loads(record)): seen for record, seen in found}

    def read_number(self, field: str) -> float:
        """Return a number that is kept with the state, or 0.

        A stage gives the time of its last report, and `reported` that of any stage.
        `sole STAGE` gives the end of its deploy, and a cache's name its evictions at
        the last sync.
        """
        return float(self.client.hget(self._state, str(field)) or 0)

    def read_counts(self, stage: Stage) -> Counts:
        """Return the site's figures in a stage, and as `since` when they began."""
        found = self.client.hgetall(self.make_key("figures", stage))
        return {name.decode(): int(count) for name, count in found.items()}

    def reset_counts(self, stage: Stage) -> None:
        """Start the site's figures again. The metrics keep counting."""
        self.client.delete(self.make_key("figures", stage))
        self.client.hset(self._state, f"sole {stage}", self.read_time())

    def read_state(self) -> tuple[State, str]:
        """Return the state, and the cause if Redis has missed writes."""
        state, cause = self.client.hmget(self._state, "state", "cause")
        return State((state or b"").decode()), (cause or b"no sync is known").decode()

    def replace_state(self, old: State, new: State, cause: str = "") -> None:
        """Change the state, unless another process has changed it first."""
        self._replace_state([self._state], [old.value, new.value, cause])

    def record_sync(self, state: State, evictions: Counts) -> None:
        """Record a sync, and how many keys each cache had evicted before it."""
        fields = {"state": state.value, "cause": "", "reported": self.read_time()}
        self.client.hset(self._state, mapping={**fields, **evictions})

"""The stages, and the rules that tell whether a site has taken them in order."""

from __future__ import annotations

from collections.abc import Collection
from enum import StrEnum
from typing import Final

from meshcache.errors import ConfigError, MeshCacheError

REDIS: Final = "Redis"
MESH: Final = "meshcache"

MAX_GAP_SECONDS: Final = 60.0
"""If no process was in any stage for this long, the site may have used one cache."""


class Refused(MeshCacheError):
    """A command cannot do its work safely. The message says what to do."""


class Stage(StrEnum):
    """The setting `STAGE`."""

    SHADOW = "shadow"
    REDIS_FIRST = "redis-first"
    MESH_FIRST = "mesh-first"


class State(StrEnum):
    """Which caches have had all writes. It decides messages, but never an answer.

    In the synced states both have, and the name tells which middle deploy comes next.
    Processes of other releases read these values.
    """

    UNKNOWN = ""
    REDIS_ONLY = "redis"
    SYNCED_TO_MESH = "synced to meshcache"
    SYNCED_TO_REDIS = "synced to redis"
    MESH_ONLY = "meshcache"


AFTER_SYNC: Final = {
    Stage.REDIS_FIRST: State.SYNCED_TO_MESH,
    Stage.MESH_FIRST: State.SYNCED_TO_REDIS,
}


def describe_error(error: object) -> str:
    """Return an error with its reason, which redis-py leaves out of its `repr`."""
    # Our own errors go on to say that a write was not done, but Redis may have it.
    reason = str(error).partition(", so the write ")[0]
    return f"{type(error).__name__} ({reason.rstrip('.')})"


def parse_stage(value: object, setting: str) -> Stage:
    """Return the stage that a setting names, in any case and with `-` or `_`."""
    try:
        return Stage(str(value).strip().lower().replace("_", "-"))
    except ValueError:
        raise ConfigError(
            f'{setting} must be "shadow", "redis-first" or "mesh-first", not {value!r}'
        ) from None


def advance_state(
    state: State, stage: Stage, running: Collection[Stage], gap: float
) -> State:
    """Return the state after a process in *stage* has reported.

    *running* has the stages of all live processes, and *gap* the seconds since any of
    them last reported. `Monitor.review_state` finds the writes that Redis has missed.
    """
    if stage is Stage.MESH_FIRST:
        has_arrived = state is State.SYNCED_TO_MESH and {*running} <= {stage}
        return State.SYNCED_TO_REDIS if has_arrived else state
    # Nothing shows a process on Redis alone, so assume one wherever it may have run.
    may_have_left = {
        State.UNKNOWN: True,
        State.SYNCED_TO_MESH: gap > MAX_GAP_SECONDS,
        State.SYNCED_TO_REDIS: {*running} <= {stage},
    }
    is_behind = stage is Stage.SHADOW or may_have_left.get(state)
    return State.REDIS_ONLY if is_behind else state


def find_mistake(state: State, stage: Stage, running: Collection[Stage]) -> str | None:
    """Return why a process in *stage* may give wrong answers, and what to do."""
    if {Stage.SHADOW, Stage.MESH_FIRST} <= {stage, *running}:
        return (
            "processes in shadow and in mesh-first run together, so a stage was "
            "skipped or a process was left behind, and meshcache misses its writes. "
            "Deploy redis-first to every process, and then run meshcache_sync"
        )
    if stage is not Stage.MESH_FIRST and state is State.MESH_ONLY:
        return (
            "Redis answers, but it has missed writes, so Redis may have old values. If "
            "the site comes from meshcache, deploy mesh-first and run meshcache_sync. "
            "To keep what Redis has instead, run meshcache_sync --force in redis-first"
        )
    if stage is Stage.MESH_FIRST and state in {State.REDIS_ONLY, State.UNKNOWN}:
        return (
            "meshcache answers, but meshcache_sync has not run, so meshcache may lack "
            "sessions or have old values. If the site comes from Redis, it has skipped "
            "a stage: deploy redis-first and run meshcache_sync. To keep what "
            "meshcache has instead, run meshcache_sync --force in mesh-first"
        )
    return None

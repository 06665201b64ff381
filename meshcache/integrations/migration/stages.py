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
    """Which caches have had all writes. It decides messages, but never an answer."""

    UNKNOWN = ""
    REDIS_ONLY = "redis"
    SYNCED_TO_MESH = "synced to meshcache"
    SYNCED_TO_REDIS = "synced to redis"
    MESH_ONLY = "meshcache"


AFTER_SYNC: Final = {
    Stage.REDIS_FIRST: State.SYNCED_TO_MESH,
    Stage.MESH_FIRST: State.SYNCED_TO_REDIS,
}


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

    Args:
        state: the state so far.
        stage: the stage of that process.
        running: the stages of all live processes.
        gap: the seconds since any process last reported.
    """
    own = State.MESH_ONLY if stage is Stage.MESH_FIRST else State.REDIS_ONLY
    if stage is Stage.SHADOW or (state, stage) == (State.UNKNOWN, Stage.REDIS_FIRST):
        return own
    if state is AFTER_SYNC[stage]:
        return own if gap > MAX_GAP_SECONDS else state
    # The middle deploy has ended, so the next one may stop writing the other cache.
    return own if state in AFTER_SYNC.values() and {*running} <= {stage} else state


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
            "Redis answers, but meshcache_sync has not run since meshcache did, so "
            "Redis may have old values. If the site comes from meshcache, deploy "
            "mesh-first and run meshcache_sync. If it has run on Redis alone since "
            "then, run meshcache_sync --force in redis-first"
        )
    if stage is Stage.MESH_FIRST and state is State.REDIS_ONLY:
        return (
            "meshcache answers, but meshcache_sync has not run since Redis alone was "
            "written, so meshcache may lack sessions or have old values. Deploy "
            "redis-first and run meshcache_sync. To keep what meshcache has instead, "
            "run meshcache_sync --force in mesh-first"
        )
    if stage is Stage.MESH_FIRST and state is State.UNKNOWN:
        return (
            "meshcache answers, but there is no record of a sync. If the site comes "
            "from Redis, it has skipped a stage: deploy redis-first and run "
            "meshcache_sync. If it is going back from meshcache alone, run "
            "meshcache_sync --force once every process is in mesh-first"
        )
    return None

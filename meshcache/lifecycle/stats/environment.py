"""The facts about a node and its machine that `meshcache doctor` checks."""

from __future__ import annotations

import shutil
from contextlib import suppress
from heapq import nsmallest
from pathlib import Path
from typing import Any, Final

from meshcache import native
from meshcache.clock import application_time_ns
from meshcache.config import Config
from meshcache.config.capacity import DefaultSize
from meshcache.forks import delay_forks
from meshcache.host.memory import read_free_memory
from meshcache.model import State
from meshcache.runtime.metrics.hosts import encode_dead
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.tags import list_requested_tags
from meshcache.transport.identity import create_compiled_context
from meshcache.transport.keys import ClusterKey

MAX_DEATHS: Final = 64


def describe_environment(config: Config, store: Path | None) -> dict[str, Any]:
    """Return the facts for a node's report. *store* is None for a private store."""
    release, capacity = "unknown", None
    with suppress(ImportError, OSError), delay_forks():
        from importlib.metadata import version  # noqa: PLC0415 - it is slow to import

        release = version("meshcache")
    if store is not None:
        with suppress(OSError):
            allocated = sum(512 * file.stat().st_blocks for file in store.iterdir())
            capacity = {
                "shared memory": allocated + shutil.disk_usage(store).free,
                "container": allocated + read_free_memory(store),
            }
    size = config.max_bytes
    wants_shared = config.host_lane and bool(config.directory or config.seeds)
    return {
        "release": release,
        "replicas": config.replicas,
        "zone": config.zone,
        "private_fallback": wants_shared and store is None and not config.observer,
        "capacity": capacity,
        "max_bytes": 0 if isinstance(size, DefaultSize) or config.observer else size,
        "tags": list_requested_tags(store),
        "time": application_time_ns() / 1e9,
    }


def describe_deaths(runtime: Runtime) -> dict[str, Any]:
    """Return the latest `dead` members, and the seconds since their `deaths` by id."""
    dead = (member for member in runtime.members() if member.state is State.DEAD)
    latest = nsmallest(MAX_DEATHS, ((runtime.measure_state_age(m), m) for m in dead))
    return {
        "dead": [encode_dead(member) for _, member in latest],
        "deaths": {member.node_id.hex(): round(age, 1) for age, member in latest},
    }


def lacks_openssl(config: Config) -> bool:
    """Return whether only OpenSSL is missing for compiled connections between hosts."""
    if not native.built or not config.secret:
        return False
    key = ClusterKey(config).value
    with delay_forks():
        return key is not None and create_compiled_context(key) is None

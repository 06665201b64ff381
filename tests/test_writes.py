"""The oracles draw from every write method and every gateway command that writes."""

# ruff: noqa: SIM905
from __future__ import annotations

import random

import pytest

from meshcache import Cache
from meshcache.gateways.memcached.session import _COMMANDS as MEMCACHED_COMMANDS
from meshcache.gateways.redis.commands import COMMANDS as REDIS_COMMANDS
from meshcache.operations.lock import Lock
from tests.engine.histories import make_keys
from tests.fleet.calls import choose_burst
from tests.writes import WRITES

READS_AND_LOADS = """
    get get_entry get_many acontains get_or_load get_or_load_many memoize memoize_many
    name node region lock.locked lock.remaining lock.token lock.after_fork_in_child
""".split()
REDIS_WITHOUT_WRITES = """
    asking auth client cluster command config discard echo hello host: info multi ping
    post psubscribe publish pubsub punsubscribe quit readonly readwrite reset script
    select subscribe time unsubscribe unwatch watch
""".split()
MEMCACHED_WITHOUT_WRITES = (
    "cache_memlimit get gets mn quit stats verbosity version".split()
)


def list_methods(cls):
    """Return the public names of a class, without the async forms of other names."""
    names = {name for name in dir(cls) if not name.startswith("_")}
    return names - {f"a{name}" for name in names}


def test_every_method_and_command_is_in_the_table_or_does_not_write():
    names = list_methods(Cache) | {f"lock.{name}" for name in list_methods(Lock)}
    names |= {f"memcached {name.decode()}" for name in MEMCACHED_COMMANDS}
    names |= {
        f"redis {name.decode()}"
        for name, command in REDIS_COMMANDS.items()
        if "readonly" not in command.flags
    }
    names -= {*READS_AND_LOADS, *(f"redis {name}" for name in REDIS_WITHOUT_WRITES)}
    names -= {f"memcached {name}" for name in MEMCACHED_WITHOUT_WRITES}

    covered = {name for write in WRITES.values() for name in write.covers}

    assert names | {"delete_pattern"} == covered


def test_the_histories_draw_from_the_whole_table():
    changing, _ = make_keys()

    assert WRITES.keys() == {action for key in changing for action in key.actions}


@pytest.mark.slow
def test_the_checker_draws_from_the_whole_table():
    rng = random.Random(0)

    bursts = (choose_burst(rng, is_task=False) for _ in range(30_000))

    assert set() == WRITES.keys() - {kind for burst in bursts for kind, *_ in burst}

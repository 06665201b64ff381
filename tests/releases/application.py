"""An application that runs on any release and evaluates one expression per line."""

import asyncio
import itertools
import json
import logging
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from importlib import import_module
from threading import Event
from types import SimpleNamespace
from uuid import UUID

import meshcache


@meshcache.register(name="point")
@dataclass(frozen=True)
class Point:
    x: int
    y: int


SAMPLES = [
    *(None, True, -(2**70), 1.5, "tea", b"\0" * 100_000, (1, [2]), {"a": {1, 2}}),
    *(Decimal("1.10"), UUID(int=7), datetime(2020, 1, 2, tzinfo=UTC), Point(1, 2)),
]
database, witnessed = {}, []
pool, may_finish, loading, loads = ThreadPoolExecutor(10), Event(), [], []


def cache(name, **options):
    return meshcache.Cache(name, ttl=3600, jitter=0, **options)


caches = {name: cache(name) for name in ("kept", "set", "deleted", "tagged", "cleared")}


@cache("functions").memoize
def price(number, options, **keywords):
    return globals()["database"]["price"]


with suppress(TypeError, AttributeError, meshcache.ConfigError):  # Early releases.

    @cache("functions").memoize_many(identity="code")
    def prices(keys, currency="EUR"):
        return dict.fromkeys(keys, database["price"])

    @cache("functions").memoize(identity="code")
    def quote(argument):
        return database["price"]


KEYS = [7, "tea", "t" * 3900, "t" * 20_000, (1, 2.5), UUID(int=7), Point(1, 2), int]
ARGUMENTS = [*KEYS, {"b": [1], "a": {Point(1, 2)}}, Point({"b": 1, "a": 2}, None)]
Label = Enum("Generated", ["A"])


def list_quotes():
    return sorted({*map(quote, ARGUMENTS), *prices(KEYS).values(), prices([8])[8]})


def invalidate_quotes():
    return [*map(quote.invalidate, [*ARGUMENTS, Label]), prices.invalidate(*KEYS, 8)]


def call_prices(function):
    return [function(key, {"b": 1, "a": 2}, y=1, x=2) for key in range(20)]


def write(name, value, count=60, **options):
    for key in range(count):
        caches[name].set(key, value, **options)


def read(name, count=60):
    return [caches[name].get(key) for key in range(count)]


def sample_caches():
    return cache("plain"), cache("zlib", compress="zlib"), cache("p", codec="pickle")


def write_samples():
    for each in sample_caches():
        each.set_many(dict(enumerate(SAMPLES)))


def count_wrong_samples():
    return sum(
        repr(each.get(key, "missing")) != repr(value)
        for each in sample_caches()
        for key, value in enumerate(SAMPLES)
    )


def start_loads(name, value):
    """Load ten keys in threads. Loaders block until `finish_loads`; odd ones fail."""

    def load(key):
        loading.append(key)
        may_finish.wait(60)
        if key % 2:
            raise KeyError(value)
        return value

    def call(key):
        try:
            return cache(name).get_or_load(key, lambda: load(key))
        except Exception as error:  # noqa: BLE001 - the releases raise different types
            return "failed" if "first" in str(error) else repr(error)

    may_finish.clear()
    loading.clear()
    loads[:] = [pool.submit(call, key) for key in range(10)]


def start_stalled_load(name, key):
    """Load a key in a child task that blocks its event loop until `finish_loads`."""

    async def block():
        loading.append(key)
        return may_finish.wait(60) and "first"

    async def load():
        return await asyncio.create_task(block())

    call = cache(name).aget_or_load(key, load)
    loads[:] = [pool.submit(asyncio.run, call)]


def finish_loads():
    may_finish.set()
    return [load.result() for load in loads]


class Traffic:
    """Threads that raise shared counters, and store values under keys of their own.

    Attributes:
        counts: each increment's key, start, end, and result or kind of failure.
        stored: the key of each confirmed value, and when it was confirmed.
    """

    def __init__(self, host, counters):
        self.counts, self.stored, self._has_ended = [], [], Event()
        self._host, self._counters, self._numbers = host, counters, itertools.count()
        self._threads = [pool.submit(self._run) for _ in range(4)]

    def _run(self):
        counters, values = cache("counters"), cache("values")
        while not self._has_ended.wait(0.1):
            number = next(self._numbers)
            key, began = number % self._counters, time.monotonic()
            result = attempt(counters.incr, key)
            self.counts.append((key, began, time.monotonic(), result))
            key = f"{self._host}:{number}"
            if attempt(values.set, key, key) not in {"refused", "in doubt"}:
                self.stored.append((key, time.monotonic()))

    def list_results(self, since):
        return [(key, result) for key, began, _, result in self.counts if began > since]

    def end(self):
        self._has_ended.set()
        for thread in self._threads:
            thread.result()
        return self.counts, self.stored


def attempt(write, *arguments):
    try:
        return write(*arguments)
    except meshcache.PeerTimeout:
        return "in doubt"
    except meshcache.PeerUnavailable:
        return "refused"


def watch_backups():
    """Record whether each acknowledgement of this host's writes became a witness."""
    backups = import_module("meshcache.operations.remote.backups")
    record = backups._record_witness

    def record_witness(runtime, reply, sent_at):
        table = SimpleNamespace(witnessed_until_ms=0, unconfirmed_loss=0)
        record(SimpleNamespace(store=SimpleNamespace(backups=table)), reply, sent_at)
        witnessed.append(bool(table.witnessed_until_ms))
        record(runtime, reply, sent_at)

    backups._record_witness = record_witness


def count_alive():
    return sum(member.state.name == "ALIVE" for member in node.members())


def is_settled(members):
    return count_alive() == members and getattr(node, "settled", node.ready)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    settings = json.loads(sys.argv[1])
    if boot_id := settings.pop("boot_id", None):
        import_module("meshcache.host.memory").identify_kernel = boot_id.encode
    node = meshcache.start(**settings)
    for line in sys.stdin:
        print(json.dumps(eval(line), default=repr), flush=True)
    node.stop(30)

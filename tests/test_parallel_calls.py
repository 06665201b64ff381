"""Threads that call at once get the answers that one thread would.

With the GIL, the threads take turns. On free-threaded Python they run in parallel, also
inside the compiled part. `TESTS_LONG=1` makes fifty times as many calls.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections import Counter
from contextvars import ContextVar, copy_context

import pytest

from meshcache.threads import start_thread
from tests.conftest import PATIENCE, together

pytestmark = pytest.mark.slow

THREADS = 8
ROUNDS = 500 if os.environ.get("TESTS_LONG") else 10


@pytest.mark.skipif(
    not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="this Python has the GIL"
)
def test_a_running_node_leaves_the_gil_off(pair, name):
    pair[0].cache(name).set("key", "value")

    assert not sys._is_gil_enabled()


def test_a_thread_of_meshcache_sees_no_context_of_the_caller_that_starts_it():
    tenant, seen = ContextVar("tenant", default="none"), []

    def start():
        tenant.set("first caller's")
        return start_thread("test", lambda: seen.append(tenant.get()))

    assert copy_context().run(start)(PATIENCE)
    assert ["none"] == seen


def test_each_thread_reads_what_it_has_written_on_the_other_host(pair, name):
    caches = [node.cache(name) for node in pair]

    def work(thread):
        writer, reader = caches[thread % 2], caches[1 - thread % 2]
        for turn in range(ROUNDS):
            key, tag = (thread, [turn % 3]), f"thread {thread}"
            value = {"thread": thread, "rows": [{"turn": turn}] * 20}
            writer.set(key, value, tags=tag)
            assert [value] * 3 == [reader.get(key), reader.get(key), writer.get(key)]
            if turn % 3 == 1:
                writer.delete(key)
                assert None is reader.get(key)
            elif turn % 3 == 2:
                writer.invalidate_tags(tag)
                assert None is reader.get(key)

    assert [None] * THREADS == together(THREADS, work)


def test_counters_and_locks_are_exact(pair, name):
    caches = [node.cache(name) for node in pair]
    caches[0].set("locked", 0)

    def work(thread):
        cache = caches[thread % 2]
        counts = [cache.incr("counter") for _ in range(ROUNDS)]
        for _ in range(ROUNDS // 10):
            with cache.lock("mutex"):
                cache.set("locked", cache.get("locked") + 1)
        return counts

    counts = [count for each in together(THREADS, work) for count in each]

    assert [*range(1, THREADS * ROUNDS + 1)] == sorted(counts)
    assert THREADS * (ROUNDS // 10) == caches[1].get("locked")


def test_each_call_of_a_memoized_function_runs_once(pair, name):
    loaded = []

    def describe(number, options):
        loaded.append(number)
        return {"number": number, **options}

    functions = [node.cache(name).memoize(name="f")(describe) for node in pair]

    def work(thread):
        return [functions[thread % 2](n, {"sizes": [n]}) for n in range(ROUNDS)]

    expected = [{"number": n, "sizes": [n]} for n in range(ROUNDS)]
    assert [expected] * THREADS == together(THREADS, work)
    assert Counter(range(ROUNDS)) == Counter(loaded)

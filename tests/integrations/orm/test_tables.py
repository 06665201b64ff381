"""The record of tables tells writers which results to invalidate, on every host."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import contextmanager
from typing import Final

import pytest

from meshcache import MISSING, Node
from meshcache.codec.envelope import EVERY_TABLE
from meshcache.integrations.orm import tables
from meshcache.integrations.orm.changes import Transaction, record_tables
from meshcache.integrations.orm.dependencies import Dependency, Schema
from meshcache.integrations.orm.readers import take_snapshot
from meshcache.integrations.orm.sql.statements import Effect, WrittenTables
from meshcache.memoized.monitor import FunctionMonitor
from meshcache.model import State
from meshcache.operations.readers import readers
from meshcache.operations.steps import run
from meshcache.operations.writes import delete_many, write_one
from meshcache.runtime.loading.chain import inherit_tags
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import Change, Verb
from meshcache.wire.requests import INVALIDATE, WRITE

pytestmark = pytest.mark.slow

SCHEMA: Final = Schema()


@pytest.fixture
def node(make_pair, until):
    node, _ = make_pair(host_lane=False, request_timeout=20)
    until(lambda: node.settled)
    return node


@pytest.fixture
def read(node):
    """A function with `depends_on` that reads the table which it is given."""

    @node.cache("shop").memoize(name="read")
    def read(table):
        if (write := record_tables([table], None)) is not None:
            write()
        return table

    dependency = Dependency(read, (), None)
    dependency.record_tables(lambda: SCHEMA)
    yield read
    del readers[dependency.function.region.identity]
    del tables.records[node]


def begin_writing(*names):
    transaction = Transaction()
    transaction.record_statement(Effect.WRITE)
    transaction.record_write(WrittenTables("update", frozenset(names)), SCHEMA)
    return transaction


def write(*names):
    begin_writing(*names).apply(committed=True)


@contextmanager
def count_requests(node, monkeypatch):
    connections, sent = node.cache("shop").region.bind().connections, Counter()
    exchange, caller = type(connections).exchange, threading.current_thread()

    def count(self, parts, deadline):
        if threading.current_thread() is caller:
            sent.update(part.kind for part in parts)
        return exchange(self, parts, deadline)

    with monkeypatch.context() as patch:
        patch.setattr(type(connections), "exchange", count)
        yield sent


def lose_record(node):
    region = tables.records[node].region
    runtime = region.attached()
    run(
        runtime, delete_many(region, runtime, [region.locate_key(runtime, "tables")[0]])
    )


def test_a_write_to_an_unread_table_sends_no_invalidation(node, read, monkeypatch):
    read("tea")

    with count_requests(node, monkeypatch) as sent:
        write("visit")

    assert (0, 0) == (sent[WRITE], sent[INVALIDATE])
    assert "tea" == read.peek("tea")


def test_a_commit_sends_its_tables_tags_and_keys_together(node, read, monkeypatch):
    cache, names = node.cache("shop"), ("tea", "cup")
    inner = cache.memoize(name="inner")(lambda number: number)
    outer = cache.memoize(name="outer")(lambda: inner(1))
    tagged = cache.memoize(name="tagged", tags="all")(lambda: 1)
    inner.invalidate(0)
    outer()
    with count_requests(node, monkeypatch) as alone:
        cache.invalidate_tags("other")
    transaction = begin_writing(*names)
    inner.invalidate(1)
    cache.invalidate_tags("all")

    def load_all():
        return [*map(read, names), outer(), tagged()]

    (other := threading.Thread(target=load_all)).start()
    other.join()
    assert ["tea", 1, 1] == [read.peek("tea"), outer.peek(), tagged.peek()]

    with count_requests(node, monkeypatch) as sent:
        transaction.apply(committed=True)

    assert alone[INVALIDATE] == sent[INVALIDATE]
    assert {MISSING} == {*map(read.peek, names), outer.peek(), tagged.peek()}


@pytest.mark.parametrize("is_read_again", [False, True])
def test_a_lost_record_costs_hits_and_no_invalidation(node, read, is_read_again):
    read("tea")
    lose_record(node)
    if is_read_again:
        read("cup")

    write("tea")

    assert MISSING is read.peek("tea")
    read("tea")
    write("visit")
    assert "tea" == read.peek("tea")


def replace_record(node, record):
    """Do what the end of a split does, if the other side's record stays."""
    region = tables.records[node].region
    runtime = region.attached()
    item = Change(region.locate_key(runtime, "tables")[0], record.encode(), NO_EXPIRY)
    run(runtime, write_one(region, runtime, Verb.SET, item))


@pytest.mark.parametrize("is_added_again", [False, True])
def test_a_record_from_a_split_costs_hits_and_no_invalidation(
    node, read, is_added_again
):
    read("cup")
    before = tables.records[node].written.record
    read("tea")
    readings = (
        tables.records[node].written.record if is_added_again else before
    ).readings
    changes = {*before.changes, "theirs"}
    replace_record(
        node, tables.Record(before.life, readings, changes, is_complete=True)
    )

    write("visit")

    assert MISSING is read.peek("tea")
    read("tea")
    write("visit")
    assert "tea" == read.peek("tea")


def test_a_process_that_has_only_read_the_record_notices_its_replacement(node, read):
    read("tea")
    life, newcomer = tables.records[node].written.record.life, tables.TableRecord(node)
    runtime = newcomer.attach()
    run(runtime, newcomer.restore(runtime))
    replace_record(node, tables.Record(life, (), [life], is_complete=True))

    run(runtime, newcomer.restore(runtime))

    assert MISSING is read.peek("tea")


@pytest.mark.parametrize("has_survived", [False, True])
def test_a_dead_host_costs_results_only_if_its_own_record_stays(
    node, read, monkeypatch, has_survived
):
    read("tea")
    source = tables.records[node]
    runtime, before = source.attach(), source.written.record
    dead = node.me._replace(node_id=bytes(16), store=7, state=State.DEAD)
    with monkeypatch.context() as patch:
        patch.setattr(type(runtime), "members", lambda _: (node.me, dead))
        run(runtime, source.restore(runtime))
    if has_survived:  # Its side of the split has seen this one die.
        changes = {*before.changes, "theirs"}
        theirs = tables.Record(before.life, before.readings, changes, is_complete=True)
        replace_record(node, theirs)

    run(runtime, source.restore(runtime))

    assert has_survived == (MISSING is read.peek("tea"))


def test_an_idle_process_notices_a_record_from_a_split(node, read, until):
    read("tea")
    life = tables.records[node].written.record.life
    replace_record(node, tables.Record(life, (), [life], is_complete=True))
    monitor = FunctionMonitor(node, tables.records[node].attach())

    until(lambda: monitor.poll([]) or MISSING is read.peek("tea"))


def test_a_node_that_starts_again_stores_loads_from_its_snapshots(make_node):
    node, _ = make_node(), make_node()  # The second keeps the store open.

    @node.cache("shop").memoize(name="read", ignore="snapshot")
    def read(number, snapshot):
        if (write := record_tables(["tea"], snapshot)) is not None:
            write()
        return number

    dependency = Dependency(read, (), None)
    dependency.record_tables(lambda: SCHEMA)
    try:
        read(1, take_snapshot())
        node.stop()
        node.start()
        read(2, take_snapshot())
        read(3, take_snapshot())

        assert 3 == read.peek(3)
    finally:
        del readers[dependency.function.region.identity]
        del tables.records[node]


def test_a_full_record_is_replaced(read, monkeypatch):
    monkeypatch.setattr(tables, "MAX_RECORD_BYTES", 200)
    names = [f"table_{number}" for number in range(30)]
    for name in names:
        read(name)
    assert names[-1] == read(names[-1]) == read.peek(names[-1])

    write(*names)

    assert {MISSING} == {*map(read.peek, names)}


def test_a_writer_that_gets_no_record_invalidates_its_tables(node, read, monkeypatch):
    def give_no_answer(*_):
        yield from ()

    read("tea")
    read("cup")
    monkeypatch.setattr(tables.TableRecord, "get_near_copy", lambda _: None)
    monkeypatch.setattr(tables.TableRecord, "read", give_no_answer)

    write("tea")

    assert (MISSING, "cup") == (read.peek("tea"), read.peek("cup"))


def test_the_record_does_not_grow_with_functions_that_read_known_tables(node, read):
    read("tea")
    before = tables.records[node].written.record.encode()
    other = node.cache("shop").memoize(name="other")(read.uncached)
    dependency = Dependency(other, (), None)
    dependency.record_tables(lambda: SCHEMA)
    try:
        assert "tea" == other("tea") == other.peek("tea")
        assert before == tables.records[node].written.record.encode()
        write("tea")
        assert MISSING is other.peek("tea")
    finally:
        del readers[dependency.function.region.identity]


def test_a_writer_without_depends_on_makes_up_for_a_record_that_was_late(
    node, read, monkeypatch, until
):
    def never_answer(*_):
        while True:
            yield 0.001

    unasked = tables.TableRecord(node)
    runtime = unasked.attach()
    run(runtime, unasked.read(runtime))
    assert unasked.is_unused
    read("tea")
    with monkeypatch.context() as patch:
        patch.setattr(unasked, "get_near_copy", lambda: None)
        patch.setattr(unasked, "look_up", never_answer)
        patch.setattr(unasked, "read", lambda _: iter(()))
        commit = tables.TableWrite(unasked, runtime, {"tea": ()})
        run(runtime, commit.consult())
        assert (set(), "tea") == (commit.tags, read.peek("tea"))

    until(lambda: MISSING is read.peek("tea") and not unasked.is_in_doubt)


def test_a_disabled_commit_costs_a_lingering_store_only_results_with_tables(
    tmp_path, monkeypatch
):
    settings = {"cluster": "shop", "runtime_dir": tmp_path, "linger": 600}
    with Node(**settings) as node:
        cache = node.cache("shop")
        cache.set("tagged", 1, tags="tea")
        cache.get_or_load("queried", lambda: inherit_tags([EVERY_TABLE]) or 1)
    with monkeypatch.context() as patch:
        patch.setenv("MESHCACHE_DISABLE", "yes")
        commit = tables.TableWrite(
            tables.TableRecord(Node(**settings)), None, {"t": ()}
        )
        run(None, commit.consult())

    with Node(**settings) as node:
        assert {"tagged": 1} == node.cache("shop").get_many(["tagged", "queried"])
    assert not commit.tags

"""The compiled server grants and invalidates copies exactly as the Python one does."""

import random

import pytest

from meshcache import native
from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.engine.engine import Engine
from meshcache.hashing import key_hash
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.model import Member, State, make_node_id
from meshcache.store.coherence.tables import LOG_RECORDS, ROW_WORDS, Header, Row
from meshcache.wire import requests as r
from meshcache.wire.messages import Change, Verb
from tests.native.office import Office

pytestmark = pytest.mark.skipif(
    not hasattr(native._compiled, "Desk"), reason="needs the compiled server"
)

EPOCH, ME, UNKNOWN = 7, 1, 999
READERS = [*range(2, 54)]  # More than there are bits.
KEYS = [b"c\0%d" % number for number in range(12)]


class Owner:
    """A host that owns every key, and serves requests in C or in Python."""

    def __init__(self, monkeypatch, *, compiled):
        with monkeypatch.context() as patched:
            if not compiled:
                patched.setattr(native, "segment", lambda: None)
            self.store = store = open_private_store(2_000_000, host=ME).store
        me = Member(make_node_id(bytes(16)), EPOCH, 0, State.ALIVE, "a", "b", "", 1, ME)
        memory = {"store": store, "recovery": map_recovery(store, None)}
        engine = Engine(me, Config(), random.Random(0), monotonic(), **memory)
        engine.update_seeds((), monotonic())
        store.track_hosts([ME, *READERS], 0.0)
        tables = store.coherence
        tables.header[Header.EPOCH] = 0
        for segment in range(tables.segments):
            tables.header[Header.HEADS + segment] = 2**31 - 5
        tables.rows[Row.SERIAL :: ROW_WORDS][: len(READERS)] = tables.rows[
            Row.STORE :: ROW_WORDS
        ][: len(READERS)]
        self.handler = engine.request_handler
        self.office = Office(self.handler.get_context()) if compiled else None

    def ask(self, kind, *strings):
        """Return the reply, without the numbers that depend on the clock."""
        frame = r.encode_request(kind, 1, EPOCH, strings)
        office = self.office
        reply = (
            office.ask(frame)
            if office
            else self.handler.answer(b"", frame, monotonic())
        )
        rows = self.store.coherence.rows
        for row in self.store.coherence.list_rows():  # No lease ends during the test.
            rows[row + Row.GRANTED_UNTIL] = rows[row + Row.GRANTED_UNTIL] and 2**62
        items = r.decode_reply(reply).items
        if kind == r.WRITE:
            return [r.split_holders(item) for item in items]
        return [
            (status, data, version * (status >= r.RENEWED), flag)
            for status, data, version, flag, _ in items
        ]

    def read_tables(self):
        tables = self.store.coherence
        return [bytes(view) for view in (tables.interest, tables.last, tables.logs)]


@pytest.fixture
def ask(monkeypatch):
    owners = [Owner(monkeypatch, compiled=kind) for kind in (True, False)]

    def ask(kind, *strings):
        compiled, pure = (owner.ask(kind, *strings) for owner in owners)
        assert compiled == pure
        return compiled

    ask.owners = owners
    yield ask
    assert owners[0].read_tables() == owners[1].read_tables()
    owners[0].office.close()


def write(ask, *keys):
    changes = (r.encode_change(Change(key, b"v", -1)) for key in keys)
    return ask(r.WRITE, r.encode_verb(Verb.SET), *changes)


def test_random_reads_and_writes_get_the_same_replies(ask):
    rng, cursors, holders, records = random.Random(1), {}, 0, 0
    write(ask, *KEYS)
    for _ in range(300):
        keys = rng.sample(KEYS, rng.randint(1, 3))
        if rng.random() < 0.3:
            holders += sum(len(stores) for _, stores, _ in write(ask, *keys))
            continue
        reader = rng.choice([*READERS[:3], *READERS[-4:], UNKNOWN])
        last = r.encode_reader(reader, cursors.get(reader, b""))
        if rng.random() < 0.5:
            *items, lease = ask(r.READ_COPY, *keys, b"c\0missing", last)
        else:
            wants = (r.encode_want(key, 0) for key in keys)
            *items, lease = ask(
                r.TAKE_COPY, r.encode_lease_request(bytes(16), 1, ()), *wants, last
            )
        assert sum(item[3] for item in items) == len(keys) * (reader != UNKNOWN)
        records += len(lease[1]) - lease[2]
        if rng.random() < 0.8:  # Otherwise the reply is lost.
            cursors[reader] = lease[1][: lease[2]]

    assert holders > 100
    assert records > 100


@pytest.mark.parametrize("cursor", [b"", b"x", bytes(40), b"\xff" * 40, "ahead"])
def test_a_cursor_that_does_not_fit_restarts_the_lease(ask, cursor):
    ((_, valid, _, _),) = ask(r.READ_COPY, r.encode_reader(2))
    cursor = valid[:8] + b"\xff" * 32 if cursor == "ahead" else cursor

    assert ask(r.READ_COPY, r.encode_reader(2, cursor))[0][0] == r.RESTARTED
    assert ask(r.READ_COPY, r.encode_reader(2, valid))[0][0] == r.RENEWED


@pytest.mark.slow
def test_a_reader_that_is_a_whole_log_behind_is_still_named_and_then_restarted(ask):
    first = KEYS[0]
    other = next(k for k in KEYS[1:] if key_hash(k) >> 62 == key_hash(first) >> 62)
    write(ask, first, other)
    _, (_, cursor, _, _) = ask(r.READ_COPY, first, r.encode_reader(2))
    write(ask, first)
    for _ in range(LOG_RECORDS):
        ask(r.READ_COPY, other, r.encode_reader(3))
        write(ask, other)

    assert 2 in write(ask, first)[0][1]
    assert ask(r.READ_COPY, r.encode_reader(2, cursor))[0][0] == r.RESTARTED


def test_a_new_epoch_names_every_host(ask):
    for owner in ask.owners:
        owner.store.coherence.header[Header.EPOCH] = 5

    assert write(ask, KEYS[0]) == [(b"", tuple(READERS), 0)]


def test_a_drop_changes_a_stamp_once_for_each_record(ask):
    def drop(record):
        ask(r.DROP, r.encode_records([(3, record)]))
        return [owner.store.coherence.stamps[3] for owner in ask.owners]

    stamps = [drop(record) for record in (5, 5, 6, 0, 0)]

    assert stamps[0] == stamps[1]
    assert [4, 4] == [len(set(column)) for column in zip(*stamps, strict=True)]

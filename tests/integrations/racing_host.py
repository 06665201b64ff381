"""One host of test_races.py, whose threads write, read, and delete the record.

A writer raises a row's value, and then publishes it in a shared file. So a read is old
if it returns less than was published before it began. Odd values are rolled back.
"""

import json
import mmap
import sys
import threading
from collections import Counter
from contextlib import suppress
from random import Random

import sqlalchemy as sa
from sqlalchemy import orm

import meshcache
from meshcache.integrations.orm import tables
from meshcache.integrations.sqlalchemy import depends_on
from meshcache.operations.steps import run
from meshcache.operations.writes import delete_many

SETTINGS, SOCKET, PUBLISHED, NUMBER = json.loads(sys.argv[1])
ROWS = range(1, 4)


class Base(orm.DeclarativeBase):
    id = sa.Column(sa.Integer, primary_key=True)
    value = sa.Column(sa.Integer)


class Item(Base):
    __tablename__ = "item"


class Kind(Base):
    __tablename__ = "kind"


class Visit(Base):
    __tablename__ = "visit"


MODELS = Item, Kind
engine = sa.create_engine(f"postgresql+psycopg://postgres@:5432/?host={SOCKET}")
snapshots = engine.execution_options(isolation_level="REPEATABLE READ")
with open(PUBLISHED, "r+b") as file:  # noqa: PTH123
    published = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
counts, has_ended = Counter(), threading.Event()


def query(session, table, row):
    counts["loads"] += 1
    return session.get_one(MODELS[table], row).value


def memoize(name, function):
    return meshcache.memoize(name=name, identity="code", ignore="session")(function)


recorded = depends_on()(memoize("recorded", query))


def call_recorded(session, table, row):
    return recorded(session, table, row)


FUNCTIONS = [recorded, memoize("outer", call_recorded)]
if NUMBER != 1:  # That host's writers must reach a function which they do not know.
    narrow = depends_on(Item, arguments=lambda item: (0, item.id))
    FUNCTIONS.append(narrow(memoize("narrowed", query)))


def write(random):
    """Each host has its own row, so that its values are published in order."""
    table, row = random.randrange(2), ROWS[NUMBER]
    is_committed = random.random() < 0.7
    with orm.Session(engine) as session:
        found = session.get_one(MODELS[table], row)
        found.value = value = found.value + (2 if is_committed else 1)
        session.flush()
        counts["own changes missed"] += value != recorded(session, table, row)
        if is_committed:
            session.commit()
            published[table * 4 + row] = value
            counts["commits"] += 1
    has_ended.wait(random.random() * 0.2)


def read(random):
    table, row = random.randrange(2), random.choice(ROWS)
    function, least = random.choice(FUNCTIONS), published[table * 4 + row]
    with orm.Session(random.choice([engine, snapshots])) as session, session.begin():
        held = []
        if random.random() < 0.5:
            held.append(session.get_one(MODELS[table], row))
            has_ended.wait(random.random() * 0.03)
        if random.random() < 0.2:
            session.add(Visit(id=random.randrange(100, 2**31)))
        value = function(session, table, row)
    counts["reads"] += 1
    counts["old"] += value < least
    counts["rolled back"] += value % 2
    has_ended.wait(0.002)


def lose_record(random):
    has_ended.wait(random.random() * 2)
    region = tables.records[None].region
    runtime = region.attached()
    with suppress(meshcache.MeshCacheError):
        key, _ = region.locate_key(runtime, "tables")
        counts["lost"] += run(runtime, delete_many(region, runtime, [key]))


def repeat(job, seed):
    random = Random(f"{NUMBER} {seed}")
    try:
        while not has_ended.is_set():
            job(random)
    except BaseException:
        counts["errors"] += 1
        raise


if __name__ == "__main__":
    node = meshcache.start(**SETTINGS)
    print(json.dumps(node.me.address), flush=True)
    node.wait_ready(2, 60)
    jobs = enumerate((write, read, read, lose_record))
    threads = [threading.Thread(target=repeat, args=(job, n)) for n, job in jobs]
    for thread in threads:
        thread.start()
    for _ in sys.stdin:
        print(json.dumps({**counts}), flush=True)
    has_ended.set()
    for thread in threads:
        thread.join()

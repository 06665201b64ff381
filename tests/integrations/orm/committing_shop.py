"""A shop in Django or SQLAlchemy, whose commits are cut short; see `test_guards`.

    python -m tests.integrations.orm.committing_shop ORM DATABASE SETTINGS

It evaluates the expression on each line of its input, and prints the result.
"""

import json
import os
import signal
import sqlite3
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial

import meshcache
from meshcache.integrations.orm.changes import Transaction
from meshcache.operations import notes
from tests.interrupts import interrupt, trace_points

ORM, DATABASE, SETTINGS = sys.argv[1:]
os.environ.update(json.loads(SETTINGS))


def run_sql(text):
    with closing(sqlite3.connect(DATABASE)) as connection, connection:
        connection.execute("PRAGMA synchronous=OFF")
        return connection.execute(text).fetchall()


if ORM == "django":
    import django
    from django.conf import settings

    options = (
        {"init_command": "PRAGMA synchronous=OFF"} if django.VERSION > (5, 1) else {}
    )
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}
    settings.configure(DATABASES={"default": database | {"OPTIONS": options}})
    django.setup()
    from django.db import connection, models, transaction

    from meshcache.integrations.django import depends_on

    class Tea(models.Model):  # noqa: DJ008 - it is never displayed
        id = models.AutoField(primary_key=True)
        price = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "tea"

    def query():
        return Tea.objects.get().price

    def write(value, then, *, is_single):
        with nullcontext() if is_single else transaction.atomic():
            Tea(1, value).save()
            then()

    def recover():
        connection.in_atomic_block = False
        connection.close()
        connection.__dict__.pop("_meshcache", None)

    def wrap_driver(wrap):
        connection._commit = partial(wrap, connection._commit)

else:
    import sqlalchemy as sa
    from sqlalchemy import orm

    from meshcache.integrations.sqlalchemy import depends_on

    class Tea(orm.declarative_base()):
        __tablename__ = "tea"
        id = sa.Column(sa.Integer, primary_key=True)
        price = sa.Column(sa.Integer)

    engine = sa.create_engine(f"sqlite:///{DATABASE}", poolclass=sa.NullPool)
    sa.event.listen(engine, "connect", lambda c, _: c.execute("PRAGMA synchronous=OFF"))

    def query():
        with orm.Session(engine) as session:
            return session.get_one(Tea, 1).price

    def write(value, then, *, is_single):
        options = {"isolation_level": "AUTOCOMMIT"} if is_single else {}
        with orm.Session(engine.execution_options(**options)) as s, s.begin():
            s.execute(sa.update(Tea).where(Tea.id == 1).values(price=value))
            then()

    def recover():
        pass

    def wrap_driver(wrap):
        engine.dialect.do_commit = partial(wrap, engine.dialect.do_commit)


def memoize(name):
    return meshcache.memoize(name=name, identity="code", ttl=3600)(lambda _: query())


by_table = depends_on()(memoize("by_table"))
by_row = depends_on(Tea, arguments=lambda tea: (tea.id,))(memoize("by_row"))
by_hand = memoize("by_hand")


def read():
    return [by_table(1), by_row(1), by_hand(1)]


def invalidate_and_reload():
    """Invalidate in the transaction, after which a reader stores the old row again."""
    by_hand.invalidate(1)
    with ThreadPoolExecutor(1) as other:
        other.submit(by_hand, 1).result()


def raise_price(*, is_single=False):
    then = (lambda: None) if is_single else invalidate_and_reload
    write(run_sql("SELECT price + 1 FROM tea")[0][0], then, is_single=is_single)


def die_after_commit():
    def commit_and_die(commit, *arguments):
        commit(*arguments)
        os.kill(os.getpid(), signal.SIGKILL)

    wrap_driver(commit_and_die)
    raise_price()


def stop_waiting_for_commit():
    """Leave a commit to the database, which `run_sql` then stands for."""

    def time_out(*_):
        raise TimeoutError

    notes.REPEAT_DELAYS = 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 2.0, 2.0
    wrap_driver(time_out)
    with suppress(TimeoutError):
        raise_price()
    recover()


def is_current(count):
    end, (price,) = time.monotonic() + 5, run_sql("SELECT price FROM tea")[0]
    while read()[:count] != [price] * count:
        if time.monotonic() > end:
            return False
        time.sleep(0.002)
    return True


def interrupt_each_point(is_single, step):
    """Return the number of points of a commit, and those that leave a result old."""
    notes.REPEAT_DELAYS = (3600.0,)  # A repetition would hide a later point's fault.
    commit = partial(raise_price, is_single=is_single)
    count = 2 if is_single else 3
    for _ in range(3):
        read()
        points = trace_points(commit)
    # What precedes the note cannot have committed.
    names = {
        Transaction.prepare_commit.__code__,
        Transaction.prepare_statement.__code__,
    }
    first = next(at for at, point in enumerate(points) if point.code in names)
    for point in points[first::step]:
        assert is_current(count)
        with suppress(Exception):  # The ORM may raise another one while it cleans up.
            interrupt(commit, point, KeyboardInterrupt)
        recover()
        if not is_current(count):
            return len(points) - first, [repr(point)]
    return len(points) - first, []


for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)

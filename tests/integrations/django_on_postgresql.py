"""Writes through Django and one driver, and compares the cache with the database.

Django chooses its driver once per process, so test_postgresql.py runs this as a script.
"""

# ruff: noqa: DJ008, E402 - Django must be configured first

import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from importlib import import_module
from io import StringIO
from itertools import product

import django
from django.conf import settings

import meshcache
from meshcache.testing import isolated

DRIVER, HOST = sys.argv[1:]
if DRIVER == "psycopg2":
    sys.modules["psycopg"] = None
DATABASE = {"HOST": HOST, "PORT": 5432, "NAME": "postgres", "USER": "postgres"}
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **DATABASE}}
)
django.setup()

from django.db import (
    DataError,
    InternalError,
    connection,
    connections,
    models,
    transaction,
)
from django.test.utils import CaptureQueriesContext

from meshcache.integrations.django import depends_on

sql = import_module(f"{DRIVER}.sql")


class Pot(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    size = models.IntegerField(default=1)
    photo = models.BinaryField(default=b"\0\xff")

    class Meta:
        app_label, db_table = "shop", "pot"


@depends_on(Pot, arguments=lambda pot: (pot.pk,))
@meshcache.memoize(identity="code")
def describe(pk):
    return Pot.objects.filter(pk=pk).values("size", "photo").first()


def count_pots():
    return Pot.objects.count()


def save(_cursor):
    for pot in Pot.objects.all():
        pot.size += 1
        pot.save()


GROW = "UPDATE pot SET size = size + 1"
COMPOSED = sql.SQL("UPDATE {} SET size = size + %s").format(
    sql.Identifier("public", "pot")
)
WRITES = {
    "save": save,
    "delete": lambda _: Pot.objects.all().delete(),
    "SQL": lambda cursor: cursor.execute(sql.SQL(GROW)),
    "composed": lambda cursor: cursor.execute(COMPOSED, [1]),
    "executemany": lambda cursor: cursor.executemany(COMPOSED, [[1], [2]]),
    "bytes": lambda cursor: cursor.execute(GROW.encode()),
    "set local": lambda cursor: cursor.execute(f"SET LOCAL lock_timeout = 900; {GROW}"),
    "after a read": lambda cursor: cursor.execute(f"SELECT ';'; -- a; b\n{GROW}"),
    "after an escape": lambda cursor: cursor.execute(rf"SELECT E'\'', '\'; {GROW}"),
    "do": lambda cursor: cursor.execute(f"DO $$ BEGIN {GROW}; END $$"),
    "explain": lambda cursor: cursor.execute(f"EXPLAIN ANALYZE {GROW}"),
    "cascade": lambda cursor: cursor.execute("TRUNCATE shelf CASCADE"),
}
if DRIVER == "psycopg2":
    from psycopg2.extras import execute_batch, execute_values

    WRITES["execute_batch"] = lambda cursor: execute_batch(cursor, COMPOSED, [[1], [2]])
    WRITES["execute_values"] = lambda cursor: execute_values(
        cursor, f"{GROW} FROM (VALUES %s) AS data (n)", [(1,), (2,)]
    )
elif sys.version_info >= (3, 14):
    from string.templatelib import Template

    WRITES["t-string"] = lambda cursor: cursor.execute(Template(GROW))


def check_write(name, mode):
    pk = str(Pot.objects.create().pk)
    before = describe(pk)
    with mode(), connection.cursor() as cursor:
        cursor.execute(sql.SQL("SET LOCAL lock_timeout = 900; SELECT * FROM pot"))
        cursor.execute("/* a /* b */; UPDATE pot */ SELECT $a$; DELETE FROM pot$a$")
        assert before == describe.peek(pk), name
        WRITES[name](cursor)
        assert before != describe.uncached(pk) == describe(pk), name
    assert describe.uncached(pk) == describe(pk), name


def check_unparsed_writes():
    """After any statement that may write, `set` only invalidates, and is repeated."""
    count = meshcache.memoize(name="count", identity="code")(count_pots)
    columns = "id, size, photo"

    def copy(cursor):
        row = f"{uuid.uuid4()}\t1\ta\n"
        if DRIVER == "psycopg2":
            cursor.copy_expert(f"COPY pot ({columns}) FROM STDIN", StringIO(row))
        else:
            with cursor.copy(f"COPY pot ({columns}) FROM STDIN") as rows:
                rows.write(row)

    insert = f"INSERT INTO pot ({columns}) VALUES (gen_random_uuid(), 1, '')"
    add = f"LANGUAGE sql AS $${insert}$$"
    connection.cursor().execute(
        f"CREATE OR REPLACE PROCEDURE restock() {add};"
        f"CREATE OR REPLACE FUNCTION add_pot() RETURNS void {add}"
    )
    writes = [
        copy,
        lambda cursor: cursor.execute("CALL restock()"),
        lambda cursor: cursor.execute("SELECT add_pot()"),
        lambda cursor: cursor.callproc("add_pot"),
    ]
    with ThreadPoolExecutor(1) as other:
        for write, queries in product(writes, (nullcontext, CaptureQueriesContext)):
            with queries(connection), transaction.atomic():
                write(connection.cursor())
                count.set(-1)
                assert other.submit(count).result() >= 0
            assert Pot.objects.count() == count(), writes.index(write)
        other.submit(connections.close_all).result()
    describe(pk := Pot.objects.first().pk)
    copy(connection.cursor())
    assert describe.peek(pk) is meshcache.MISSING


def check_failed_statement():
    """PostgreSQL answers the commit with a rollback, and no error."""
    count = meshcache.memoize(name="count2", identity="code")(count_pots)
    with transaction.atomic():
        Pot.objects.create()
        count()
        with suppress(DataError):
            connection.cursor().execute("SELECT 1 / 0")
    assert Pot.objects.count() == count()


def check_large_delete():
    pk = Pot.objects.bulk_create(Pot() for _ in range(1000))[-1].pk
    assert describe(pk)
    with CaptureQueriesContext(connection) as queries:
        Pot.objects.all().delete()
    verbs = [query["sql"].split()[0] for query in queries]
    assert ["SELECT", "BEGIN", "DELETE", "COMMIT"] == verbs
    assert describe(pk) is None


def check_failing_delete():
    """The read before a delete must not replace its error with another."""
    Pot.objects.create()
    try:
        with transaction.atomic():
            Pot.objects.filter(size=models.F("size") / 0).delete()
    except DataError:
        return
    raise AssertionError


def check_manual_transaction():
    """Only the read before the delete needs the column that a migration has removed."""
    pk = Pot.objects.create().pk
    assert describe(pk)
    transaction.set_autocommit(False)
    with suppress(DataError):
        connection.cursor().execute("SELECT 1 / 0")
    with suppress(InternalError):
        Pot(pk=pk).delete()
    transaction.rollback()
    connection.cursor().execute("ALTER TABLE pot DROP photo")
    assert 1 == Pot.objects.filter(pk=pk).delete()[0]
    transaction.commit()
    assert describe.peek(pk) is meshcache.MISSING


assert DRIVER == connection.Database.__name__
with isolated():
    with connection.schema_editor() as editor:
        editor.execute("DROP TABLE IF EXISTS pot, shelf")
        editor.create_model(Pot)
        editor.execute("CREATE TABLE shelf (id int PRIMARY KEY)")
        editor.execute("ALTER TABLE pot ADD shelf int REFERENCES shelf")
    for write in WRITES:
        check_write(write, nullcontext)
        check_write(write, transaction.atomic)
    check_unparsed_writes()
    check_failed_statement()
    check_large_delete()
    check_failing_delete()
    check_manual_transaction()

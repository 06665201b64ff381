"""A commit's invalidations outlive an exception, and the process that commits."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from meshcache.integrations.orm.guards import is_refusal

ORMS = "django", "sqlalchemy"
MEMBERS = "sum(each.routable for each in meshcache.start().members())"


class Shop:
    """A process of `committing_shop`; call it to evaluate an expression there."""

    def __init__(self, orm, database, settings):
        module = "tests.integrations.orm.committing_shop"
        self.process = subprocess.Popen(
            [sys.executable, "-m", module, orm, database, json.dumps(settings)],
            cwd=Path(__file__).parents[3],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __call__(self, expression):
        print(expression, file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        return json.loads(line) if line else self.process.wait(30)


@pytest.fixture
def start(tmp_path, cluster):
    database, started = tmp_path / "shop.db", []
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("CREATE TABLE tea (id integer PRIMARY KEY, price integer)")
        connection.execute("INSERT INTO tea VALUES (1, 1)")

    def start_shop(orm, host="first", **settings):
        pytest.importorskip(orm)
        (folder := tmp_path / host).mkdir(exist_ok=True)
        settings |= {"cluster": cluster, "runtime_dir": folder, "linger": 600}
        variables = {f"MESHCACHE_{k.upper()}": str(v) for k, v in settings.items()}
        started.append(
            Shop(orm, database, variables | {"MESHCACHE_ISOLATE_TESTS": "no"})
        )
        return started[-1]

    yield start_shop
    for shop in started:
        with shop.process:
            shop.process.kill()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("orm", ORMS)
class TestCommits:
    @pytest.mark.parametrize("step", [11, pytest.param(1, marks=pytest.mark.release)])
    @pytest.mark.parametrize("is_single", [False, True])
    def test_an_exception_at_any_point_leaves_nothing_old(
        self, start, orm, is_single, step
    ):
        points, old = start(orm)(f"interrupt_each_point({is_single}, {step})")

        assert (True, []) == (points > 100, old)

    def test_a_commit_that_the_database_finishes_alone_counts(self, start, orm, until):
        shop = start(orm)
        shop("read(), stop_waiting_for_commit()")
        shop("time.sleep(0.2), read(), run_sql('UPDATE tea SET price = 2')")

        until(lambda: [2, 2, 2] == shop("read()"))

    def test_a_sibling_invalidates_for_a_killed_writer(self, start, orm, until):
        site, job = start(orm), start(orm)
        assert [1, 1, 1] == site("read()")

        assert -9 == job("die_after_commit()")

        until(lambda: [2, 2, 2] == site("read()"))

    @pytest.mark.release_unless(orm=["django"])
    def test_the_next_process_invalidates_for_a_killed_writer(self, start, orm, until):
        assert -9 == start(orm)("read(), die_after_commit()")

        site = start(orm)

        until(lambda: [2, 2, 2] == site("read()"))

    @pytest.mark.release_unless(orm=["sqlalchemy"])
    def test_another_host_invalidates_for_a_job_that_is_alone(self, start, orm, until):
        network = {"bind": "127.0.0.1:0", "secret": "s" * 32, "replicas": 0}
        site = start(orm, **network)
        seeds = site("meshcache.start().me.address")
        assert [1] * 20 == site("[by_table(number) for number in range(20)]")
        job = start(orm, "second", seeds=seeds, observer="yes", **network)

        assert -9 == job("die_after_commit()")

        until(
            lambda: [2] * 20 == site("[by_table(number) for number in range(20)]"), 30
        )

    @pytest.mark.release_unless(orm=["django"])
    @pytest.mark.parametrize("ending", ["sys.exit()", "time.sleep(3), os._exit(0)"])
    def test_a_writer_that_has_invalidated_costs_no_result_when_it_ends(
        self, start, orm, ending, until
    ):
        site, job = start(orm), start(orm)
        site("read()")
        job("raise_price()")
        assert [2, 2, 2] == site("read()")

        assert 0 == job(ending)

        until(lambda: 1 == site(MEMBERS))
        site("time.sleep(1.5)")
        assert [2, 2, 2] == site(
            "[f.peek(1) or 0 for f in (by_table, by_row, by_hand)]"
        )


class OperationalError(Exception):
    def __init__(self, *arguments, **attributes):
        super().__init__(*arguments)
        vars(self).update(attributes)


class MysqlError(Exception):
    __module__ = "pymysql.err"


@pytest.mark.parametrize(
    ("cause", "has_answered"),
    [
        (OperationalError(sqlstate="40001"), True),
        (OperationalError(pgcode="40P01"), True),
        (OperationalError(sqlite_errorcode=5), True),
        (MysqlError(1213, "Deadlock found"), True),
        (sqlite3.IntegrityError(), True),
        (OperationalError(sqlstate=None), False),
        (OperationalError(sqlstate="57P01"), False),
        (MysqlError(2013, "Lost connection"), False),
        (TimeoutError(), False),
    ],
)
def test_only_the_database_s_own_answer_ends_a_commit(cause, has_answered):
    wrapped = type(type(cause).__name__, (Exception,), {})()
    wrapped.__cause__ = cause

    assert has_answered == is_refusal(cause) == is_refusal(wrapped)

"""Servers that stand beside a PostgreSQL primary: a replica, and a pooler."""

from __future__ import annotations

import signal
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from .databases import Database, find_program, run_server, wait_for_server

POOLER = """
[databases]
postgres = host={host} port=5432 user=postgres
[pgbouncer]
unix_socket_dir = {folder}
listen_port = 5432
auth_type = any
pool_mode = transaction
server_round_robin = 1
"""


def wait_for_postgresql(folder):
    import psycopg

    database = Database("postgresql", folder)
    wait_for_server(database.connect, psycopg.OperationalError).close()
    return database


@contextmanager
def run_replica(primary):
    server = find_program("postgres").resolve()
    create = [server.with_name("pg_basebackup"), "-RNDdata", "-cfast", "-Upostgres"]
    create += ["-h", primary.path, "-p5432"]
    with tempfile.TemporaryDirectory() as folder:
        start = [server, "-FDdata", "-h", "", "-p5432", "-k", folder]
        with run_server(folder, create, start, signal.SIGQUIT):
            yield wait_for_postgresql(folder)


@contextmanager
def run_pooler(server):
    """Give each transaction another connection to *server*, with pgbouncer."""
    with tempfile.TemporaryDirectory() as folder:
        settings = Path(folder, "pgbouncer.ini")
        settings.write_text(POOLER.format(host=server.path, folder=folder))
        start = [find_program("pgbouncer"), settings]
        with run_server(folder, ["true"], start, signal.SIGKILL):
            yield wait_for_postgresql(folder)


def ask(database, sql):
    with database.connect() as connection:
        connection.autocommit = True
        cursor = connection.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


def has_caught_up(replica, primary):
    position = ask(primary, "SELECT pg_current_wal_flush_lsn()::text")
    return ask(replica, f"SELECT pg_last_wal_replay_lsn() >= '{position}'")


def wait_until(condition):
    end = time.monotonic() + 60
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError("the replica has not followed")
        time.sleep(0.01)


class Lag:
    """Keeps a replica from applying the commits of an episode, for up to *seconds*."""

    def __init__(self, primary, replica, seconds):
        self._primary = primary
        self._replica = replica
        self._seconds = seconds

    def catch_up(self):
        ask(self._replica, "SELECT pg_wal_replay_resume()")
        wait_until(lambda: has_caught_up(self._replica, self._primary))

    def hold_back(self, steps, random):
        """Yield *steps*, and the visitor's reads again before and after catching up."""
        ask(self._replica, "SELECT pg_wal_replay_pause()")
        state = "SELECT pg_get_wal_replay_pause_state()"
        wait_until(lambda: ask(self._replica, state) == "paused")
        yield from steps
        reads = [
            step for step in steps if (step.actor, step.action) == ("visitor", "read")
        ]
        time.sleep(random.uniform(0, self._seconds))
        yield from reads
        self.catch_up()
        yield from reads

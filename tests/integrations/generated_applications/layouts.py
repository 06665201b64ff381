"""Servers that stand beside a PostgreSQL primary: a replica, and a pooler."""

from __future__ import annotations

import signal
import tempfile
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

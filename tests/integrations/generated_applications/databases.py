"""Private databases with the tables of the generated applications."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import tempfile
import time
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from .plans import NUMBERS, SHEETS, TENANTS

TABLES = "item", "kind", "visit"
ROWS = [(t, n, s) for t in TENANTS for n in NUMBERS for s in SHEETS]
PROCEDURE = "CREATE PROCEDURE set_value(row_id int, new_value int) {}"
COPY = "UPDATE kind_copy SET value = NEW.value WHERE id = NEW.id"
UPDATE = "UPDATE item SET value = new_value WHERE id = row_id"


def find_key(row):
    return ROWS.index(tuple(row)) + 1


class Database(NamedTuple):
    kind: str
    # A file for SQLite, the socket's folder for PostgreSQL, and the socket for MariaDB.
    path: str
    # The same for a replica of PostgreSQL.
    replica: str = ""

    def connect(self):
        if self.kind == "postgresql":
            import psycopg

            return psycopg.connect(host=self.path, port=5432, user="postgres")
        if self.kind == "mariadb":
            import pymysql

            return pymysql.connect(unix_socket=self.path, user="root", database="shop")
        return sqlite3.connect(self.path)

    def execute(self, *statements):
        with closing(self.connect()) as connection:
            for statement in statements:
                connection.cursor().execute(statement)
            connection.commit()

    def create_tables(self):
        columns = "id int PRIMARY KEY, tenant int, number int, sheet int, value int"
        values = ", ".join(str((find_key(row), *row, 0)) for row in ROWS)
        for table in (*TABLES, "kind_copy"):
            self.execute(
                f"CREATE TABLE {table} ({columns})",
                f"INSERT INTO {table} VALUES {values}",
            )
        action = f"BEGIN {COPY}; END"
        if self.kind == "postgresql":
            body = f"LANGUAGE plpgsql AS 'BEGIN {COPY}; RETURN NULL; END'"
            self.execute(f"CREATE FUNCTION copy_kind() RETURNS trigger {body}")
            action = "EXECUTE FUNCTION copy_kind()"
        self.execute(
            f"CREATE TRIGGER copy_kind AFTER UPDATE ON kind FOR EACH ROW {action}",
            "CREATE VIEW kind_view AS SELECT * FROM kind_copy",
        )

    def reset(self):
        self.execute(*(f"UPDATE {table} SET value = -id" for table in TABLES))


@contextmanager
def run_sqlite(folder):
    database = Database("sqlite", f"{folder}/shop.db")
    database.execute("PRAGMA journal_mode=WAL")
    yield database


def find_program(name):
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    paths = [Path(at, name) for at in (*os.get_exec_path(), "/usr/sbin", *versions)]
    return next((path for path in paths if path.exists()), None)


@contextmanager
def run_server(folder, create, start, stop_signal):
    # Neither server runs as root.
    user = 65534 if os.getuid() == 0 else None
    os.chown(folder, user or -1, -1)
    options = {"cwd": folder, "user": user, "stdout": subprocess.DEVNULL}
    subprocess.run(create, check=True, **options)
    with subprocess.Popen(start, stderr=subprocess.DEVNULL, **options) as process:
        try:
            yield
        finally:
            process.send_signal(stop_signal)


def wait_for_server(connect, error):
    for _ in range(600):
        try:
            return connect()
        except error:
            time.sleep(0.1)
    raise TimeoutError("the database server has not started")


@contextmanager
def run_postgresql(folder):
    import psycopg

    server = find_program("postgres")
    create = [server.with_name("initdb"), "-NDdata", "-Upostgres", "-Atrust", "-EUTF8"]
    start = [server, "-FDdata", "-h", "", "-p5432", "-k", folder]
    with run_server(folder, [*create, "--no-locale"], start, signal.SIGQUIT):
        database = Database("postgresql", folder)
        wait_for_server(database.connect, psycopg.OperationalError).close()
        body = f"LANGUAGE plpgsql AS 'BEGIN {UPDATE}; END'"
        database.execute(PROCEDURE.format(body))
        yield database


@contextmanager
def run_mariadb(folder):
    import pymysql

    path = f"{folder}/socket"
    common = ["--no-defaults", f"--datadir={folder}/data", "--innodb-log-file-size=8M"]
    create = [find_program("mariadb-install-db"), *common, "--skip-test-db"]
    create.append("--auth-root-authentication-method=normal")
    start = [find_program("mariadbd"), *common, "--skip-networking", f"--socket={path}"]
    start.append("--innodb-flush-log-at-trx-commit=0")
    with run_server(folder, create, start, signal.SIGKILL):
        with wait_for_server(
            lambda: pymysql.connect(unix_socket=path, user="root"),
            pymysql.OperationalError,
        ) as connection:
            connection.cursor().execute("CREATE DATABASE shop")
        database = Database("mariadb", path)
        database.execute(PROCEDURE.format(UPDATE))
        yield database


RUNNERS = {"sqlite": run_sqlite, "postgresql": run_postgresql, "mariadb": run_mariadb}


@contextmanager
def run_database(kind):
    with tempfile.TemporaryDirectory() as folder, RUNNERS[kind](folder) as database:
        database.create_tables()
        yield database

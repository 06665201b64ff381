"""Checks the rules alone, with a driver and a dict, and so many more cases a second."""

from __future__ import annotations

import re
from contextlib import closing
from random import Random

from meshcache.integrations.orm.databases.dialects import COLUMN_QUERIES
from meshcache.integrations.orm.narrowing.layouts import build_layouts
from meshcache.integrations.orm.narrowing.patterns import find_row_family
from meshcache.integrations.orm.narrowing.plans import plan_query
from meshcache.integrations.orm.narrowing.queries import RowRead
from meshcache.integrations.orm.narrowing.writes import keep_writes, list_row_tags

from .statements import Generator
from .tables import COLUMNS

QUERIES = 100
WRITES = 80
_TARGET = re.compile(r"(?:INSERT INTO|UPDATE|DELETE FROM) (\w+)")


class BareCache:
    def __init__(self, connection, kind):
        self._connection = connection
        self._kind = kind
        if kind == "sqlite":
            connection.execute("PRAGMA foreign_keys = ON")
            connection.execute("PRAGMA synchronous = OFF")
        facts = self._run(COLUMN_QUERIES[kind], None)
        texts = ((*(str(each or "") for each in fact),) for fact in facts)
        self._layouts = build_layouts(frozenset(texts))
        self._patterns = {table: set() for table in COLUMNS}
        self._results = {}

    def _run(self, sql, values):
        with closing(self._connection.cursor()) as cursor:
            if values is None:
                cursor.execute(sql)
            else:
                is_sqlite = self._kind == "sqlite"
                cursor.execute(sql.replace("%s", "?") if is_sqlite else sql, values)
            return [*cursor.fetchall()] if cursor.description else None

    def _list_tags(self, sql, values, rows):
        plan = plan_query(sql, self._kind, self._layouts)
        if plan is None:
            return {*COLUMNS}
        tags = {*plan.whole, *(find_row_family(table).whole for table in plan.tables)}
        for read in (RowRead(access, values) for access in plan.accesses):
            self._patterns[read.table].add(read.pattern)
            tags.update(read.list_tags(rows))
        return tags

    def check(self, query, totals):
        """Return whether the answer to a query is right."""
        sql, values, is_ordered = query
        try:
            rows = self._run(sql, values)
        except self._connection.Error:
            self._connection.rollback()
            return True
        answer = rows if is_ordered else sorted(rows, key=repr)
        if id(query) in self._results:
            totals["hits"] += 1
            return answer == self._results[id(query)][0]
        totals["loads"] += 1
        self._results[id(query)] = answer, self._list_tags(sql, values, rows)
        return True

    def commit(self, statements):
        """Run a transaction; return whether the database has accepted it."""
        try:
            for statement in statements:
                self._run(*statement)
            self._connection.commit()
        except self._connection.Error:
            self._connection.rollback()
            return False
        writes = {}
        tags = set()
        for sql, values in statements:
            table = _TARGET.match(sql)[1]
            writes.setdefault(table, []).extend(keep_writes(sql, self._kind, [values]))
            if sql.startswith(
                "DELETE FROM leaf"
            ):  # The catalog would show the cascade.
                tags.add(find_row_family("tag").whole)
        for table, own in writes.items():
            tags |= {table, *list_row_tags(table, self._patterns[table], own)}
        results = self._results.items()
        self._results = {key: each for key, each in results if tags.isdisjoint(each[1])}
        return True


def play_seed(database, seed, totals):
    random = Random(seed)
    queries = [Generator(random, database.kind).draw_query() for _ in range(QUERIES)]
    with closing(database.connect()) as connection:
        cache = BareCache(connection, database.kind)
        writes = []
        for _ in range(WRITES):
            for query in queries if cache.commit(writes) else ():
                if not cache.check(query, totals):
                    totals["wrong hits"] += 1
                    print(f"seed {seed}: {query}\n    after {writes}", flush=True)
                    return
            writes = Generator(random, database.kind).draw_writes()

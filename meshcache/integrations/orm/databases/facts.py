"""Builds a `Catalog` from the rows that the queries in `dialects` return.

Each row is one fact. It has a kind, which names a method here, and three texts.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from itertools import takewhile
from typing import final

from meshcache.integrations.orm.databases.catalog import Catalog, name_trigger
from meshcache.integrations.orm.sql.events import (
    ALL_ACTIONS,
    UPDATES,
    Action,
    fold_digits,
    name_call,
    name_event,
)
from meshcache.integrations.orm.sql.keywords import is_built_in
from meshcache.integrations.orm.sql.reads import find_calls, find_reads
from meshcache.integrations.orm.sql.tokens import normalize_table, split_statements
from meshcache.integrations.orm.sql.writes import Writes, add_code, runs_text


@lru_cache(maxsize=16)
def build_catalog(facts: frozenset[tuple[str, ...]], dialect: str) -> Catalog:
    """Return the catalog with these facts. The databases of tenants can share one."""
    builder = _Builder(dialect)
    for kind, name, target, detail in facts:
        getattr(builder, f"add_{kind}")(normalize_table(name), target, detail)
    return builder.catalog


def _parse_actions(text: str) -> frozenset[Action]:
    """Return the actions among some words."""
    words = text.lower().split()
    return frozenset(action for action in Action if action in words)


@final
class _Builder:
    def __init__(self, dialect: str) -> None:
        self._dialect = dialect
        self.catalog = Catalog()

    def add_replica(self, *_: str) -> None:
        """Note that the server is a replica."""
        self.catalog.is_replica = True

    # --- other names for the same rows -------------------------------------------

    def add_view_table(self, view: str, table: str, _: str) -> None:
        """Note a table that a view reads, and that a write to the view may change."""
        table = normalize_table(table)
        self.catalog.reads[view].add(table)
        for action in ALL_ACTIONS:
            self.catalog.aliases[name_event(table, action)].add(
                name_event(view, action)
            )

    def add_view(self, view: str, is_updatable: str, query: str) -> None:
        """Note a view by its *query*, which is empty if the role may not see it."""
        reads = find_reads(split_statements(query, self._dialect), self._dialect)
        self.catalog.reads[view] |= {*reads.tables, *map(name_call, reads.calls)}
        if not query or not reads.is_complete:
            self.catalog.unclear_reads.add(view)
        if is_updatable == "YES":
            for table in reads.tables:
                self.add_view_table(view, table, "")
            if not query:
                self.catalog.unclear_writes |= {
                    name_event(view, a) for a in ALL_ACTIONS
                }

    def add_part(self, parent: str, part: str, _: str) -> None:
        """Note a partition, or a table that inherits."""
        part = normalize_table(part)
        self.catalog.parts[fold_digits(parent)].add(fold_digits(part))
        for action in ALL_ACTIONS:
            # An update can move a row to another partition.
            actions = {name_event(parent, action), name_event(parent, Action.UPDATE)}
            self.catalog.aliases[name_event(part, action)] |= actions

    def add_read(self, name: str, other: str, _: str) -> None:
        """Note a table or a function that a policy, a view or a function reads."""
        self.catalog.reads[name].add(normalize_table(other))

    # --- writes that lead to others ----------------------------------------------

    def _add_write(self, cause: str, table: str, actions: Iterable[Action]) -> None:
        for action in actions:
            self.catalog.causes[name_event(table, action)].add(cause)

    def add_on_delete(self, parent: str, child: str, rule: str) -> None:
        """Note a foreign key with this *rule* for deletes."""
        actions = [Action.DELETE] if rule == "CASCADE" else UPDATES
        self._add_write(
            name_event(parent, Action.DELETE), normalize_table(child), actions
        )

    def add_on_update(self, parent: str, child: str, column: str) -> None:
        """Note a foreign key that follows the updates of a *column*."""
        action = Action.UPDATE_ID if column.lower() == "id" else Action.UPDATE
        self._add_write(name_event(parent, action), normalize_table(child), UPDATES)

    def add_replacing(self, table: str, *_: str) -> None:
        """Note a table of SQLite whose constraints may delete a conflicting row."""
        for action in (Action.INSERT, Action.UPDATE):
            deletes = self.catalog.aliases[name_event(table, Action.DELETE)]
            deletes.add(name_event(table, action))

    def add_rule(self, table: str, other: str, actions: str) -> None:
        """Note a table or a function that a rule or a column's default names."""
        other = normalize_table(other)
        for action in _parse_actions(actions):
            self._add_effect(name_event(table, action), other)

    def add_write(self, routine: str, other: str, _: str) -> None:
        """Note a table or a function that a function which writes has named."""
        self._add_effect(routine, normalize_table(other))

    def _add_effect(self, cause: str, name: str) -> None:
        if name.endswith("()"):
            self.catalog.causes[name].add(cause)
        else:
            self._add_write(cause, name, ALL_ACTIONS)

    def add_trigger(self, table: str, code: str, actions: str) -> None:
        """Note that some *actions* on a table run the *code* with this name."""
        causes = self.catalog.causes[name_trigger(normalize_table(code))]
        causes.update(name_event(table, action) for action in _parse_actions(actions))

    def add_sqlite_trigger(self, table: str, name: str, text: str) -> None:
        """Note a trigger by the statement that has created it."""
        head = takewhile(
            lambda token: token.key != "on", split_statements(text, self._dialect)[0]
        )
        self.add_trigger(table, name, " ".join(token.key for token in head))
        self.add_trigger_code(normalize_table(name), "", text)

    # --- code --------------------------------------------------------------------

    def add_trigger_code(self, name: str, _: str, body: str) -> None:
        """Note what a trigger runs. The *body* is empty if it cannot be read."""
        self._add_code(name_trigger(name), body, may_write=True)

    def add_routine(self, name: str, access: str, body: str) -> None:
        """Note a function or a procedure, with the *access* none, read or write."""
        call = name_call(name)
        self._add_code(call, body, may_write=access == "write")
        statements = split_statements(body, self._dialect)
        reads = find_reads(statements, self._dialect)
        self.catalog.reads[call] |= {*reads.tables, *map(name_call, reads.calls)}
        is_clear = body and reads.is_complete and not any(map(runs_text, statements))
        if not is_clear and access != "none":
            self.catalog.unclear_reads.add(call)

    def _add_code(self, event: str, body: str, *, may_write: bool) -> None:
        statements = split_statements(body, self._dialect)
        if event.endswith(name_trigger("")) and self._dialect == "sqlite":
            keys = [token.key for token in statements[0]]
            statements[0] = statements[0][keys.index("on") :]
        writes = Writes()
        add_code(writes, statements, self._dialect)
        for table, actions in writes.actions.items():
            self._add_write(event, table, actions)
        for name in set().union(*map(find_calls, statements)):
            if not is_built_in(name):
                self.catalog.causes[name_call(name)].add(event)
        if may_write and (not body or not writes.is_complete or writes.changes_catalog):
            self.catalog.unclear_writes.add(event)

"""The results that a cache owes its callers, by the manual alone.

A load is needless if the ledger has its result. `Excuse` has each rule by which the
ledger forgets a result, or does not enter it. Nothing expires or is evicted in a run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from enum import Enum
from functools import cache
from typing import NamedTuple

from .plans import Caller, Function

MAX_HELD = 256


class Excuse(Enum):
    """Why a result may be loaded again: a page of the manual, and its rule."""

    INVALIDATED = (
        "guides/invalidation.md",
        "An invalidation reaches all scopes, and all that was built from the result.",
    )
    REPLACED = (
        "reference/api/functions.md",
        "`set` and `refresh` remove all else that `invalidate` reaches.",
    )
    OTHER_SCOPE = (
        "guides/invalidation.md",
        "A result varies with the scopes that its function declares or has read.",
    )
    NEW_SCOPE = (
        "guides/invalidation.md",
        "The load that first reads a scope may be repeated, and values from `set` go.",
    )
    WRITTEN = (
        "guides/orm.md",
        "A result goes with a committed write to its tables, narrowed by `arguments`.",
    )
    NEW_RECORD = (
        "reference/api/orm.md",
        "The first write after a table's record is new or lost may invalidate it all.",
    )
    ROLLED_BACK = (
        "reference/api/orm.md",
        "In SQLAlchemy and in MySQL, a rollback invalidates its tables too.",
    )
    REPEATED = (
        "guides/invalidation.md",
        "An invalidation in a transaction is repeated when the transaction ends.",
    )
    OWN_CHANGES = (
        "guides/invalidation.md",
        "A transaction runs the functions that it has invalidated without the cache.",
    )
    UNCOMMITTED = (
        "guides/invalidation.md",
        "A writer's load is stored at its commit, if no write or rollback follows.",
    )
    OLD_ROWS = (
        "reference/api/orm.md",
        "A load is not stored if its snapshot or objects are older than its tables.",
    )
    FIRST_SNAPSHOT = (
        "reference/api/orm.md",
        "First loads from a snapshot may not be stored, unless they list their tables.",
    )
    LAGGING_REPLICA = (
        "reference/databases.md",
        "A load from a replica is stored only if that has had the last write.",
    )
    FULL_TRANSACTION = (
        "reference/api/orm.md",
        "A transaction holds at most 256 results until its commit.",
    )
    SAME_BATCH = (
        "reference/api/functions.md",
        "The keys of one load of a batch may share what that load has read.",
    )
    LOST_HOST = (
        "guarantees.md",
        "Results can be lost with a host.",
    )


class Call(NamedTuple):
    function: Function
    number: int | str
    sheet: int


class Result(NamedTuple):
    call: Call
    caller: Caller
    step: int


@dataclass
class Transaction:
    has_written: bool = False
    # What it has invalidated by hand, and what its commit invalidates.
    invalidated: set = field(default_factory=set)
    writes: list = field(default_factory=list)
    bypassed: set = field(default_factory=set)
    results: list = field(default_factory=list)
    # The tables that others have changed since it began.
    outdated: set = field(default_factory=set)
    # The table and the number of each row whose object its session has kept.
    kept: set = field(default_factory=set)
    # The functions that it has loaded from its snapshot, and the number of its loads.
    readers: set = field(default_factory=set)
    loads: int = 0


@cache
def find_inputs(function, number):
    """Return all that ends the result of this call."""
    inputs = {("function", function), ("call", function, number)}
    if function.has_depends_on:
        for table in find_tables(function):
            if function.way == "rows" and table == "item":
                inputs |= {("rows", table), ("row", table, number)}
            else:
                inputs.add(("table", table))
    for key in function.list_keys(number):  # Excuse.SAME_BATCH
        if function.way == "tag":
            inputs.add(("call", function, key))
        for source, argument in function.list_calls(key):
            for each in source.list_keys(argument):
                inputs |= find_inputs(source, each)
    return inputs


def find_tables(function):
    return {table for each in function.list_functions() for table in each.tables}


class Ledger:
    """Follows the steps of a history. Its public methods are their actions."""

    def __init__(self, plan, orm, database, *, has_replica):
        self._orm = orm
        self._has_snapshots = bool(plan.parts & {"snapshots", "held", "loops"}) or (
            (orm, database) == ("sqlalchemy", "mariadb")
        )
        self._has_replica = has_replica
        # Only a load learns from the catalog that a procedure writes the items.
        self._has_procedure = database != "sqlite"
        self._ignores_rollbacks = orm == "django" and database != "mariadb"
        self._snapshot_readers = set()
        self._functions = plan.functions
        self._results = defaultdict(list)
        self._transactions = {}
        # A load that does not use the cache may or may not teach it a scope.
        self._possible_scopes = {
            each: {*each.declared, *each.noted} for each in plan.list_all()
        }
        self._known_scopes = {
            each: self._list_first_scopes(each) for each in plan.list_all()
        }
        self._readable_scopes = {
            each: self._list_first_scopes(each) for each in plan.list_all()
        }
        self._page_scopes = defaultdict(set)  # Each process learns those itself.
        self._read_tables, self._recorded_tables = set(), set()
        self._has_lost_host = False
        self._last_excuses = {}
        self._step = 0
        self.excuses = Counter()

    def _list_first_scopes(self, function):
        # What a page has in its URL keeps callers apart, but is no scope of that page.
        if function.is_page or function.option == "shared":
            return set()
        # The tenant of KEY_FUNCTION is not the same scope as the variable.
        given = () if self._orm == "django" else function.given
        return {*given, function.option} - {None}

    def follow(self, index, step, events, host):
        """Return the results that this step has loaded although they were owed."""
        self._step = index
        caller = next((x for x in step.arguments if isinstance(x, Caller)), None)
        if step.action not in {"read", "read_rows", "read_beside_visitor", "fetch"}:
            getattr(self, step.action)(step.actor, *step.arguments)
        events = [
            (kind, Call(self._functions[name], number, sheet))
            for kind, name, number, sheet in events
        ]
        loads = [call for kind, call in events if kind == "load"]
        for call in (call for kind, call in events if kind == "set"):
            self._learn_scopes_of_set(call.function, caller)
        learners = self._learn_scopes(step.actor, loads, host)
        unstored = dict.fromkeys(
            self._list_first_readers(step.actor, loads, host), Excuse.FIRST_SNAPSHOT
        )
        unstored |= dict.fromkeys(learners, Excuse.NEW_SCOPE)
        needless = []
        if step.action == "read_beside_visitor":
            needless += (Result(call, caller, index) for call in loads[1:])
        for kind, call in events:
            if kind == "set":
                name, number = call.function.name, call.number
                self.invalidate(step.actor, name, "set", caller, number)
                self._enter(step.actor, call, caller, unstored)
            elif kind == "loaded":
                self._enter(step.actor, call, caller, unstored)
            elif result := self._find_owed(step.actor, call, caller):
                needless.append(result)
        return needless

    def lose_host(self):
        self._has_lost_host = True

    def begin(self, actor):
        self._transactions[actor] = Transaction()

    def write(self, actor, method, table, row, value):
        transaction = self._transactions.get(actor)
        if transaction is None:
            self._commit_write(method, table, row)
            return
        transaction.has_written = True
        transaction.writes.append((method, table, row))
        transaction.results.clear()  # Excuse.UNCOMMITTED
        transaction.bypassed |= {
            function
            for function in self._functions.values()
            if function.has_depends_on and table in find_tables(function)
        }

    def invalidate(self, actor, name, way, caller, number):
        function = self._functions[name]
        changed = {("call", function, int(number))}
        if way == "invalidate_all":
            changed = {("function", function)}
        is_replaced = way in {"set", "refresh"}
        self._forget(changed, Excuse.REPLACED if is_replaced else Excuse.INVALIDATED)
        if transaction := self._transactions.get(actor):
            transaction.invalidated |= changed
            transaction.bypassed.add(function)

    def commit(self, actor):
        transaction = self._transactions.pop(actor)
        self._snapshot_readers |= transaction.readers
        for result in transaction.results:
            self._results[result.call].append(result)
        self._forget(transaction.invalidated, Excuse.REPEATED)
        for write in transaction.writes:
            self._commit_write(*write)

    def commit_and_go_on(self, actor):
        kept = {(table, row[1]) for _, table, row in self._transactions[actor].writes}
        self.commit(actor)
        self._transactions[actor] = Transaction(kept=kept)

    def roll_back(self, actor):
        transaction = self._transactions.pop(actor)
        self._snapshot_readers |= transaction.readers
        self._forget(transaction.invalidated, Excuse.REPEATED)
        if not self._ignores_rollbacks:
            for write in transaction.writes:
                self._forget_written(*write, Excuse.ROLLED_BACK)

    def _commit_write(self, method, table, row):
        self._forget_written(method, table, row, Excuse.WRITTEN)
        if method != "procedure":
            self._recorded_tables |= {table} & self._read_tables
        for transaction in self._transactions.values():
            transaction.outdated.add(table)

    def _forget_written(self, method, table, row, excuse):
        if method == "procedure" and not self._has_procedure:
            return
        everything = {("table", table), ("rows", table)}
        narrow = {("table", table), ("row", table, row[1])}
        self._forget(
            everything if method in {"update", "returning", "procedure"} else narrow,
            excuse,
        )
        if table not in self._recorded_tables:
            self._forget(everything, Excuse.NEW_RECORD)

    def _forget(self, changed, excuse):
        def stays(call):
            return changed.isdisjoint(find_inputs(call.function, int(call.number)))

        for call in [call for call in self._results if not stays(call)]:
            del self._results[call]
            self._last_excuses[call] = excuse
        for transaction in self._transactions.values():
            transaction.results = [x for x in transaction.results if stays(x.call)]

    def _learn_scopes_of_set(self, function, caller):
        """A value from `set` counts as having read what its caller has activated."""
        scopes = ("language", "zone") if function.option != "shared" else ()
        chosen = {x for x in scopes if getattr(caller, x) != getattr(Caller(), x)}
        if not chosen <= self._known_scopes[function]:
            self._forget({("function", function)}, Excuse.NEW_SCOPE)
        for known in self._known_scopes, self._possible_scopes, self._readable_scopes:
            known[function] |= chosen

    def _learn_scopes(self, actor, loads, host):
        """Return the functions that may have been seen to read a further scope."""
        learners = set()
        order = list(self._functions.values())
        for function, number, _ in sorted(loads, key=lambda x: order.index(x.function)):
            if function.option == "shared":
                continue
            known = set(function.list_observed(int(number)))
            possible, readable = set(known), set(known)
            for source, _ in function.sources:
                known |= self._known_scopes[source]
                possible |= self._possible_scopes[source]
                readable |= self._readable_scopes[source]
            learnt = self._known_scopes[function]
            if function.is_page:
                learnt = self._page_scopes[function, host]
            if not readable <= learnt:
                learners.add(function)
            self._possible_scopes[function] |= possible
            self._readable_scopes[function] |= readable
            if actor not in self._transactions:
                learnt |= known
        losers = [each for each in learners if each.is_page or each.way == "set"]
        self._forget({("function", each) for each in losers}, Excuse.NEW_SCOPE)
        return learners

    def _list_first_readers(self, actor, loads, host):
        """Return the functions that no earlier snapshot on this host has served."""
        transaction = self._transactions.get(actor)
        if transaction is None or not self._has_snapshots:
            return set()
        readers = {
            (function, host, transaction.has_written)
            for function, _, _ in loads
            if function.tables and not self._is_bypassed(actor, function)
        }
        transaction.readers |= readers
        return {
            function
            for function, *_ in readers - self._snapshot_readers
            if self._has_procedure
            or (function.way, function.tables) != ("table", ("item",))
        }

    def _reads_replica(self, actor, function):
        is_followed = any(each.has_depends_on for each in function.list_functions())
        return self._has_replica and actor == "visitor" and is_followed

    def _is_bypassed(self, actor, function):
        transaction = self._transactions.get(actor, Transaction())
        return not transaction.bypassed.isdisjoint(function.list_functions())

    def _enter(self, actor, call, caller, unstored):
        function, result = call.function, Result(call, caller, self._step)
        transaction = self._transactions.get(actor, Transaction())
        if self._is_bypassed(actor, function):
            self._last_excuses[call] = Excuse.OWN_CHANGES
            return
        if function.has_depends_on:
            self._read_tables |= find_tables(function)
        transaction.loads += transaction.has_written
        if excuses := [unstored[x] for x in function.list_functions() if x in unstored]:
            self._last_excuses[call] = excuses[0]
        elif self._reads_replica(actor, function):
            self._last_excuses[call] = Excuse.LAGGING_REPLICA
        elif transaction.loads > MAX_HELD:
            self._last_excuses[call] = Excuse.FULL_TRANSACTION
        elif transaction.outdated & find_tables(function) or (
            transaction.kept and transaction.kept & function.list_rows(int(call.number))
        ):
            self._last_excuses[call] = Excuse.OLD_ROWS
        elif transaction.has_written:
            self._last_excuses[call] = Excuse.UNCOMMITTED
            transaction.results.append(result)
        else:
            self._last_excuses[call] = Excuse.OTHER_SCOPE
            self._results[call].append(result)

    def _find_owed(self, actor, call, caller):
        """Return the result that this load repeats, or else count its excuse."""
        scopes = self._possible_scopes[call.function]
        excuse = self._last_excuses.get(call)
        if self._has_lost_host:
            excuse = Excuse.LOST_HOST
        elif self._is_bypassed(actor, call.function):
            excuse = Excuse.OWN_CHANGES
        else:
            for result in reversed(self._results.get(call, ())):
                if all(getattr(result.caller, x) == getattr(caller, x) for x in scopes):
                    return result
        self.excuses[excuse.name.lower() if excuse else "first"] += 1
        return None

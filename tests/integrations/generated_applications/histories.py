"""The steps that the users of a generated application take.

They follow the guides: a writer invalidates what has no `depends_on` within its
transaction, and flushes its session before it reads.
"""

from __future__ import annotations

from itertools import cycle, islice
from random import Random
from typing import NamedTuple

from .plans import BY_HAND, FILLERS, NUMBERS, SHEETS, Caller


class Step(NamedTuple):
    # "writer", "visitor", or "laggard", who reads while a writer commits.
    actor: str
    action: str
    arguments: tuple = ()

    def describe(self):
        shown = [
            "/".join(map(str, each)) if isinstance(each, Caller) else repr(each)
            for each in self.arguments
        ]
        return f"{self.actor}: {self.action} {' '.join(shown)}".rstrip()


class History:
    def __init__(self, plan):
        self._plan, self._parts = plan, plan.parts
        self._random = Random(f"history {plan.seed}")
        self._value = 0
        self._number = 0

    def generate(self, length):
        """Yield lists of steps, each of which leaves no transaction open."""
        functions = self._plan.list_all()
        yield [
            Step("visitor", "read", (each.name, Caller(), 0))
            for each in functions
            if each.way == "set"
        ]
        if "loops" in self._parts:
            yield [*self._loop()]
        if "slow" in self._parts:
            yield [*self._crowd()]
        episodes = [self._write_at_once, self._write_in_transaction]
        episodes += [self._write_in_transaction]
        episodes += [self._visit] * 2 * ("visits" in self._parts)
        episodes += [self._lag] * 2 * bool(self._parts & {"snapshots", "held"})
        episodes += [self._write_returning] * 2 * ("returning" in self._parts)
        episodes += [self._keep] * 2 * ("kept" in self._parts)
        self._random.shuffle(episodes)
        for episode in islice(cycle(episodes), length):
            self._number = self._random.choice(NUMBERS)
            before = [*self._read("writer", "visitor"), *self._read("visitor")]
            steps = [*episode()]
            # Calls that were made before show old values and lost results best.
            reads = [step for step in before + steps if step.action == "read"]
            again = self._random.sample(reads, min(len(reads), 14))
            yield before + steps + [step._replace(actor="visitor") for step in again]

    def _spell(self, number):
        return self._random.choice([number, number, number, str(number)])

    def _read(self, *actors, among=None):
        for _ in range(self._random.randint(2, 8)):
            function = self._random.choice(among or self._plan.list_all())
            number = self._random.choice([self._number, self._random.choice(NUMBERS)])
            caller = self._random.choice(self._plan.callers)
            if function.is_page:
                yield Step("visitor", "read", (function.name, caller, number))
            else:
                arguments = function.name, caller, self._spell(number)
                yield Step(self._random.choice(actors), "read", arguments)

    def _draw_change(self, method=None, *, may_be_unparsed=True):
        """Return a write, and the steps that invalidate it by hand."""
        methods = ["save"]
        methods += ["update_by_key", "update_by_key", "update"] * (
            "updates" in self._parts
        )
        methods += ["save_muted"] * 2 * ("muted" in self._parts)
        methods += ["procedure"] * 4 * ("unparsed" in self._parts and may_be_unparsed)
        method = method or self._random.choice(methods)
        reads_kinds = self._parts & {"unlisted", "undeclared", "triggers"}
        has_kinds = reads_kinds and method != "procedure"
        table = self._random.choice(["item", "kind"]) if has_kinds else "item"
        tenant = self._random.choice(self._plan.callers).tenant
        self._value += 1
        row = tenant, self._number, self._random.choice([1, *SHEETS])
        write = Step("writer", "write", (method, table, row, self._value))
        return [write], [*self._invalidate(method, table, Caller(tenant))]

    def _invalidate(self, method, table, caller):
        number = self._spell(self._number)
        for function in self._plan.list_all():
            if table not in function.tables:
                continue
            if function.way in BY_HAND:
                way = function.way
            elif method == "procedure":
                way = "invalidate_all"
            else:
                continue
            yield Step("writer", "invalidate", (function.name, way, caller, number))

    def _end(self):
        action = self._random.choice(["commit", "commit", "commit", "roll_back"])
        return Step("writer", action)

    def _note_visit(self):
        self._value += 1
        return Step("writer", "write", ("save", "visit", (1, 0, 1), self._value))

    def _write_at_once(self):
        write, invalidations = self._draw_change()
        return write + invalidations

    def _write_in_transaction(self):
        first, second = self._random.sample(self._draw_change(), 2)
        yield Step("writer", "begin")
        yield from first
        yield from self._read("visitor")
        yield from second
        yield from self._read("writer", "writer", "visitor")
        if "visits" not in self._parts:
            # Only that part asks for results to be stored at a commit.
            yield self._note_visit()
        yield self._end()

    def _visit(self):
        yield from self._write_at_once()  # Now the request has something to load.
        yield Step("writer", "begin")
        yield self._note_visit()
        yield from self._read("writer")
        yield from self._read("writer", "writer", "visitor")
        if self._random.random() < 0.3:
            write, invalidations = self._draw_change()
            yield from write + invalidations
        yield self._end()

    def _list_followed(self):
        """Return the functions that need no invalidation by hand."""
        return [
            function
            for function in self._plan.list_all()
            if not function.is_page
            and not any(each.way in BY_HAND for each in function.list_functions())
        ]

    def _write_returning(self):
        write, invalidations = self._draw_change("returning")
        yield from write
        yield from self._read("visitor", among=self._list_followed())
        yield Step("writer", "fetch")
        yield from invalidations

    def _keep(self):
        write, invalidations = self._draw_change("save")
        yield Step("writer", "begin")
        yield from write + invalidations
        yield Step("writer", "commit_and_go_on")
        for _ in range(2):
            yield from self._read("writer", among=self._list_followed())
        yield Step("writer", "commit")

    def _loop(self):
        yield Step("writer", "begin")
        yield Step("writer", "read_rows")
        for function in self._list_followed():
            for number in (0, 1, 0):
                yield Step("writer", "read", (function.name, Caller(), number))
        yield Step("writer", "commit")

    def _crowd(self):
        yield Step("writer", "begin")
        yield self._note_visit()
        yield Step("writer", "read_beside_visitor", ("slow", Caller(), FILLERS[0]))
        yield Step("writer", "commit")

    def _lag(self):
        # Only `depends_on` knows which tables have changed since a snapshot.
        followed = self._list_followed()
        write, invalidations = self._draw_change(may_be_unparsed=False)
        yield Step("laggard", "begin")
        yield Step("laggard", "read_rows")
        yield from write + invalidations
        yield from self._read("laggard", among=followed)
        yield Step("laggard", "commit")

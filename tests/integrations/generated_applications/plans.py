"""The parts of the oracle, and the functions of a generated application as data."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

PARTS = {
    "basic": "nested functions, each way to invalidate, commits and rollbacks",
    "batches": "functions of `memoize_many`",
    "pages": "a cached page for each function",
    "tenants": "a tenant in all functions; Django's KEY_FUNCTION reads a thread-local",
    "scopes": "a scope on only some functions, a scoped cache, and `scope=None`",
    "languages": "some functions translate, with or without LocaleMiddleware",
    "zones": "some functions read the time zone",
    "async": "async views and functions",
    "visits": "a request first writes to another table",
    "priming": "a load sets the result that it then reads",
    "hundreds": "a function makes hundreds of inner calls",
    "unparsed": "writes by a procedure, which the writer invalidates by hand",
    "unlisted": "functions read a table that their `depends_on` does not list",
    "undeclared": "`@depends_on()` without models",
    "triggers": "functions read a view of the copy that a trigger keeps of a table",
    "snapshots": "a request reads from a snapshot that is older than a commit",
    "held": "a session holds objects that are older than a commit",
    "updates": "updates by primary key, and by other columns",
    "returning": "a write in autocommit returns rows, and others read before the fetch",
    "arguments": "an ignored argument has read the language and the zone",
    "kept": "a session keeps the object that it has saved, and goes on reading",
    "loops": "a job fetches all rows, and then calls functions in the same transaction",
    "slow": "a request that has written calls a slow function beside another caller",
    "muted": "saves while the signals are muted",
}
ONLY_FOR = {
    "languages": "django",
    "zones": "django",
    "muted": "django",
    "arguments": "django",
    "held": "sqlalchemy",
    "kept": "sqlalchemy",
}

NUMBERS, SHEETS, TENANTS = range(4), (1, 2), (1, 2)
# A report reads these beside its own number. They have no rows.
FILLERS = range(100, 400)
BY_HAND = "invalidate", "invalidate_all", "set", "refresh", "tags", "tag"


def list_parts(orm):
    return [part for part in PARTS if ONLY_FOR.get(part, orm) == orm]


class Caller(NamedTuple):
    """The value of each scope. The defaults are those of a job."""

    tenant: int = 1
    role: str = "guest"
    language: str = "en"
    zone: str = "UTC"


@dataclass(eq=False)
class Function:
    """Maps a number to what it reads from its tables, sources and scopes."""

    name: str
    # One of BY_HAND; or `depends_on` with `arguments` ("rows"), with a model alone
    # ("table") or without a model ("undeclared").
    way: str | None = None
    tables: tuple[str, ...] = ()
    # Each is a function, and what is added to the number in its call.
    sources: list[tuple[Function, int]] = field(default_factory=list)
    cache: str = "memoize"
    # The scopes that it has by its cache, by KEY_FUNCTION or, for a page, in its URL.
    given: tuple[str, ...] = ()
    # Its option `scope`: the name of one, or "shared" for None.
    option: str | None = None
    # The scopes that its body reads, each with the numbers for which it does.
    observed: dict[str, tuple[int, ...]] = field(default_factory=dict)
    # The scopes that its caller reads into an ignored argument.
    noted: tuple[str, ...] = ()
    is_slow: bool = False
    is_batch: bool = False
    is_async: bool = False
    is_page: bool = False
    primes: bool = False
    is_report: bool = False

    @property
    def has_depends_on(self):
        return self.way in {"rows", "table", "undeclared"}

    @property
    def declared(self):
        if self.option == "shared":
            return set()
        return {*self.given, self.option} - {None}

    @property
    def sheets(self):
        """The values of the optional second argument with which it is called."""
        has_two = self.way in {"rows", "table", "tag"} and not self.is_batch
        return SHEETS if has_two else SHEETS[:1]

    def list_keys(self, number):
        """Return the numbers that a caller asks for, to get this one."""
        return [number, int(number) ^ 1] if self.is_batch else [number]

    def list_calls(self, number):
        calls = [(source, (number + by) % len(NUMBERS)) for source, by in self.sources]
        if self.is_report:
            calls += [(self.sources[0][0], filler) for filler in FILLERS]
        return calls

    def list_observed(self, number):
        return [scope for scope, numbers in self.observed.items() if number in numbers]

    def list_rows(self, number):
        """Return the table and the number of each row that this call may query."""
        rows = set()
        for key in self.list_keys(number):
            rows |= {(table, key) for table in self.tables}
            for source, argument in self.list_calls(key):
                rows |= source.list_rows(argument)
        return rows

    def list_functions(self):
        """Return this function, and all that it is built from."""
        inner = [each for source, _ in self.sources for each in source.list_functions()]
        return list(dict.fromkeys([self, *inner]))

    def describe(self):
        flags = "is_batch", "is_async", "is_page", "primes", "is_report", "is_slow"
        facts = [flag.removeprefix("is_") for flag in flags if getattr(self, flag)]
        facts += [f"invalidated by {self.way}"] if self.way else []
        facts += [f"scope={self.option}"] if self.option else []
        facts += [f"has the {scope}" for scope in self.given]
        facts += [f"is given the {scope}" for scope in self.noted]
        facts += [f"queries {table}" for table in self.tables]
        facts += [f"calls {source.name}(n+{by})" for source, by in self.sources]
        for scope, numbers in self.observed.items():
            condition = "" if numbers == tuple(NUMBERS) else f" for n in {numbers}"
            facts.append(f"reads the {scope}{condition}")
        return f"{self.name}(n): {', '.join(facts)}"


class Plan:
    """The functions and the callers of one seed. Sources come before their readers."""

    def __init__(self, parts, seed):
        self.parts, self.seed = parts, seed
        self._random = Random(seed)
        self.functions = {}
        ways = [self._random.choice(["rows", "table"])]
        ways += self._random.sample([*BY_HAND, "rows", "table"], 3)
        for way in ways:
            self._add_query(way)
        self._add_queries_of_parts()
        self._add_reader([(self.functions["f0"], 0)])
        for _ in range(4):
            chosen = self._random.sample(self.list_all(), self._random.randint(1, 2))
            self._add_reader(
                [(each, self._random.choice([0, 0, 1])) for each in chosen]
            )
        self._add_readers_of_parts()
        if "pages" in parts:
            self._add_pages()
        self.callers = self._draw_callers()

    def list_all(self):
        return list(self.functions.values())

    def _draws(self, part, chance):
        return part in self.parts and self._random.random() < chance

    def _add(self, **fields):
        function = Function(f"f{len(self.functions)}", **fields)
        function.cache = self._random.choice(["memoize", "reports"])
        function.given = ("tenant",) if "tenants" in self.parts else ()
        has_async_source = any(source.is_async for source, _ in function.sources)
        function.is_async = has_async_source or self._draws("async", 0.6)
        self._draw_scopes(function)
        self.functions[function.name] = function
        return function

    def _draw_scopes(self, function):
        # `set` cannot see what its value was made from, so one load must show it all.
        choices = [tuple(NUMBERS)] + [(1, 2)] * (function.way != "set")
        for part, scope in ("languages", "language"), ("zones", "zone"):
            if self._draws(part, 0.3):
                function.observed[scope] = self._random.choice(choices)
        if not self._draws("scopes", 0.7 if function.tables else 0.2):
            return
        options = ["tenant", "tenant", "role", "cache"]
        option = self._random.choice(options + ["shared"] * bool(function.tables))
        if option == "cache":
            function.observed["tenant"] = self._random.choice(choices)
        else:
            function.option = option

    def _add_query(self, way, tables=("item",)):
        is_batch = way not in {"set", "refresh"} and self._draws("batches", 0.4)
        return self._add(way=way, tables=tables, is_batch=is_batch)

    def _add_reader(self, sources):
        way = "undeclared" if self._draws("undeclared", 0.2) else None
        self._add(way=way, sources=sources, is_batch=self._draws("batches", 0.4))

    def _add_queries_of_parts(self):
        if "unlisted" in self.parts:
            self._add_query("rows", ("item", "kind"))
            self._add_query("table", ("item", "kind"))
        if self.parts & {"undeclared", "triggers"}:
            for tables in ("item",), ("kind",), ("item", "kind"):
                self._add_query("undeclared", tables)
        if self.parts & {"updates", "muted", "kept"}:
            self._add_query("rows")
        if "loops" in self.parts:
            self._add_query("table")

    def _add_readers_of_parts(self):
        if "priming" in self.parts:
            member = self._add(way="set", tables=("item",))
            team = self._add(sources=[(member, 0)], primes=True)
            self._add_reader([(team, 0)])
        if "hundreds" in self.parts:
            for way in "invalidate", "tags":
                price = self._add_query(way)
                report = self._add(sources=[(price, 0)], is_report=True)
                self._add_reader([(report, 0)])
        if "slow" in self.parts:
            self.functions["slow"] = Function("slow", option="shared", is_slow=True)
        if "arguments" in self.parts:  # Last, as their callers would read both scopes.
            for source in self._random.sample(self.list_all(), 2):
                self._add(sources=[(source, 0)], noted=("language", "zone"))

    def _add_pages(self):
        in_url = Caller._fields
        if "scopes" in self.parts and "tenants" not in self.parts:
            in_url = "language", "zone"  # A middleware finds the others.
        for source in self.list_all():
            name = f"page_{source.name}"
            page = Function(name, sources=[(source, 0)], given=in_url, is_page=True)
            # Django's `override` reads the language and the zone that it replaces.
            page.observed = dict.fromkeys(["language", "zone"], tuple(NUMBERS))
            self.functions[name] = page

    def _draw_callers(self):
        """Return a caller, and for each scope another who differs only in that."""
        others = {
            "tenants": {"tenant": 2},
            "scopes": {"tenant": 2, "role": "staff"},
            "languages": {"language": "de"},
            "zones": {"zone": "Asia/Tokyo"},
            "arguments": {"language": "de", "zone": "Asia/Tokyo"},
        }
        changes = {}
        for part in sorted(self.parts & others.keys()):
            changes |= others[part]
        callers = [Caller(**{scope: value}) for scope, value in changes.items()]
        return list(dict.fromkeys([Caller(), *callers, Caller(**changes)]))

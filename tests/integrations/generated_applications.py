"""Generated applications, whose answers are compared with and without the cache.

    python -m tests.integrations.generated_applications django --tenants --seeds 100
    python -m tests.integrations.generated_applications sqlalchemy --hosts 3

A seed gives an application and a history. Its queries are invalidated by hand, by tags
or by `depends_on`. Functions, batches and pages are built on them, in two caches. The
history has reads, and transactions that commit or roll back. Each read also runs in the
same application without decorators, on the same connection. With several hosts, one of
them is killed half-way.

The only excuses are the guide's: a writer invalidates what has no `depends_on` within
its transaction, and flushes its session before it reads.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from contextvars import ContextVar
from copy import deepcopy
from random import Random
from sqlite3 import connect
from uuid import uuid4

from fastapi import FastAPI
from fastapi.testclient import TestClient

import meshcache
from meshcache.integrations.asgi import ResponseCache, cached

NUMBERS, PAGES, TENANTS, LANGUAGES = range(4), (1, 2), (1, 2), ("de", "en")
WAYS = "invalidate", "invalidate_all", "set", "refresh", "tags", "tag", "rows", "table"

tenant: ContextVar[int] = ContextVar("tenant")


class Django:
    def __init__(self, path, has_tenants):
        import django
        from django.conf import settings

        backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
        scopes = {
            "CACHES": {"default": backend | {"KEY_FUNCTION": self.make_key}},
            "MIDDLEWARE": ["django.middleware.locale.LocaleMiddleware"],
        }
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
        settings.configure(
            DATABASES={"default": database},
            INSTALLED_APPS=["meshcache"],
            LANGUAGE_CODE="en",
            **(scopes if has_tenants else {}),
        )
        django.setup()
        from django.db import models, transaction
        from django.utils import translation

        from meshcache.integrations.django import depends_on

        class Item(models.Model):  # noqa: DJ008 - it is never displayed
            id = models.AutoField(primary_key=True)
            tenant, number, page, value = (models.IntegerField() for _ in range(4))

            class Meta:
                app_label, db_table = "shop", "item"

        self.model, self.depends_on, self.options = Item, depends_on, {}
        self.begin, self.speak = transaction.atomic, translation.override
        self.get_language = translation.get_language

    @staticmethod
    def make_key(key, *_):
        return f"{tenant.get()}:{key}"

    def query(self, **where):
        return self.model.objects.get(**where).value

    def save(self, value, **where):
        row = self.model.objects.get(**where)
        row.value = value
        row.save()


class SqlAlchemy:
    def __init__(self, path, has_tenants):
        import sqlalchemy as sa
        from sqlalchemy import orm

        from meshcache.integrations.sqlalchemy import depends_on

        class Item(orm.declarative_base()):
            __tablename__ = "item"
            id = sa.Column(sa.Integer, primary_key=True)
            tenant, number, page, value = (sa.Column(sa.Integer) for _ in range(4))

        self.model, self.depends_on = Item, depends_on
        self.options = {"scope": tenant.get} if has_tenants else {}
        self.speak, self.get_language = nullcontext, str
        self._sessions = orm.sessionmaker(sa.create_engine(f"sqlite:///{path}"))
        self._open = ContextVar("session", default=None)

    @contextmanager
    def begin(self):
        with self._sessions.begin() as session, bind(self._open, session):
            yield session

    def _join(self):
        return nullcontext(self._open.get()) if self._open.get() else self.begin()

    def query(self, **where):
        with self._join() as session:
            return session.query(self.model).filter_by(**where).one().value

    def save(self, value, **where):
        with self._join() as session:
            session.query(self.model).filter_by(**where).one().value = value
            session.flush()


@contextmanager
def bind(variable, value):
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


class Application:
    """The functions of one seed. Each maps a number to a list."""

    def __init__(self, orm, seed, *, is_cached):
        self.orm, self.seed, self.is_cached = orm, seed, is_cached
        self.random, self.queries = Random(seed), 0
        self.functions, self.invalidators = [], []
        self.api = FastAPI()
        if is_cached:
            self.api.add_middleware(ResponseCache)
        for way in self.random.sample(WAYS, 4):
            self._add_query(way)
        for _ in range(5):
            self._add_reader()
        for index in range(len(self.functions)):
            self._add_page(index)

    def _memoize(self, function, *, is_batch, **options):
        name = self.random.choice(["memoize", "reports"])
        cache = meshcache.Cache(name, **self.orm.options)
        memoize = cache.memoize_many if is_batch else cache.memoize
        options |= {"name": f"f{self.seed}.{len(self.functions)}", "identity": "code"}
        return cache, memoize(function, **options) if self.is_cached else function

    def _add_query(self, way):  # noqa: C901 - a branch for each way
        orm, label = self.orm, f"{self.seed}.{len(self.functions)}:{{}}".format
        is_batch = way not in {"set", "refresh"} and self.random.random() < 0.3
        pages = PAGES if way in {"rows", "table", "tag"} and not is_batch else [1]

        def query(number, page=1):
            self.queries += 1
            if way == "tag":
                meshcache.tag(label(int(number)))
            value = orm.query(tenant=tenant.get(), number=int(number), page=page)
            return [value, orm.get_language()]

        def query_many(numbers):
            return {number: query(number) for number in numbers}

        options = {"tags": lambda n, *_: [label(int(n))]} if way == "tags" else {}
        cache, function = self._memoize(
            query_many if is_batch else query, is_batch=is_batch, **options
        )
        if self.is_cached and way in {"rows", "table"}:
            arguments = (lambda row: (row.number,)) if way == "rows" else None
            function = orm.depends_on(orm.model, arguments=arguments)(function)

        def invalidate(number, owner):
            if way == "invalidate":
                function.invalidate(number)
            elif way == "invalidate_all":
                function.invalidate_all()
            elif way in {"tags", "tag"}:
                source = cache if way == "tags" else meshcache
                source.invalidate_tags(label(int(number)))
            elif way in {"set", "refresh"}:
                with bind(tenant, owner):
                    if way == "set":
                        function.set(function.uncached(number), number)
                    else:
                        function.refresh(number)

        self.invalidators.append(invalidate)
        if is_batch:
            self.functions.append(lambda n: function([n, 0])[n])
        else:
            self.functions.append(lambda n: [function(n, page) for page in pages])

    def _add_reader(self):
        sources = [
            (source, self.random.choice([0, 0, 1]))
            for source in self.random.sample(self.functions, self.random.randint(1, 2))
        ]

        def build(number):
            return [read((int(number) + by) % len(NUMBERS)) for read, by in sources]

        def build_many(numbers):
            return {number: build(number) for number in numbers}

        is_batch = self.random.random() < 0.3
        _, function = self._memoize(
            build_many if is_batch else build, is_batch=is_batch
        )
        self.functions.append((lambda n: function([n, 1])[n]) if is_batch else function)

    def _add_page(self, index):
        def show(owner: int, language: str, number: int):
            return self.call(index, owner, language, number)

        path = f"/{self.seed}/{index}/{{owner}}/{{language}}/{{number}}"
        self.api.get(path)(cached(ttl=300)(show) if self.is_cached else show)

    def call(self, index, owner, language, number):
        with bind(tenant, owner), self.orm.speak(language):
            return self.functions[index](number)


class RollBack(Exception):
    pass


class Host:
    """Runs the steps of a history. `read_elsewhere` is another request's `read`."""

    def __init__(self, orm):
        self.orm, self.pool = orm, ThreadPoolExecutor(1)
        self.transaction, self.clients = ExitStack(), ExitStack()

    def deploy(self, seed):
        self.clients.close()
        self.cached = Application(self.orm, seed, is_cached=True)
        self.plain = Application(self.orm, seed, is_cached=False)
        self.client = self.clients.enter_context(TestClient(self.cached.api))

    def read(self, *call):
        found = self.cached.call(*call)
        answer = deepcopy(found)
        found.append("changed by a caller")
        return answer, self.plain.call(*call)

    def read_elsewhere(self, *call):
        return self.pool.submit(self.read, *call).result()

    def read_page(self, *call):
        path = "/".join(map(str, ("", self.cached.seed, *call)))
        expected = self.pool.submit(self.plain.call, *call).result()
        return self.pool.submit(self.client.get, path).result().json(), expected

    def begin(self):
        self.transaction.enter_context(self.orm.begin())

    def save(self, owner, number, page, value):
        self.orm.save(value, tenant=owner, number=number, page=page)

    def invalidate(self, number, owner):
        for invalidate in self.cached.invalidators:
            invalidate(number, owner)

    def commit(self):
        self.transaction.close()

    def roll_back(self):
        self.transaction.__exit__(RollBack, RollBack(), None)

    def count_queries(self):
        return {"with the cache": self.cached.queries, "without": self.plain.queries}

    def is_settled(self, hosts):
        node = meshcache.node()
        alive = sum(member.state.name == "ALIVE" for member in node.members())
        return alive == hosts and node.settled


def generate_history(seed, has_tenants, length):
    """Yield lists of steps. A step is whether the writer takes it, and a call."""
    random = Random(seed)
    tenants, languages = (TENANTS, LANGUAGES) if has_tenants else ([1], ["en"])

    def spell(number):
        return random.choice([number, number, str(number)])

    def read(number, *ways):
        for _ in range(random.randint(2, 12)):
            call = random.randrange(9), random.choice(tenants), random.choice(languages)
            way = random.choice([*ways, "read_elsewhere", "read_page"])
            chosen = random.choice([number, number, random.choice(NUMBERS)])
            yield way == "read", way, *call, spell(chosen)

    for value in range(1000 * seed, 1000 * seed + length):
        number, owner = random.choice(NUMBERS), random.choice(tenants)
        save = True, "save", owner, number, random.choice(PAGES), value
        invalidate = True, "invalidate", spell(number), owner
        steps = [*read(number, "read"), *read(number, "read")]
        if random.random() < 0.3:
            steps += save, invalidate
        else:
            first, second = random.sample([save, invalidate], 2)
            steps += (True, "begin"), first, *read(number), second
            steps += *read(number), *read(number, "read", "read")
            steps.append((True, random.choice(["commit", "commit", "roll_back"])))
        yield [*steps, *read(number, "read"), *read(number, "read")]


class Remote:
    """A `Host` in a process of its own."""

    def __init__(self, path):
        command = sys.executable, "-m", __spec__.name, *sys.argv[1:], "--serve", path
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __getattr__(self, name):
        def call(*args):
            print(json.dumps([name, *args]), file=self.process.stdin, flush=True)
            return json.loads(self.process.stdout.readline())

        return call

    def kill(self):
        self.process.kill()
        self.process.communicate()


def settle(hosts):
    end = time.monotonic() + 60
    while not all(host.is_settled(len(hosts)) for host in hosts):
        assert time.monotonic() < end, "the hosts have not found each other"
        time.sleep(0.1)


def compare(hosts, options):
    """Run the histories; print each seed's first wrong answer, and then the totals."""
    totals, random = Counter(wrong=0), Random(0)
    for seed in range(options.seeds):
        for host in hosts:
            host.deploy(seed)
        history, wrong = generate_history(seed, options.tenants, options.length), []
        for turn, steps in enumerate(history):
            is_half_way = (seed, turn) == (options.seeds // 2, options.length // 2)
            if is_half_way and len(hosts) > 1:
                hosts.pop().kill()
            writer = random.choice(hosts)
            for is_writers, name, *args in steps:
                host = writer if is_writers else random.choice(hosts)
                if answers := getattr(host, name)(*args):
                    totals["reads"] += 1
                    wrong += [(turn, name, args, *answers)] * (answers[0] != answers[1])
        for host in hosts:
            totals.update(host.count_queries())
        totals["wrong"] += len(wrong)
        if wrong:
            print(f"seed {seed}: {len(wrong)} wrong answers, first {wrong[0]}")
    print(json.dumps(totals))
    return totals["wrong"]


def create_database(path):
    rows = [(t, n, p) for t in TENANTS for n in NUMBERS for p in PAGES]
    with closing(connect(path)) as database, database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute(
            "CREATE TABLE item (id INTEGER PRIMARY KEY, tenant, number, page, value)"
        )
        database.executemany(
            "INSERT INTO item VALUES (NULL, ?, ?, ?, ?)",
            [(*row, -at) for at, row in enumerate(rows)],
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("orm", choices=["django", "sqlalchemy"])
    parser.add_argument("--tenants", action="store_true")
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--length", type=int, default=8, help="writes for each seed")
    parser.add_argument("--hosts", type=int, default=1)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    make_orm = Django if options.orm == "django" else SqlAlchemy
    if options.serve:
        host = Host(make_orm(options.serve, options.tenants))
        meshcache.start(host_lane=False)
        for name, *args in map(json.loads, sys.stdin):
            print(json.dumps(getattr(host, name)(*args)), flush=True)
        return 0
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ["MESHCACHE_CLUSTER"] = f"test-{uuid4().hex[:12]}"
        os.environ["MESHCACHE_RUNTIME_DIR"] = folder
        create_database(path := f"{folder}/db")
        if options.hosts == 1:
            hosts = [Host(make_orm(path, options.tenants))]
            stack.callback(meshcache.stop)
            stack.callback(hosts[0].clients.close)
        else:
            hosts = [Remote(path) for _ in range(options.hosts)]
            for host in hosts:
                stack.callback(host.kill)
            settle(hosts)
        return min(1, compare(hosts, options))


if __name__ == "__main__":
    sys.exit(main())

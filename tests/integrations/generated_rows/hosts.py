"""The processes that read and write. A number stands for each query and each write."""

from __future__ import annotations

import multiprocessing
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

from .orms import ORMS
from .statements import Generator

SHARE_OF_MODELS = 0.2


class Host:
    def __init__(self, orm, database, *, is_alone):
        import meshcache

        self._orm = ORMS[orm](database)
        self._kind = database.kind
        self._loads = 0
        self._queries = {}
        self._writer = ThreadPoolExecutor(1)
        self._node = meshcache.start(host_lane=is_alone)

        @self._orm.depends_on(rows=True)
        @meshcache.memoize(name="ask", identity="code")
        def ask(number):
            return HOSTS[0].answer(number)

        self._ask = ask
        HOSTS.append(self)

    def is_settled(self, hosts):
        alive = sum(member.state.name == "ALIVE" for member in self._node.members())
        return alive == hosts and self._node.settled

    def _draw_query(self, number):
        """Return a query's SQL; None if the ORM writes that."""
        if number not in self._queries:
            random = Random(number)
            is_raw = random.random() > SHARE_OF_MODELS
            query = Generator(random, self._kind).draw_query() if is_raw else None
            self._queries[number] = query
        return self._queries[number]

    def answer(self, number):
        self._loads += 1
        if (query := self._draw_query(number)) is None:
            return self._orm.read_models(Random(-number))
        sql, values, is_ordered = query
        rows = [*map(repr, self._orm.fetch(sql, values))]
        return rows if is_ordered else sorted(rows)

    def check(self, numbers):
        """Return the counts of the outcomes, and a description of each wrong hit."""
        counts = Counter()
        wrong = []
        for number in numbers:
            loads = self._loads
            try:
                found = self._ask(number)
            except self._orm.error:
                counts["failed queries"] += 1
                continue
            is_hit = loads == self._loads
            counts["hits" if is_hit else "loads"] += 1
            if is_hit and found != (right := self.answer(number)):
                wrong.append(f"{self._draw_query(number) or number}: {found} {right}")
                self._ask.invalidate(number)
        return counts, wrong

    def write(self, number):
        """Commit a transaction, unless the database refuses it; return its SQL."""
        random = Random(number)
        statements = number
        with suppress(self._orm.error):
            if random.random() < SHARE_OF_MODELS:
                self._orm.write_models(random)
            else:
                statements = Generator(random, self._kind).draw_writes()
                self._orm.execute(statements)
        return statements

    def race(self, write, queries):
        writing = self._writer.submit(self.write, write)
        for number in queries:
            with suppress(self._orm.error):
                self._ask.invalidate(number)
                self._ask(number)
        return writing.result()


HOSTS = []


def serve(pipe, arguments, options):
    try:
        host = Host(*arguments, **options)
        while True:
            name, *request = pipe.recv()
            pipe.send(getattr(host, name)(*request))
    except Exception:  # noqa: BLE001 - the parent reports it
        pipe.send(RuntimeError(traceback.format_exc()))


class Remote:
    """A `Host` in a forked process."""

    def __init__(self, *arguments, **options):
        context = multiprocessing.get_context("fork")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=serve, args=(theirs, arguments, options))
        self._process.start()
        theirs.close()

    def send(self, *request):
        self._pipe.send(request)

    def receive(self):
        if not self._pipe.poll(90):
            raise TimeoutError("a host has not answered")
        if isinstance(reply := self._pipe.recv(), RuntimeError):
            raise reply
        return reply

    def call(self, *request):
        self.send(*request)
        return self.receive()

    def kill(self):
        self._process.kill()
        self._process.join()
        self._pipe.close()

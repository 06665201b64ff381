"""The processes that read and write."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path

import meshcache
from tests.integrations.generated_applications.hosts import is_settled

from .ways import TTL, draw_functions, list_key_ways


class Host:
    def __init__(self, orm, database, rates, seed, options):
        module = import_module(f"{__package__}.{orm}_shop")
        has_setting = seed % 2 == 1
        self._shop = module.Shop(database, has_setting=has_setting)
        self._rates, self._cache = Path(rates), meshcache.Cache("settings")
        key_ways, self._helper = list_key_ways(self._cache, self._fetch_rate)
        self._ways = self._shop.ways | key_ways
        forms = [x for x in self._shop.FORMS if has_setting or "bare" not in x]
        self._functions = {
            x.name: x for x in draw_functions(seed, [*self._ways], forms)
        }
        self._cached = {x.name: self._decorate(x) for x in self._functions.values()}
        self._other = ThreadPoolExecutor(1)
        self._loads = 0
        meshcache.start(**options)

    is_settled = staticmethod(is_settled)

    def create_tables(self):
        self._shop.create_tables()

    def describe(self):
        """Return the functions, and the inputs of each way."""
        inputs = {name: way.inputs.split() for name, way in self._ways.items()}
        return [*self._functions.values()], inputs

    def _fetch_rate(self, number):
        return json.loads(self._rates.read_text()).get(str(number), 0)

    def _compute(self, function, given):
        self._loads += 1
        ways = (self._ways[name] for name in function.ways)
        return repr([way.read(each) for way, each in zip(ways, given, strict=True)])

    def _decorate(self, function):
        def read(number, given):
            return self._compute(function, given)

        async def read_async(number, given):
            return read(number, given)

        def read_many(numbers):
            return {number: read(number, self._batch) for number in numbers}

        options = {"name": function.name, "identity": "code", "ttl": TTL}
        if function.form == "batch":
            memoized = meshcache.memoize_many(read_many, **options)
        else:
            body = read_async if function.form == "async" else read
            memoized = meshcache.memoize(body, ignore="given", **options)
        return self._shop.depends_on(rows=function.has_rows)(memoized)

    def _prepare(self, function, number):
        return [self._ways[name].prepare(number) for name in function.ways]

    def _call(self, function, number, given):
        cached, form = self._cached[function.name], function.form
        if form == "batch":
            self._batch = given
            return cached([number])[number]
        compute = partial(cached, number, given)
        if form == "sync":
            return compute()
        if form.startswith("bare"):
            compute = partial(self._compute, function, given)
        return self._shop.render(form, function.name, number, lambda: compute())  # noqa: PLW0108

    def read(self, name, number, twist=None, change=None):
        """Return the answer, whether it was loaded, and the uncached answer.

        A *twist* makes the view's objects differ from the database, by this *change*.
        """
        function, loads = self._functions[name], self._loads

        def prepare():
            if twist == "rolled back":
                with self._shop.roll_back():
                    self._shop.write(*change)
                    return self._prepare(function, number)
            given = self._prepare(function, number)
            if twist == "outdated":
                self._other.submit(self.write, *change).result()
            elif twist == "unsaved":
                for each in (each for each in given if hasattr(each, "value")):
                    each.value = -7
            return given

        with self._shop.serve():
            if function.form == "async" and twist != "rolled back":
                answer = self._shop.run_async(
                    prepare, partial(self._cached[name], number)
                )
            elif function.form == "async":
                given = prepare()
                answer = self._shop.run_async(
                    lambda: given, partial(self._cached[name], number)
                )
            else:
                answer = self._call(function, number, prepare())
        has_loaded = self._loads > loads
        with self._shop.serve():
            return (
                answer,
                has_loaded,
                self._compute(function, self._prepare(function, number)),
            )

    def write(self, source, number, value):
        cache = self._cache
        if source == "rate":
            rates = json.loads(self._rates.read_text())
            self._rates.write_text(json.dumps(rates | {str(number): value}))
            self._helper.invalidate(number)
            cache.delete(f"rate:{number}") if value % 2 else cache.set(
                f"rate:{number}", value, TTL
            )
        elif source == "flag":
            key = f"flag:{number}"
            writes = (
                lambda: cache.set(key, value, TTL),
                lambda: cache.delete(key),
                lambda: cache.incr(key, ttl=TTL),
                lambda: cache.set_many({key: value}, TTL),
                lambda: cache.delete_many([key]),
                lambda: cache.get_or_load(key, lambda: value, ttl=TTL),
                lambda: cache.touch(key, 0),
                lambda: cache.add(key, value, TTL),
            )
            writes[value % len(writes)]()
        else:
            self._shop.write(source, number, value)

"""Runs the histories, and prints the first findings of each seed."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import Counter
from importlib import import_module
from itertools import count
from pathlib import Path
from random import Random

from tests.integrations.generated_applications.__main__ import parse_seeds
from tests.integrations.generated_applications.databases import run_database
from tests.integrations.generated_applications.hosts import start_hosts
from tests.integrations.generated_applications.orms import ORMS

from .hosts import Host
from .ways import NUMBERS

KEYS = "flag", "rate"
FINDINGS = "wrong answers", "needless loads"


class History:
    """Keeps the results that the cache owes, by the manual alone."""

    def __init__(self, seed, hosts):
        self._random, self._hosts = Random(seed), hosts
        self._functions, self._inputs = hosts[0].call("describe")
        named = {each for inputs in self._inputs.values() for each in inputs}
        self._sources = sorted(named - {"*"})
        self._values = count(1)
        self._owed = set()
        self.totals, self.reports = Counter(), []

    def _list_inputs(self, function):
        inputs = {each for way in function.ways for each in self._inputs[way]}
        # Another attribute counts with all of the view's queries since its row.
        return inputs | {*self._sources} - {*KEYS} if "*" in inputs else inputs

    def _forget(self, source, number):
        """A table counts as a whole, and a key by itself."""
        self._owed = {
            (function, argument)
            for function, argument in self._owed
            if source not in self._list_inputs(function)
            or (source in KEYS and argument != number)
        }

    def _draw_change(self, sources, number):
        return self._random.choice(sources), number, next(self._values)

    def write(self, change):
        self._random.choice(self._hosts).call("write", *change)
        self._forget(*change[:2])

    def read(self, function, number, host=None):
        host = host or self._random.choice(self._hosts)
        answer, has_loaded, expected = host.call("read", function.name, number)
        self.totals.update(reads=1, loads=has_loaded)
        if answer != expected:
            self._report(FINDINGS[0], f"{function}({number}): {answer}, not {expected}")
        if has_loaded and (function, number) in self._owed:
            self._report(FINDINGS[1], f"{function}({number}) was loaded again")
        self._owed.add((function, number))

    def _report(self, kind, text):
        self.totals[kind] += 1
        self.reports.append(f"{kind}: {text}")

    def _read_with_twist(self, function, number, tables):
        """Its own answer may be the view's; that must reach nobody else."""
        self.write(self._draw_change(tables, number))  # So it has to load.
        twist = self._random.choice(["outdated", "unsaved", "rolled back"])
        change = self._draw_change(tables, number)
        self._random.choice(self._hosts).call(
            "read", function.name, number, twist, change
        )
        self._forget(*change[:2])

    def play(self, length):
        # A process's first load from earlier queries may not be stored.
        for host in self._hosts:
            for function in self._functions:
                self.read(function, NUMBERS[0], host)
                self._owed.clear()
            for source in self._sources:
                self.write((source, NUMBERS[0], next(self._values)))
        for _ in range(length):
            for function in self._functions:
                number = self._random.choice(NUMBERS)
                inputs = sorted(self._list_inputs(function) - {"*"})
                self.read(function, number)
                self.write(self._draw_change(["hit", *self._sources], number))
                self.read(function, number)
                self.write(self._draw_change(inputs, number))
                if tables := [each for each in inputs if each not in KEYS]:
                    self.read(function, number)
                    self._read_with_twist(function, number, tables)
                self.read(function, number)
                self.read(function, number)


def check_seed(options, seed):
    with (
        run_database(options.database) as database,
        tempfile.NamedTemporaryFile() as file,
    ):
        Path(file.name).write_text("{}")
        arguments = options.orm, database, file.name, seed
        with start_hosts(options.hosts, *arguments, start=Host) as hosts:
            hosts[0].call("create_tables")
            history = History(seed, hosts)
            history.play(options.length)
    for report in [*dict.fromkeys(history.reports)][:8]:
        print(f"seed {seed}, {report}")
    return history.totals


def main():
    parser = argparse.ArgumentParser(description=sys.modules[__package__].__doc__)
    parser.add_argument("orm", choices=ORMS)
    parser.add_argument("--seeds", type=parse_seeds, default="0-1", help="7, or 0-99")
    parser.add_argument("--length", type=int, default=2, help="rounds for each seed")
    parser.add_argument(
        "--database", choices=["sqlite", "postgresql"], default="sqlite"
    )
    parser.add_argument("--hosts", type=int, default=1)
    options = parser.parse_args()
    for module in "meshcache.nodes", *ORMS[options.orm].MODULES:
        import_module(module)  # The hosts are forks.
    totals = sum((check_seed(options, seed) for seed in options.seeds), Counter())
    print(", ".join(f"{totals[x]} {x}" for x in (*FINDINGS, "loads", "reads")))
    return 1 if any(totals[kind] for kind in FINDINGS) else 0


if __name__ == "__main__":
    sys.exit(main())

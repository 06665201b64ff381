"""Runs the histories, and prints each seed's first finding of each kind."""

from __future__ import annotations

import argparse
import gc
import sys
from collections import Counter
from contextlib import ExitStack
from importlib import import_module
from random import Random

from .databases import RUNNERS, run_database
from .histories import History
from .hosts import HostFailed, start_hosts
from .layouts import Lag, run_pooler, run_replica
from .ledger import Ledger
from .orms import ORMS
from .plans import PARTS, Plan, list_parts

FINDINGS = "wrong answers", "needless loads", "errors"


class Run:
    """One history, with both sides of the oracle."""

    def __init__(self, plan, orm, database, lag):
        self._plan = plan
        self._lag = lag
        self.ledger = Ledger(plan, orm, database, has_replica=lag is not None)
        self._log = []
        self.totals, self.reports = Counter(), {}

    def play(self, hosts, length):
        random = Random(self._plan.seed)
        for turn, steps in enumerate(History(self._plan).generate(length)):
            if len(hosts) > 1 and turn == length * 2 // 3:
                hosts.pop().kill()
                self.ledger.lose_host()
            places = {actor: random.choice(hosts) for actor in ("writer", "laggard")}
            for step in (
                steps if self._lag is None else self._lag.hold_back(steps, random)
            ):
                try:
                    host = places.get(step.actor) or random.choice(hosts)
                    self._judge(step, host, host.call("take", step))
                except HostFailed as error:
                    self._log.append((step, []))
                    self._report("errors", str(error), [], len(self._log) - 4)
                    return

    def _judge(self, step, host, outcome):
        loads = [event[1:3] for event in outcome.events if event[0] == "load"]
        self._log.append((step, loads))
        self.totals["loads"] += len(loads)
        self.totals["loads without the cache"] += outcome.loads_without_cache
        if outcome.answer != outcome.expected:
            functions = self._plan.functions[step.arguments[0]].list_functions()
            text = f"it got {outcome.answer}, and without the cache {outcome.expected}"
            self._report("wrong answers", text, functions, 0)
        index = len(self._log) - 1
        for result in self.ledger.follow(index, step, outcome.events, host):
            function, number, _ = result.call
            text = (
                f"{function.name}({number!r}) was loaded again after step {result.step}"
            )
            self._report("needless loads", text, function.list_functions(), result.step)

    def _report(self, kind, text, functions, start):
        self.totals[kind] += 1
        if kind in self.reports:
            return
        names, lines = {function.name for function in functions}, []
        for index, (step, loads) in list(enumerate(self._log))[max(0, start) :]:
            shown = [
                f"{name}({number!r})"
                for name, number in dict.fromkeys(loads)
                if name in names
            ]
            is_about_others = step.action == "read" or (
                step.action == "invalidate" and step.arguments[0] not in names
            )
            if shown or not is_about_others or index in {start, len(self._log) - 1}:
                note = f"  (loads {', '.join(shown[:6])})" if shown else ""
                lines.append(f"{index:5} {step.describe()}{note}")
        if len(lines) > 14:
            lines[2:-11] = ["      ..."]
        described = [function.describe() for function in functions]
        self.reports[kind] = "\n    ".join([text, *described, *lines])


def check_part(options, database, lag, name):
    """Print the findings and the totals of a part; return whether it has passed."""
    parts = set(list_parts(options.orm) if name == "all" else name.split("+"))
    totals, excuses, failed = Counter(), Counter(), []
    for seed in options.seeds:
        database.reset()
        if lag is not None:
            lag.catch_up()
        plan = Plan(parts, seed)
        run = Run(plan, options.orm, options.database, lag)
        try:
            with start_hosts(options.hosts, ORMS[options.orm], database, plan) as hosts:
                if "scopes" in plan.parts:
                    hosts[0].call("open_accounts")
                run.play(hosts, options.length)
        except HostFailed as error:
            run.totals["errors"] += 1
            run.reports["errors"] = str(error)
        for kind, report in run.reports.items():
            if not totals[kind]:
                print(f"{name}, seed {seed}, {kind}: {report}")
        failed += [seed] if run.reports else []
        totals += run.totals
        excuses += run.ledger.excuses
    verdict = f"FAILED with seeds {failed}" if failed else "passed"
    counts = [f"{totals[kind]} {kind}" for kind in FINDINGS]
    loads = f"{totals['loads']} of {totals['loads without the cache']} loads"
    print(f"{name} {verdict}: {', '.join(counts)}; {loads}", flush=True)
    if options.excuses:
        print(f"    {dict(excuses.most_common())}")
    return not failed


def parse_seeds(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parse_options():
    parser = argparse.ArgumentParser(
        description=sys.modules[__package__].__doc__,
        epilog="parts:\n" + "\n".join(f"  {x:12}{text}" for x, text in PARTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("orm", choices=ORMS)
    parser.add_argument(
        "parts", nargs="*", help="each runs alone; a+b, or all, runs them together"
    )
    parser.add_argument("--seeds", type=parse_seeds, default="0-3", help="7, or 0-99")
    parser.add_argument("--length", type=int, default=10, help="writes for each seed")
    parser.add_argument("--database", choices=RUNNERS, default="sqlite")
    parser.add_argument(
        "--lag",
        type=float,
        help="PostgreSQL gets a replica, up to so many seconds late",
    )
    parser.add_argument(
        "--pooler", action="store_true", help="PostgreSQL is behind pgbouncer"
    )
    parser.add_argument(
        "--hosts", type=int, default=1, help="of several, one is killed"
    )
    parser.add_argument(
        "--excuses", action="store_true", help="count the loads by each"
    )
    options = parser.parse_intermixed_args()
    known = list_parts(options.orm)
    options.parts = options.parts or known
    for name in options.parts:
        if name != "all" and not set(name.split("+")) <= set(known):
            parser.error(f"the parts for {options.orm} are {', '.join(known)}")
    return options


def main():
    options = parse_options()
    # The hosts are forks, which then need not import these again.
    modules = ["meshcache.nodes", *ORMS[options.orm].MODULES]
    if any("pages" in name or name == "all" for name in options.parts):
        modules += ["fastapi.testclient", "meshcache.integrations.asgi"]
    for module in modules:
        import_module(module)
    gc.freeze()
    with run_database(options.database) as server, ExitStack() as stack:
        database = server
        lag = None
        if options.pooler:
            database = stack.enter_context(run_pooler(server))
        if options.lag is not None:
            replica = stack.enter_context(run_replica(server))
            database = database._replace(replica=replica.path)
            lag = Lag(server, replica, options.lag)
        verdicts = [check_part(options, database, lag, name) for name in options.parts]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())

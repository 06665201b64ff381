from __future__ import annotations

import argparse
import gc
import os
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from importlib import import_module
from random import Random
from uuid import uuid4

from tests.integrations.generated_applications.databases import RUNNERS

from .defects import DEFECTS, plant
from .hosts import Remote
from .orms import ORMS
from .tables import create_tables

QUERIES = 90
WRITES = 60
SHARE_OF_RACES = 0.15
_HOOKS = "meshcache.nodes", "meshcache.integrations.orm.databases.loads", "pymysql"
MODULES = {
    "django": (*_HOOKS, "django.db.models"),
    "sqlalchemy": (*_HOOKS, "sqlalchemy.orm"),
    "bare": (),
}


@contextmanager
def start_hosts(options, database):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ["MESHCACHE_CLUSTER"] = f"test-{uuid4().hex[:12]}"
        os.environ["MESHCACHE_RUNTIME_DIR"] = folder
        hosts = []
        for _ in range(options.hosts):
            hosts.append(Remote(options.orm, database, is_alone=options.hosts == 1))
            stack.callback(hosts[-1].kill)
        end = time.monotonic() + 60
        while not all(host.call("is_settled", len(hosts)) for host in hosts):
            if time.monotonic() > end:
                raise TimeoutError("the hosts have not found each other")
            time.sleep(0.02)
        yield hosts


def check_queries(hosts, queries, totals):
    for at, host in enumerate(hosts):
        host.send("check", queries[at :: len(hosts)])
    wrong = []
    for host in hosts:
        counts, own = host.receive()
        totals += counts
        wrong += own
    return wrong


def play_seed(hosts, seed, totals):
    random = Random(seed)
    queries = [*range(seed * QUERIES + 1, (seed + 1) * QUERIES + 1)]
    check_queries(hosts, queries, Counter())
    for _ in range(WRITES):
        random.shuffle(queries)
        if random.random() < SHARE_OF_RACES:
            for host in hosts:
                host.send("race", random.getrandbits(48), random.sample(queries, 6))
            writes = [host.receive() for host in hosts]
            totals["racing writes"] += len(hosts)
        else:
            writes = random.choice(hosts).call("write", random.getrandbits(48))
        for description in check_queries(hosts, queries, totals):
            totals["wrong hits"] += 1
            print(f"seed {seed}: {description}\n    after {writes}", flush=True)
            return


def parse_options():
    parser = argparse.ArgumentParser(description=sys.modules[__package__].__doc__)
    parser.add_argument("orm", choices=[*ORMS, "bare"])
    parser.add_argument("--database", choices=RUNNERS, default="sqlite")
    parser.add_argument("--hosts", type=int, default=1)
    parser.add_argument("--hits", type=int, default=5000, help="it ends after so many")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--defect", choices=DEFECTS)
    return parser.parse_args()


def main():
    options = parse_options()
    if options.defect:
        plant(options.defect)
    # The hosts are forks, which then need not import these again.
    for module in MODULES[options.orm]:
        import_module(module)
    gc.freeze()
    totals = Counter({"wrong hits": 0})
    seed = options.seed
    with (
        tempfile.TemporaryDirectory() as folder,
        RUNNERS[options.database](folder) as database,
    ):
        while totals["hits"] < options.hits and not totals["wrong hits"]:
            create_tables(database, Random(seed))
            if options.orm == "bare":  # It is imported after the defect is planted.
                import_module(".bare", __package__).play_seed(database, seed, totals)
            else:
                with start_hosts(options, database) as hosts:
                    play_seed(hosts, seed, totals)
            seed += 1
            if 2 * totals["hits"] < totals["loads"] and not totals["wrong hits"]:
                sys.exit(f"most calls have loaded: {dict(totals)}")
    print(f"{totals['wrong hits']} wrong up to seed {seed - 1}: {dict(totals)}")
    sys.exit(bool(totals["wrong hits"]))


main()

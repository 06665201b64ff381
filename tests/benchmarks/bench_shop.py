"""Compare `@depends_on()` with django-cachalot and django-cacheops on django-oscar.

    python tests/benchmarks/bench_shop.py [--only CACHE...] [--size 10]

Each cache gets a copy of one shop, and the same visits and writes (`oscar_shop`). A
page is old if it differs from the shop's without a cache. The CPU time includes that of
Redis and SQLite. It needs the extra `shop`. The cache `rows` is meshcache with
`rows=True`. `--size` multiplies the products, and the pages that are visited.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

from rivals import port_of, redis_process

CACHES = "meshcache", "rows", "cachalot", "cacheops"
PHASES = "warm", "a write in 20", "a write in 5"


def run_shop(
    cache: str, folder: Path, *arguments: str, package: str = "oscar_shop"
) -> str:
    settings = {
        "DJANGO_SETTINGS_MODULE": f"{package}.settings",
        "MESHCACHE_CLUSTER": f"bench-{uuid4().hex[:12]}",
        "MESHCACHE_LINGER": "0",
        "MESHCACHE_RUNTIME_DIR": str(folder),
        "SHOP_CACHE": cache,
        "SHOP_FOLDER": str(folder),
    }
    command = [sys.executable, "-m", f"{package}.traffic", *arguments]
    with ExitStack() as stack:
        if cache in {"cachalot", "cacheops"}:
            _, client = stack.enter_context(redis_process(pinned=False))
            settings["SHOP_REDIS"] = str(port_of(client))
        return subprocess.check_output(
            command, cwd=Path(__file__).parent, env=os.environ | settings, text=True
        )


def compare(caches: list[str], rounds: int, size: int) -> dict[str, dict]:
    """Return the figures of each cache, with its old pages by the write before them."""
    found = {}
    with tempfile.TemporaryDirectory() as path:
        (original := Path(path, "original")).mkdir()
        run_shop("none", original, "create", f"--size={size}")
        for cache in ("none", *caches):
            folder = Path(shutil.copytree(original, Path(path, cache)))
            arguments = "visit", f"--rounds={rounds}", f"--size={size}"
            output = run_shop(cache, folder, *arguments)
            found[cache] = json.loads(output)
    versions = [tuple(pages) for pages in found["none"]["pages"].values()]
    assert len(set(versions)) == len(versions), "each write must change a page"
    count_old_pages(found)
    return found


def count_old_pages(found: dict[str, dict]) -> None:
    """Replace each cache's pages with how many differ from the uncached shop's."""
    right = found["none"]["pages"]
    for figures in found.values():
        pages = figures.pop("pages")
        figures["compared"] = sum(map(len, pages.values()))
        old = {w: sum(map(str.__ne__, pages[w], right[w])) for w in right}
        figures["old"] = {write: count for write, count in old.items() if count}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CACHES, default=CACHES)
    parser.add_argument("--size", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=6, help="of 20 pages each")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = compare(options.only, 1 if options.quick else options.rounds, options.size)
    if options.json:
        print(json.dumps(found))
        return
    print("| | old pages |", *(f"{phase}: queries | CPU ms |" for phase in PHASES))
    print("|---|--:|" + "--:|--:|" * len(PHASES))
    for cache, figures in found.items():
        cells = [cache, f"{sum(figures['old'].values())} of {figures['compared']}"]
        for phase in map(figures.get, PHASES):
            cells += f"{phase['queries']:.1f}", f"{phase['ms']:.1f}"
        print("|", " | ".join(cells), "|")
    for cache, figures in found.items():
        if figures["old"]:
            print(f"Old pages of {cache}, by the last write: {figures['old']}")


if __name__ == "__main__":
    main()

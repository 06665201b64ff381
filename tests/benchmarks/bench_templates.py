"""Measure `CACHE_DEPENDS_ON` on django-oscar's own templates, with `{% cache %}` tags.

    python tests/benchmarks/bench_templates.py

Each round has one write and 20 pages. Then each kind of write in `oscar_shop` is
followed by all pages. A page is old if it differs from the shop's without a cache. It
needs the extra `shop`.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from pathlib import Path

from bench_shop import count_old_pages, run_shop


def compare(rounds: int) -> dict[str, dict]:
    """Return the figures of both runs, with their old pages by the last write."""
    found = {}
    with tempfile.TemporaryDirectory() as path:
        (original := Path(path, "original")).mkdir()
        run_shop("none", original, "create")
        for cache in "none", "meshcache":
            folder = Path(shutil.copytree(original, Path(path, cache)))
            output = run_shop(
                cache, folder, f"--rounds={rounds}", package="oscar_templates"
            )
            found[cache] = json.loads(output)
    count_old_pages(found)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = compare(2 if options.quick else 20)
    if options.json:
        print(json.dumps(found))
        return
    print("| | old pages | renders | CPU ms for a page |")
    print("|---|--:|--:|--:|")
    for cache, figures in found.items():
        old = f"{sum(figures['old'].values())} of {figures['compared']}"
        renders = sum(figures["renders"].values())
        print(f"| {cache} | {old} | {renders} | {figures['ms']:.1f} |")


if __name__ == "__main__":
    main()

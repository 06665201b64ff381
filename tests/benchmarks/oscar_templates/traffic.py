"""One process of the shop. It prints its figures, and a digest of each page."""

import argparse
import json
import time
from itertools import cycle, islice

from oscar_shop.traffic import PAGES, WRITES, check_out, edit_price_in_admin, read_page

from oscar_templates.tags import renders


def visit(rounds):
    for url in 3 * PAGES:
        read_page(url)
    renders.clear()
    urls, pages, seconds = cycle(PAGES), {}, 0.0
    writes = cycle([check_out, edit_price_in_admin])
    for number, write in zip(range(rounds), writes, strict=False):
        write(1 + number)
        started = time.process_time()
        pages[f"round {number}"] = [*map(read_page, islice(urls, 20))]
        seconds += time.process_time() - started
    figures = {"renders": dict(renders), "ms": seconds * 50 / rounds}
    for name, write in WRITES.items():
        write()
        pages[name] = [*map(read_page, PAGES)]
    print(json.dumps(figures | {"pages": pages}))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    visit(parser.parse_args().rounds)

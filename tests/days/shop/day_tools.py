"""What runs beside the site: `python -m day_tools observe`, or a meshcache command."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

os.environ.update(json.loads(Path(os.environ["DAY_ENVIRONMENT"]).read_text()))


def observe():
    """Read the cache without holding keys, as a dashboard or a task worker does."""
    os.environ["MESHCACHE_OBSERVER"] = "yes"
    import day_shop

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while True:
        day_shop.run_call("read_prices", "probe", ["a0", "b1"])
        Path(os.environ["DAY_HEALTH"]).touch()
        time.sleep(2)


if __name__ == "__main__":
    if sys.argv[1:] == ["observe"]:
        observe()
    else:
        from meshcache.cli import main

        main()

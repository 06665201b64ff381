"""The `meshcache` command, with one module for each group of subcommands.

Exit codes: 0 for success, 1 for a failure or a missing key, 2 for a usage error.
"""

from __future__ import annotations

import sys

try:
    from meshcache.cli import (
        cluster,
        development,
        doctor,
        entries,
        invalidations,
        servers,
    )
    from meshcache.cli.options import add_command, main
except ModuleNotFoundError as missing:
    if (missing.name or "").partition(".")[0] not in {"click", "rich"}:
        raise
    # This package is only imported in order to run it.
    sys.stderr.write(
        f"meshcache: no module named {missing.name!r}; "
        "the command line needs: pip install 'meshcache[cli]'\n"
    )
    raise SystemExit(2) from None

__all__ = ["main"]

for _module in (cluster, development, doctor, entries, invalidations, servers):
    for _command in _module.COMMANDS:
        add_command(_command)

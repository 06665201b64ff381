"""Keep the slow calls of a host's stopped processes, in a file beside its store.

Its other processes report them. Of two that stop at once, one may lose its calls.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from tempfile import mkstemp
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.runtime.metrics.calls import select_slow_calls

MAX_CALLS: Final = 64
MAX_AGE: Final = 3600.0

_FILE_NAME: Final = "slow"


def save_slow_calls(
    folder: Path | None, process: str, calls: list[dict[str, Any]]
) -> None:
    """Add the slow log of a *process* that is about to stop."""
    if folder is None or not calls:
        return
    merged = [call | {"process": process} for call in calls] + read_slow_calls(folder)
    merged.sort(key=lambda call: call["age"])
    content = monotonic(), select_slow_calls(merged, MAX_CALLS)
    with suppress(OSError):
        descriptor, name = mkstemp(prefix=f"{_FILE_NAME}.", dir=folder)
        try:
            with os.fdopen(descriptor, "w") as draft:
                json.dump(content, draft)
            Path(name).replace(folder / _FILE_NAME)
        finally:
            Path(name).unlink(missing_ok=True)


def read_slow_calls(folder: Path | None) -> list[dict[str, Any]]:
    """Return the saved calls, each with its `process` and its present `age`."""
    if folder is None:
        return []
    try:
        saved_at, saved = json.loads((folder / _FILE_NAME).read_bytes())
        seconds = monotonic() - saved_at
        calls = [call | {"age": call["age"] + seconds} for call in saved]
    except (OSError, ValueError, TypeError, KeyError):
        return []
    return [call for call in calls if seconds >= 0 and call["age"] < MAX_AGE]

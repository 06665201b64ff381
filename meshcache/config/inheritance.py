"""Pass the settings that were given in code on to child processes.

A child that is not forked would otherwise use another cluster, where its deletes are
lost. They travel in one variable, which only a default node without settings reads.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, MutableMapping
from typing import Any, Final

from meshcache.config.config import Config
from meshcache.config.environment import PREFIX
from meshcache.redaction import hide_locals

VARIABLE: Final = "_MESHCACHE_SETTINGS_AND_SECRETS"
"""Error pages and trackers hide a variable with such a name."""


@hide_locals
def export_settings(
    environ: MutableMapping[str, str], given: Mapping[str, Any], config: Config
) -> None:
    """Record the *given* settings, each with the variable that it has overridden."""
    values = {name: getattr(config, name, value) for name, value in given.items()}
    if "seeds" in values:  # The child finds its parent's peers without a function.
        values["seeds"] = [seed for seed in config.seeds if isinstance(seed, str)]
    rows = {n: [value, environ.get(PREFIX + n.upper())] for n, value in values.items()}
    environ[VARIABLE] = json.dumps(rows)


@hide_locals
def inherit_settings(environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the parent's settings, unless this process has variables of its own.

    A changed variable overrides its setting. With another cluster, none is inherited.
    """
    rows: dict[str, list[Any]] = json.loads(environ.get(VARIABLE) or "{}")
    kept = {
        name: value
        for name, (value, overridden) in rows.items()
        if environ.get(PREFIX + name.upper()) == overridden
    }
    return kept if "cluster" in kept or "cluster" not in rows else {}

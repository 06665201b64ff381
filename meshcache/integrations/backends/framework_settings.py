"""Find a framework's settings that are named like the variables, and so do nothing."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields
from typing import Any, Final

from meshcache.config.config import PREFIX, Config, disabled, preset_values
from meshcache.config.environment import CACHE_OPTIONS, suggest_name
from meshcache.config.notices import log_notice
from meshcache.config.setting import Setting
from meshcache.config.units import flag
from meshcache.errors import ConfigError
from meshcache.lifecycle.default import find_config, require_seeds
from meshcache.lifecycle.testruns import is_django_test_run
from meshcache.nodes import check_started_nodes

UNREAD_ADVICE: Final = (
    "Set environment variables of these names for every process, or pass the values "
    "to meshcache.start() before the first use of a cache."
)

_SETTINGS: Final = {spec.name: Setting.of(spec) for spec in fields(Config)}
_NAMES: Final = (*_SETTINGS, "preset", "disable", "native")
_SIMILARITY: Final = 0.8
_GROUP: Final = PREFIX.rstrip("_")
"""Many packages take a dict with their own name."""


def describe_unread(
    settings: Mapping[str, Any], framework: str, *others: Config
) -> str:
    """Return a sentence that names the settings that no node has; empty if none.

    The nodes are the default one, and those with the *others*. The sentence shows no
    value, since that may be secret.
    """
    given = _collect_settings(settings)
    if not given or is_django_test_run():  # A test's node differs on purpose.
        return ""
    try:
        default = find_config()
    except ConfigError:  # The node reports it, unless the application adds settings.
        return ""
    if default is None:
        return ""
    labels = []
    for variable, value in sorted(given.items()):
        name = variable.removeprefix(PREFIX).lower()
        if not any(_has_value(config, name, value) for config in (default, *others)):
            labels.append(_label_variable(variable, name))
    if not (listed := ", ".join(filter(None, labels))):
        return ""
    return f"meshcache does not read {listed} from {framework}'s settings."


def _collect_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that are meant for us, under the names of the variables."""
    given = {n: v for n, v in settings.items() if str(n).startswith(PREFIX)}
    if isinstance(group := settings.get(_GROUP), Mapping):
        for key, value in group.items():
            given[PREFIX + str(key).upper().removeprefix(PREFIX)] = value
    return given


def _label_variable(variable: str, name: str) -> str:
    """Return *variable* with any advice; empty if it seems to be the application's."""
    from difflib import get_close_matches  # noqa: PLC0415 - only warnings need it

    if name in _NAMES:
        return variable
    if name in CACHE_OPTIONS or get_close_matches(name, _NAMES, cutoff=_SIMILARITY):
        known = (PREFIX + each.upper() for each in _NAMES)
        return f"{variable} ({suggest_name(variable, known)})"
    return ""


def log_unread(settings: Mapping[str, Any], framework: str) -> None:
    """Log the settings that a node lacks, once it runs.

    Until then, the application may still pass them to `meshcache.start`. Without the
    seeds, it would miss the other hosts' deletes, so the default node does not run.
    """
    ours = {n: v for n, v in settings.items() if str(n).startswith(_GROUP)}

    def check(config: Config) -> None:
        if problem := describe_unread(ours, framework, config):
            log_notice(f"{problem} {UNREAD_ADVICE}")

    if ours:
        check_started_nodes(framework, check)
    seeds = _collect_settings(ours).get(f"{PREFIX}SEEDS")
    with suppress(ValueError):  # Such as the result of splitting an empty variable.
        if seeds and _SETTINGS["seeds"].read("seeds", seeds):
            require_seeds(
                f"meshcache does not read {PREFIX}SEEDS from {framework}'s settings. "
                f"{UNREAD_ADVICE}"
            )


def _has_value(config: Config, name: str, value: object) -> bool:
    """Return whether the node has this value anyway."""
    # As in the environment, blank is unset. So is the result of `os.environ.get`.
    if value in (None, "", os.environ.get(PREFIX + name.upper())):
        return True
    try:
        if name == "preset":
            preset = preset_values(value).items()
            return all(_has_value(config, *pair) for pair in preset)
        if name == "disable":
            return flag(value) == disabled(os.environ)
        if name == "native":
            return flag(value) == flag(os.environ.get("MESHCACHE_NATIVE") or True)
        return name in _SETTINGS and bool(
            _SETTINGS[name].read(name, value) == getattr(config, name)
        )
    except ValueError:
        return False

"""Settings of earlier releases that are still accepted but have no effect."""

from __future__ import annotations

import inspect
import warnings
from dataclasses import dataclass, fields
from typing import Final

from meshcache.config.gateways import Gateways
from meshcache.config.notices import log_notice
from meshcache.config.setting import Setting, count, seconds, size

_ADVICE: Final = "Remove it."
_INTERNAL_PACKAGES: Final = frozenset({"meshcache", "contextlib", "dataclasses"})


@dataclass(frozen=True, slots=True, kw_only=True, init=False, repr=False, eq=False)
class Deprecated(Gateways):
    """Deprecated settings.

    These have no effect. Changing one is logged, and gives a `DeprecationWarning`.
    """

    max_flights: int = count(
        10_000, 1, 1_000_000, "The store bounds the loads in progress.", _ADVICE
    )
    coalesce_window: float = seconds(
        0.0, 0, 0.1, "Reads are sent at once; get_many batches them.", _ADVICE
    )
    sweep_interval: float = seconds(
        0.25, 0.01, 60, "Timeouts need no periodic sweep.", _ADVICE
    )
    max_control_frame: int = size(
        "64KiB", "16KiB", "1MiB", "The protocol fixes this limit.", _ADVICE
    )


def warn_about_deprecated(config: Deprecated) -> None:
    """Warn about each deprecated setting that differs from its default."""
    inherited = len(fields(Gateways))
    for field in fields(Deprecated)[inherited:]:
        setting = Setting.of(field)
        if getattr(config, field.name) != setting.read(field.name, field.default):
            message = (
                f"The meshcache setting {field.name} (MESHCACHE_{field.name.upper()}) "
                f"is deprecated and has no effect. {setting.meaning} {_ADVICE}"
            )
            log_notice(message)  # Python hides the warning by default.
            warnings.warn(
                message, DeprecationWarning, stacklevel=_count_internal_frames()
            )


def _count_internal_frames() -> int:
    """Return the `stacklevel` at which the caller's warning names the application."""
    frame, level = inspect.currentframe(), 0
    while frame is not None:
        if frame.f_globals.get("__name__", "").split(".")[0] not in _INTERNAL_PACKAGES:
            break
        frame, level = frame.f_back, level + 1
    return level

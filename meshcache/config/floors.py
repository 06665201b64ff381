"""The lowest supported version of each optional library, for messages.

An older version is not refused, because it may work. `.ci/lowest` tests these versions,
and a test compares them with `pyproject.toml`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from meshcache.config.notices import log_notice

FLOORS: Final = {
    "cachelib": ("cachelib", "0.9"),
    "django": ("django", "4.2"),
    "dogpile": ("dogpile.cache", "1.3"),
    "flask_caching": ("flask-caching", "2.1"),
    "limits": ("limits", "5"),
    "litestar": ("litestar", "2.19"),
    "numpy": ("numpy", "1.26"),
    "pandas": ("pandas", "2.2"),
    "polars": ("polars", "1.20"),
    "pydantic": ("pydantic", "2.7"),
    "redis": ("redis", "4.2"),
    "sentry_sdk": ("sentry-sdk", "3"),
    "sqlalchemy": ("sqlalchemy", "2.0.22"),
}
"""For each module, its package and that version."""


def explain_floor(*modules: str) -> str:
    """Return a sentence if one of these imported *modules* is too old; else nothing."""
    for module in filter(FLOORS.__contains__, modules):
        members = getattr(sys.modules.get(module), "__dict__", {})
        found = _parse(members.get("__version__") or members.get("VERSION") or "")
        package, floor = FLOORS[module]
        if found and found < _parse(floor):
            version = ".".join(map(str, found))
            return f"meshcache needs {package} {floor} or later, but this is {version}."
    return ""


@contextmanager
def check_floors(*modules: str) -> Iterator[None]:
    """Warn if the block imports one of *modules* in too old a version.

    Raises:
        ImportError: the block fails. If a version is too old, the message says so.
    """
    try:
        yield
    except ImportError as error:
        if message := explain_floor(*modules):
            raise ImportError(message) from error
        raise
    if message := explain_floor(*modules):
        log_notice(message)


def _parse(version: object) -> list[int]:
    return [*map(int, re.findall(r"\d+", str(version))[:3])]

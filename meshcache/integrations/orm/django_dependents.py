"""Imports a project's modules that use `depends_on`, which every writer must have."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Final

from django.apps import apps
from django.conf import settings

from meshcache.logs import Logger
from meshcache.memoized.identity.project import (
    describe_package,
    is_library_file,
    list_files,
)

_USE: Final = re.compile(
    rb"^[ \t]*(?:@|[\w.]+ *= *)(?:\w+\.)*depends_on\(", re.MULTILINE
)
_log: Final = Logger("meshcache.integrations")


def import_dependents() -> None:
    """Import those in the packages of the project's apps, settings and URLs."""
    for module in sorted(set(_find_modules())):
        try:
            import_module(module)
        except Exception as error:  # noqa: BLE001 - the project may never import it
            _log.warning(
                "cannot import %s at the start (%s: %s), so this process's changes do "
                "not reach its depends_on until something else imports it",
                module,
                type(error).__name__,
                error,
            )


def _find_modules() -> Iterator[str]:
    for package, folder in _list_packages():
        try:
            files = list_files(folder)
        except ValueError as error:
            _log.warning("cannot look for depends_on in %s: %s", package, error)
            continue
        for path in (Path(file) for file in files if file.endswith(".py")):
            text = path.read_bytes() if os.access(path, os.R_OK) else b""
            if b"depends_on(" in text and b"memoize" in text and _USE.search(text):
                parts = path.relative_to(folder).with_suffix("").parts
                yield ".".join((package, *parts)).removesuffix(".__init__")


def _list_packages() -> Iterator[tuple[str, str]]:
    """Yield the top-level packages of the project, which may be installed."""
    names = (getattr(settings, n, None) for n in ("SETTINGS_MODULE", "ROOT_URLCONF"))
    own = {name.partition(".")[0] for name in names if isinstance(name, str)}
    installed = {app.name.partition(".")[0] for app in apps.get_app_configs()}
    for package in own | installed:
        folders = [*getattr(sys.modules.get(package), "__path__", ())]
        if not folders and package in own:
            file = Path(describe_package(package).get("__file__", ""))
            folders = [str(file.parent)] if file.stem == "__init__" else []
        for folder in folders:
            if package in own or not is_library_file(folder + os.sep):
                yield package, folder

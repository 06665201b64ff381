"""What counts in IPython, where code and data change while the process runs."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import ref

from meshcache.memoized.identity.dependencies import Dependencies
from meshcache.memoized.identity.imports import import_times
from meshcache.memoized.identity.inspection import has_base
from meshcache.memoized.identity.project import (
    Namespace,
    is_library_file,
    list_loaded_modules,
)

_ARRAYS: Final = "DataFrame", "Series", "ndarray"

_objects: Final[dict[tuple[str, str], tuple[Callable[[], object], str]]] = {}
"""For each module and name, the object last seen there, and its token."""


def watch_dependencies(found: Dependencies) -> Callable[[], bool]:
    """Return a function that tells whether one of them has since been replaced."""
    # A slot with a number, for example, gives a new object each time.
    reads = [(read, value) for read, value in found.reads if read() is value]
    homes = [(home, _list_classes(home)) for home in found.homes]

    def has_changed() -> bool:
        for read, value in reads:
            if read() is not value:
                return True
        return any(_list_classes(home) != classes for home, classes in homes)

    return has_changed


def _list_classes(namespace: Namespace) -> list[type]:
    return [value for value in [*namespace.values()] if issubclass(type(value), type)]


def find_shell() -> Any:
    """Return the running IPython shell, or None."""
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return None if get_ipython is None else get_ipython()


def list_notebook_parts(found: Dependencies, definition: str) -> list[tuple[str, str]]:
    """Return the changes that the release would cover if the process were restarted.

    An object counts once it has been replaced. Arrays and frames are also changed in
    place, so their results belong to one *definition* of the function.
    """
    parts = _list_edited_modules() if found.untracked else []
    for (module, label), value in found.objects.items():
        if token := _get_token((module, label), value):
            parts.append((label, token))
        if has_base(type(value), *_ARRAYS):
            parts.append((label, definition))
    return parts


def _get_token(name: tuple[str, str], value: object) -> str:
    """Return text that changes whenever *name* has another object; at first none."""
    known = _objects.get(name)
    if known is None or known[0]() is not value:
        token = "" if known is None else os.urandom(8).hex()
        try:
            _objects[name] = ref(value), token
        except TypeError:  # Holding it keeps a new object from taking its address.
            _objects[name] = (lambda: value), token
    return _objects[name][1]


def _list_edited_modules() -> list[tuple[str, str]]:
    parts = []
    for namespace in list_loaded_modules():
        file = namespace.get("__file__")
        if type(file) is str and not is_library_file(file):
            with suppress(OSError):
                changed = os.stat(file).st_ctime  # noqa: PTH116 - for every module
                if import_times.is_after_start(changed):
                    parts.append((f"the edit of {file}", repr(changed)))
    return sorted(parts)

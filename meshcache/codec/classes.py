"""Process-independent class names, and the lookup of a class by its name.

The name is `module:qualname`. A script's module gets the name under which other
processes would import it. Names are untrusted input, so the lookup searches only
modules that are already imported and runs no code.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

_MAIN: Final = "__main__"
_MAINS: Final = frozenset({_MAIN, "__mp_main__"})
"""The names of the main module in a script and in a `multiprocessing` child."""


def get_class_name(cls: type[Any]) -> str:
    """Return the `module:qualname` of *cls*."""
    module = cls.__module__
    return (
        f"{get_main_module_name() if module in _MAINS else module}:{cls.__qualname__}"
    )


def has_unique_name(cls: type[Any]) -> bool:
    """Return whether the name of *cls* identifies it uniquely in every process."""
    at_a_prompt = cls.__module__ in _MAINS and get_main_module_name() == _MAIN
    return not at_a_prompt and "<locals>" not in cls.__qualname__


def find_class(name: str) -> type[Any] | None:
    """Return the class named `module:qualname`, if its module is imported."""
    module, _, qualified = name.partition(":")
    if (
        module == get_main_module_name()
        and (found := _find_in_module(_MAIN, qualified)) is not None
    ):
        return found
    return _find_in_module(module, qualified)


def get_imported(name: str) -> Any:
    """Return an optional library; raise ImportError unless it is imported already."""
    module = sys.modules.get(name)
    if module is None:
        raise ImportError(f"this process has not imported {name}; import it first")
    return module


def is_resolvable(cls: type[Any]) -> bool:
    """Return whether `find_class` resolves the name of *cls* to *cls*."""
    return _find_in_module(cls.__module__, cls.__qualname__) is cls


def is_library_class(cls: type[Any]) -> bool:
    """Return whether *cls* belongs to Python or to an installed package."""
    module = str(cls.__module__)
    file = str(getattr(sys.modules.get(module), "__dict__", {}).get("__file__"))
    is_installed = "site-packages" in file or "dist-packages" in file
    return is_installed or module.partition(".")[0] in sys.stdlib_module_names


def is_generated(cls: type[Any]) -> bool:
    """Return whether a call such as `create_model` made *cls*, and no module has it."""
    if "<locals>" in cls.__qualname__ or "[" in cls.__name__ or is_resolvable(cls):
        return False
    members = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    return not any(member is cls for member in [*members.values()])


def _find_in_module(module: str, qualified: str) -> type[Any] | None:
    found: Any = sys.modules.get(module)
    # Avoid `getattr`, which can trigger a lazy import.
    for part in qualified.split("."):
        if not isinstance(found, ModuleType | type):
            return None
        found = vars(found).get(part)
    return found if isinstance(found, type) else None


def get_main_module_name() -> str:
    """Return the importable name of the main module."""
    main = sys.modules.get(_MAIN)
    spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    if spec is not None:
        return str(spec.name)
    return _MAIN if file is None else _derive_module_name(file)


@lru_cache(maxsize=8)
def _derive_module_name(file: str) -> str:
    path = Path(file).absolute()
    parts = [path.stem]
    for folder in path.parents:
        if not (folder / "__init__.py").is_file():
            break
        parts.insert(0, folder.name)
    return ".".join(parts)

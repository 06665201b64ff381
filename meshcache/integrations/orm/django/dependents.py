"""Finds a project's modules that use `depends_on`, and imports all but scripts.

Any such module makes each process invalidate the tables that it writes. Only a process
that has imported a function can narrow that by its `arguments`.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Final

from django.apps import apps
from django.conf import settings

from meshcache.integrations.orm.django.watching import watch_project
from meshcache.integrations.orm.tables import searched_projects
from meshcache.logs import Logger
from meshcache.memoized.identity.project import (
    describe_package,
    is_library_file,
    list_files,
)

_USE: Final = re.compile(
    rb"^[ \t]*(?:@|[\w.]+ *= *)(?:\w+\.)*depends_on\(", re.MULTILINE
)
_DEFINING_CALLS: Final = frozenset(
    {"Cache", "depends_on", "memoize", "memoize_many", "get_user_model", "get_model"}
    | {"getLogger", "get_logger", "Library", "TypeVar", "NewType", "namedtuple"}
    | {"compile", "Decimal", "timedelta", "frozenset", "gettext_lazy", "_", "path"}
    | {"get_class", "get_classes", "getattr", "getenv", "Q", "F", "object", "Signal"}
)
"""The functions that a module may call for a constant, and still be no script."""
_log: Final = Logger("meshcache.integrations")


def import_dependents() -> None:
    """Import those in the packages of the project's apps, settings and URLs."""
    searched_projects.add("django")
    for module, source in sorted(dict(_find_modules()).items()):
        watch_project()
        try:
            if module not in sys.modules and _only_defines(ast.parse(source).body):
                import_module(module)
        except Exception as error:  # noqa: BLE001 - the project may never import it
            _log.warning(
                "cannot import %s at the start (%s: %s), so this process's changes are "
                "not narrowed by its arguments= until something else imports it",
                module,
                type(error).__name__,
                error,
            )


def _only_defines(statements: list[ast.stmt]) -> bool:
    """Return whether the top level of a module does nothing but define names."""
    return all(map(_is_definition, statements))


def _is_definition(statement: ast.stmt) -> bool:
    match statement:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return True
        case ast.If(test=test, body=body, orelse=others):
            is_skipped = ast.unparse(test) == "__name__ == '__main__'"
            branches = others if is_skipped else body + others
            return _has_no_effect(test) and _only_defines(branches)
        case ast.Try(handlers=handlers):
            handling = [each for handler in handlers for each in handler.body]
            parts = statement.body, handling, statement.orelse, statement.finalbody
            return all(map(_only_defines, parts))
        case ast.For() | ast.While() | ast.With() | ast.Raise():
            return False
    return _has_no_effect(statement)


def _has_no_effect(node: ast.AST) -> bool:
    if isinstance(node, ast.Lambda):
        return True
    if isinstance(node, ast.Call) and not isinstance(node.func, ast.Call):
        name = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
        if name not in _DEFINING_CALLS:
            return False
    return all(map(_has_no_effect, ast.iter_child_nodes(node)))


def _find_modules() -> Iterator[tuple[str, bytes]]:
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
                yield ".".join((package, *parts)).removesuffix(".__init__"), text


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

"""The templates and prompts that count for a function or a page."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from os import fsencode
from pathlib import Path
from typing import Final

from xxhash import xxh3_128, xxh3_128_digest

from meshcache.memoized.identity.dependencies import Dependencies
from meshcache.memoized.identity.project import list_templates

TEMPLATES: Final = "templates"
"""The name under which they count."""

_MAX_PROJECTS: Final = 64
_ENGINES: Final = (
    *("jinja2", "mako", "django.template", "django.shortcuts"),
    *("flask.templating", "quart.templating", "starlette.templating"),
)
_TEXT_SUFFIXES: Final = ".txt", ".md", ".sql", ".prompt", ".html", ".j2", ".jinja"
_MAX_TEXT_BYTES: Final = 1024 * 1024
"""A larger file is taken for data."""


def describe_templates(
    found: Dependencies, root: str, *, has_release: bool
) -> list[tuple[str, str]]:
    """Return the part for the templates that a function may render, if there are any.

    *has_release* says that the `release` setting counts, and so stands for them.
    """
    modules = found.libraries.values()
    has_engine = any(f"{x}.".startswith(f"{y}.") for x in modules for y in _ENGINES)
    if has_release or not (has_engine or found.untracked):
        return []
    # Without an engine in sight, an HTML file is more likely a program's output.
    files = _list_files(root, find_working_folder(root), only_in_folders=not has_engine)
    return [(TEMPLATES, _digest_templates(files).hex())] if files else []


def find_working_folder(root: str) -> str:
    """Return *root* in its place if it has been removed, as a deploy may do."""
    with suppress(FileNotFoundError):
        return str(Path.cwd())
    return root


def describe_text_files(
    found: Dependencies, root: str, find_files: Callable[[str], list[str]]
) -> list[tuple[str, str]]:
    """Return a part for each text of the project that a function names and reads."""
    if not found.readers or found.has_writers:
        return []
    parts = []
    for name in sorted(x for x in found.texts if x.endswith(_TEXT_SUFFIXES)):
        files = (Path(file) for file in find_files(name))
        own = {
            file
            for file in files
            if file.is_relative_to(root) and file.stat().st_size <= _MAX_TEXT_BYTES
        }
        parts += [(Path(name).name, _digest(sorted(own)).hex())] if own else []
    return parts


def digest_page_templates(root: str) -> bytes:
    """Hash all templates that a page of the project may render."""
    return _digest_templates(_list_files(root, str(Path.cwd()), only_in_folders=False))


@lru_cache(maxsize=_MAX_PROJECTS)
def _list_files(
    root: str, working_folder: str, *, only_in_folders: bool
) -> tuple[str, ...]:
    """Return those of a project, and those that `directory="templates"` finds."""
    files = list_templates(root)
    if only_in_folders:
        files = [x for x in files if TEMPLATES in Path(x).relative_to(root).parts]
    elif not Path(working_folder).is_relative_to(root):
        files += list_templates(f"{working_folder}/{TEMPLATES}")
    return tuple(files)


@lru_cache(maxsize=_MAX_PROJECTS)
def _digest_templates(files: tuple[str, ...]) -> bytes:
    return _digest(map(Path, files))


def _digest(files: Iterable[Path]) -> bytes:
    digest = xxh3_128()
    for file in files:
        with suppress(OSError):  # No result depends on a file that cannot be read.
            digest.update(fsencode(file.name) + xxh3_128_digest(file.read_bytes()))
    return digest.digest()


def forget_templates() -> None:
    """Read the files again at their next use."""
    _list_files.cache_clear()
    _digest_templates.cache_clear()

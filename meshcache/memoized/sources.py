"""A project's source files: their location, their imports and their age.

Nothing here imports or runs a module.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_64_hexdigest

from meshcache.memoized.bytecode import CodeSummary, Import

__all__ = [
    "ModuleLocation",
    "changed_since_import",
    "find_imported_files",
    "is_library_file",
    "list_package_files",
    "locate_module",
    "summarize_file",
]

_LIBRARY_FOLDERS: Final = (
    f"{Path(re.__file__).parents[1]}{os.sep}",
    f"{Path(__file__).parents[1]}{os.sep}",
)
_IMPORT: Final = re.compile(
    r"\n[ \t]*(?:from +([\w.]+) +)?import +(\([^)]*\)|(?:\\\n|[^\n#;])+)"
)
_DOTTED_NAME: Final = re.compile(r"\w[\w.]*")
_QUOTED_WORD: Final = re.compile(r"""["'](\w+)["']""")
_COMMAND_LINE_NAMES: Final = "argv", "parse_args", "parse_known_args", "docopt"


class ModuleLocation(NamedTuple):
    """The folder that a module is imported from, and the module's name there."""

    root: Path
    module: str


def locate_module(file: Path) -> ModuleLocation:
    """Return a file's import root and module name, whether run or imported.

    The module name is part of every memoized key. Changing how it is derived would
    stop invalidations from reaching other releases.
    """
    parts = [] if file.stem == "__init__" else [file.stem]
    folder = file.parent
    while (folder / "__init__.py").is_file() and folder != folder.parent:
        parts.insert(0, folder.name)
        folder = folder.parent
    return ModuleLocation(folder, ".".join(parts))


def is_library_file(file: str) -> bool:
    """Return whether *file* belongs to Python, meshcache or an installed package."""
    installed = "site-packages" in file or "dist-packages" in file
    return installed or file.startswith(_LIBRARY_FOLDERS)


def find_imported_files(statement: Import, importer: Path) -> Iterator[Path]:
    """Yield the source files that an import statement in *importer* may run."""
    module = statement.module.lstrip(".")
    parts = module.split(".") if module else []
    if level := len(statement.module) - len(module):
        roots = list(importer.parents[level - 1 : level])
    elif parts[0] in sys.stdlib_module_names:
        return
    else:
        roots = _find_roots(parts[0], importer.parent, tuple(sys.path))
    modules = [parts[: end + 1] for end in range(len(parts))] or [[]]
    modules += ([*parts, name] for name in statement.names)
    for root in roots:
        for names in modules:
            path = "/".join([str(root), *names])
            candidates = f"{path}/__init__.py", f"{path}.py"
            yield from map(Path, filter(os.path.isfile, candidates))


@lru_cache(maxsize=1024)
def _find_roots(package: str, start: Path, search_path: tuple[str, ...]) -> list[Path]:
    """Return the folders that contain a top-level module or package."""
    from importlib.util import find_spec  # noqa: PLC0415 - slow to import, rarely used

    folders = [locate_module(start / "module.py").root]
    folders += (Path(entry).absolute() for entry in search_path)
    try:
        spec = find_spec(package)  # An editable install may not be on the path.
    except (ImportError, ValueError):
        spec = None
    if spec is not None and spec.origin and spec.has_location:
        folders.append(locate_module(Path(spec.origin)).root)
    return [
        folder
        for folder in dict.fromkeys(folders)
        if any(map(os.path.exists, (folder / package, folder / f"{package}.py")))
    ]


def list_package_files(folder: Path) -> Iterator[Path]:
    """Yield the importable source files below *folder*, in a fixed order."""
    for parent, folders, files in os.walk(folder):
        if "pyvenv.cfg" in files:
            folders.clear()
        folders[:] = sorted(filter(str.isidentifier, set(folders) - {"node_modules"}))
        yield from (Path(parent, name) for name in sorted(files) if name[-3:] == ".py")


def summarize_file(file: Path) -> tuple[CodeSummary, list[Path]]:
    """Return the summary of a whole file, and the files that it imports."""
    try:
        return _summarize_text(file, xxh3_64_hexdigest(file.read_bytes()))
    except OSError:
        return CodeSummary(), []


@lru_cache(maxsize=4096)
def _summarize_text(file: Path, digest: str) -> tuple[CodeSummary, list[Path]]:
    """Find a file's imports and strings by regex, which is faster than parsing."""
    text = file.read_text("utf-8", "replace")
    summary = CodeSummary(
        digest=digest,
        names={name for name in _COMMAND_LINE_NAMES if name in text},
        strings=set(_QUOTED_WORD.findall(text)),
    )
    for module, imported in _IMPORT.findall("\n" + text.replace(";", "\n")):
        names = tuple(_DOTTED_NAME.findall(imported))
        if module:
            summary.imports.append(Import(module, names))
        else:
            summary.imports += (Import(name, ()) for name in names)
    files = (find_imported_files(statement, file) for statement in summary.imports)
    return summary, list(dict.fromkeys(chain.from_iterable(files)))


def changed_since_import(file: str | Path, module: str) -> bool:
    """Return whether *file* may differ from the code that was loaded as *module*."""
    earliest_import = _imports.earlier_modules.get(module, _imports.checkpoint)
    try:
        status = Path(file).stat()
    except OSError:
        return False
    # Deployment tools preserve the modification time, but cannot set the change time.
    changed = status.st_ctime if os.name == "posix" else status.st_mtime
    return changed > earliest_import


def _read_process_age() -> float:
    """Return a lower bound for the seconds since this process started."""
    if sys.platform == "linux":
        try:
            fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
            started = (int(fields[19]) + 1) / os.sysconf("SC_CLK_TCK")
            return time.clock_gettime(time.CLOCK_BOOTTIME) - started
        except (OSError, ValueError, IndexError):
            pass
    return time.thread_time()


class _ImportTimes:
    """Lower bounds for the time at which each module was imported."""

    def __init__(self) -> None:
        age = _read_process_age()
        self.checkpoint = time.time() - age
        self.earlier_modules: dict[str, float] = {}
        self.advance()

    def advance(self) -> None:
        """Record that the modules not yet loaded will be imported after now."""
        loaded = dict.fromkeys(sys.modules, self.checkpoint)
        self.earlier_modules = loaded | self.earlier_modules
        self.checkpoint = time.time()


_imports: Final = _ImportTimes()
if hasattr(os, "register_at_fork"):
    # After a graceful reload, the workers of an old master import new files.
    os.register_at_fork(after_in_child=_imports.advance)

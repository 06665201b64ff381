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
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_64_hexdigest

from meshcache.memoized.bytecode import CodeSummary, Import

__all__ = [
    "Home",
    "changed_since_import",
    "find_imported_files",
    "home_of",
    "is_library_file",
    "list_package_files",
    "summarize_file",
]

_LIBRARY_FOLDERS: Final = (
    f"{Path(re.__file__).parents[1]}{os.sep}",
    f"{Path(__file__).parents[1]}{os.sep}",
)
_IMPORT: Final = re.compile(
    r"(?:\bfrom +([\w.]+) +)?\bimport +(\([^)]*\)|(?:\\\n|[^\n#;])+)"
)
_DOTTED_NAME: Final = re.compile(r"\w[\w.]*")
_QUOTED_WORD: Final = re.compile(r"""["'](\w+)["']""")
_WORD: Final = re.compile(r"\w+")


class Home(NamedTuple):
    """The folder that a module is imported from, and the module's name there."""

    root: Path
    module: str


def home_of(file: Path) -> Home:
    """Return the home of a source file, however it was run or imported.

    The module name is part of every memoized key. Changing how it is derived would
    stop invalidations from reaching other releases.
    """
    parts = [] if file.stem == "__init__" else [file.stem]
    folder = file.parent
    while (folder / "__init__.py").is_file() and folder != folder.parent:
        parts.insert(0, folder.name)
        folder = folder.parent
    return Home(folder, ".".join(parts))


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
        roots = _find_roots(parts[0], (str(home_of(importer).root), *sys.path))
    modules = [parts[: end + 1] for end in range(len(parts))] or [[]]
    modules += ([*parts, name] for name in statement.names)
    for root in roots:
        for path in (root.joinpath(*names) for names in modules):
            yield from filter(
                os.path.isfile, (path / "__init__.py", Path(f"{path}.py"))
            )


@lru_cache(maxsize=256)
def _find_roots(package: str, search_path: tuple[str, ...]) -> list[Path]:
    """Return the folders that contain a top-level module or package."""
    from importlib.util import find_spec  # noqa: PLC0415 - slow to import, rarely used

    folders = [Path(entry).absolute() for entry in search_path]
    try:
        spec = find_spec(package)  # An editable install may not be on the path.
    except (ImportError, ValueError):
        spec = None
    if spec is not None and spec.origin and spec.has_location:
        folders.append(home_of(Path(spec.origin)).root)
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


def summarize_file(file: Path) -> CodeSummary:
    """Summarize a whole file by its text, which is much faster than parsing it."""
    try:
        text = file.read_text("utf-8", "replace")
    except OSError:
        return CodeSummary()
    summary = CodeSummary(
        digest=xxh3_64_hexdigest(text.encode()),
        names=set(_WORD.findall(text)),
        strings=set(_QUOTED_WORD.findall(text)),
    )
    for module, imported in _IMPORT.findall(text):
        names = tuple(_DOTTED_NAME.findall(imported))
        if module:
            summary.imports.append(Import(module, names))
        else:
            summary.imports += (Import(name, ()) for name in names)
    return summary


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

"""Keep two applications from using one cache of a cluster that nobody has named.

No rule can tell a second application from a second folder of the first. Giving each a
cluster of its own would lose invalidations in silence whenever the rule is wrong. So
the first *project* registers each cache that it uses, and another one is refused.

A registration is a small file beside the store, and lasts as long as the entries. One
that only a developer's terminal has used, or whose folder is gone, lapses once all
processes have left the store. The next project then empties that cache, and takes it
over.
"""

from __future__ import annotations

import glob
import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from functools import lru_cache
from inspect import unwrap
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from xxhash import xxh3_64_hexdigest

from meshcache.config import Config
from meshcache.errors import ConfigError
from meshcache.host.stores import StoreHandle, is_unused

MAX_REGISTRATIONS: Final = 256
"""For one store. An application may have a cache for each tenant."""

_ROOT_FILES: Final = (
    "pyproject.toml",
    "setup.py",
    "manage.py",
    "requirements.txt",
    ".git",
)
_INSTALLED: Final = re.compile(r".*/(site|dist)-packages/[^/]+")
_RELEASE: Final = re.compile(
    r"""(?x)(?:(?:
        (?: (?<=/releases/) | (?<=/builds/) | (?<=/deploys/) ) v?\d[^/]*
        | (?:release|build|deploy)[-_]?v?\d+ (?![a-z0-9.])
        | 20\d\d[-_]?\d\d[-_]?\d\d [\dTZ:_-]* (?![a-z0-9])
        | \d+(?:\.\d+)+ (?:(?:a|b|rc|\.dev|\.post)\d+)?
        | (?<![a-z0-9]) (?=[a-f]*\d) [0-9a-f]{7,} (?![a-z0-9])
    )[-_]?)+"""
)
"""What differs between the folders of two releases: a number, date, version or hash."""

_registered: Final[set[tuple[int, Origin]]] = set()


class Origin(NamedTuple):
    """A cache's name, and the file of the application that has asked for it.

    Attributes:
        is_by_folder: its keys include the project's folder, as a memoized function's
            do, so only a project in the same folder can conflict.
    """

    name: str
    file: str
    is_by_folder: bool = False


class _Term(IntEnum):
    LAPSED = 0
    TERMINAL = 1
    LASTING = 2


class _Project(NamedTuple):
    folder: str
    database: str
    imports: str = ""
    """The digests of the projects that its first process had imported."""

    def __str__(self) -> str:
        database = self.database and f" with the database {self.database!r}"
        return f"the application in {self.folder!r}{database}"

    def includes(self, other: _Project) -> bool:
        """Return whether this process, of this project, also belongs to *other*."""
        if self.database and other.database and self.database != other.database:
            return False
        return (
            self.folder == other.folder
            or _digest(self.folder) in other.imports.split()
            or _digest(other.folder) in _list_imports()
        )


def _digest(text: str) -> str:
    return xxh3_64_hexdigest(os.fsencode(text))


def _list_imports() -> set[str]:
    """Return the digests of the folders of all projects that this process imports."""
    files = filter(None, map(_get_file, [*sys.modules.values()]))
    return {_digest(_find_folder(each)) for each in {*map(os.path.dirname, files)}}


def find_origin(name: str) -> Origin | None:
    """Return the origin of a cache that is being created; None at a prompt.

    That is the nearest caller in a project's own code, or at the top level of an
    installed module. Frameworks and servers only pass the call on.
    """
    frame = sys._getframe()  # noqa: SLF001
    while (caller := frame.f_back) is not None:
        frame, module = caller, str(caller.f_globals.get("__name__"))
        file, package = frame.f_globals.get("__file__"), module.partition(".")[0]
        if package == "meshcache" or package in sys.stdlib_module_names:
            continue
        if type(file) is not str or file.startswith("<"):
            is_notebook = module == "__main__" and "ipykernel" in sys.modules
            return (
                Origin(name, str(Path("notebook").absolute())) if is_notebook else None
            )
        if not (_INSTALLED.match(file) or Path(file).parent.name == "bin"):
            return Origin(name, os.path.abspath(file))  # noqa: PTH100
        if frame.f_code.co_name == "<module>" and module != "__main__":
            return Origin(name, file)
    return Origin(name, "") if "django.conf" in sys.modules else None


def find_module_origin(
    name: str, function: Callable[..., object], *, is_by_folder: bool = False
) -> Origin | None:
    """Return the origin of a function's cache; None if its module has no file."""
    file = getattr(unwrap(function), "__globals__", {}).get("__file__")
    if type(file) is not str or file.startswith("<"):
        return None
    return Origin(name, os.path.abspath(file), is_by_folder)  # noqa: PTH100


def register_cache(
    origin: Origin, config: Config, handle: StoreHandle, empty: Callable[[], object]
) -> None:
    """Record that this project uses a cache. *empty* is called before a takeover.

    Raises:
        ConfigError: no cluster is named, and the cache is another application's, or
            this application has it in a named cluster.
    """
    folder, store_id = handle.path, handle.store.shared.host
    if folder is None or (store_id, origin) in _registered:
        return
    if (project := _find_project(origin)) is not None:
        name = f"{origin.name}\0{project.folder if origin.is_by_folder else ''}"
        path = folder / f"project-{store_id:x}-{_digest(name)}"
        with suppress(OSError):  # A full disk must not stop a node.
            if not config.is_named and config.secret is None:
                _check_named_clusters(path, project)
            holder = _register(path, project, config, empty)
            if holder is not None:
                raise ConfigError(
                    f"the cache {origin.name!r} has the values of {holder}, and this "
                    f"is {project}. Give each application its own cluster, as with "
                    "MESHCACHE_CLUSTER=shop. If both are one application, set "
                    "MESHCACHE_CLUSTER=default."
                )
    if len(_registered) >= MAX_REGISTRATIONS:
        _registered.clear()
    _registered.add((store_id, origin))


def lapse_registrations(handle: StoreHandle) -> None:
    """Update the registrations of a store that no other process is using."""
    assert handle.path is not None
    with suppress(OSError):
        for path in handle.path.glob("project-*"):
            if not path.name.startswith(f"project-{handle.store.shared.host:x}-"):
                path.unlink()  # Its store was emptied.
            elif (held := _read(path)) and (
                held[1] is _Term.TERMINAL or _is_gone(held[0].folder)
            ):
                _write(path, held[0], _Term.LAPSED, os.replace)


def _is_gone(folder: str) -> bool:
    pattern = "*".join(map(glob.escape, folder.split("*")))
    return not any(glob.iglob(pattern))  # noqa: PTH207 - it is absolute


def _register(
    path: Path, project: _Project, config: Config, empty: Callable[[], object]
) -> _Project | None:
    """Register *project* at *path*; return the other project that is in its way."""
    term = _Term.TERMINAL if _is_at_terminal() else _Term.LASTING
    if not path.exists():
        if len([*path.parent.glob("project-*")]) >= MAX_REGISTRATIONS:
            return None
        with suppress(FileExistsError):
            _write(path, _add_imports(project, config), term, os.link)
    holder, held_term = _read(path) or (project, _Term.LAPSED)
    if config.is_named or project.includes(holder):
        if term > held_term:
            _write(path, holder, term, os.replace)
    elif held_term is _Term.LAPSED and not config.seeds:
        empty()  # First, because a sibling may use the cache as soon as it is ours.
        _write(path, _add_imports(project, config), term, os.replace)
    else:
        return holder
    return None


def _add_imports(project: _Project, config: Config) -> _Project:
    """Keep a script that is first from shutting out the application that it imports."""
    return project._replace(
        imports="" if config.is_named else " ".join(_list_imports())
    )


def _check_named_clusters(path: Path, project: _Project) -> None:
    """Refuse a job that lacks the name under which its application has this cache."""
    if (own := _read(path)) and own[1] is _Term.LASTING:
        return  # It ran without a name first, so the named one is another deployment.
    digest = path.name.rpartition("-")[2]
    used = tuple(f"project-{store_id:x}-" for store_id, _ in _registered.copy())
    for other in path.parents[1].glob(f"*/project-*-{digest}"):
        is_own = other.parent == path.parent or other.name.startswith(used)
        held = None if is_own else _read(other)
        if held is None or not project.includes(held[0]):
            continue
        if held[1] is _Term.LASTING or not is_unused(other.parent):
            cluster = unquote(other.parent.stem).partition("@")[0]
            raise ConfigError(
                f"{held[0]} uses the cluster {cluster!r} on this machine, but this "
                "process names none, so its writes and invalidations would be lost. "
                "Give it the application's MESHCACHE_* variables, or "
                "MESHCACHE_CLUSTER=default to keep it apart."
            )


def _read(path: Path) -> tuple[_Project, _Term] | None:
    with suppress(OSError, ValueError):
        folder, database, imports, term = os.fsdecode(path.read_bytes()).split("\0")
        return _Project(folder, database, imports), _Term(int(term))
    return None


def _write(
    path: Path, project: _Project, term: _Term, publish: Callable[[Path, Path], None]
) -> None:
    draft = path.with_name(f"draft-{os.urandom(8).hex()}")
    try:
        draft.touch(0o600)
        draft.write_bytes(os.fsencode("\0".join([*project, str(term.value)])))
        publish(draft, path)
    finally:
        draft.unlink(missing_ok=True)


def _is_at_terminal() -> bool:
    is_in_editor = "PYCHARM_HOSTED" in os.environ or "ipykernel" in sys.modules
    return is_in_editor or os.isatty(1) or os.isatty(2)


def _find_project(origin: Origin) -> _Project | None:
    """Return the project of a cache. Under Django, that is where the settings are."""
    file, database = origin.file, ""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured:
        database = settings.DATABASES.get("default", {}).get("NAME") or ""
        if not origin.is_by_folder:
            module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
            file = _get_file(module) or file
    with suppress(ValueError):
        url = urlsplit(os.environ.get("DATABASE_URL", ""))
        # Without a scheme it may be "host=db password=...", all of which is the path.
        database = database or (url.scheme and url.path)
    file = sys.executable if hasattr(sys, "frozen") else file
    folder = file and _find_folder(os.path.dirname(file))  # noqa: PTH120
    return _Project(folder, Path(database).name) if folder else None


def find_working_project() -> str | None:
    """Return the project that has the working directory, the same in each release."""
    with suppress(OSError):  # The directory has been removed.
        if root := _find_root(Path.cwd()):
            return _RELEASE.sub("*", str(root))
    return None


def _get_file(module: object) -> str | None:
    """Return a module's file, without making a lazy module load."""
    if issubclass(type(module), ModuleType):
        file = ModuleType.__getattribute__(module, "__dict__").get("__file__")
        return file if type(file) is str else None
    return None


@lru_cache(maxsize=4096)
def _find_folder(directory: str) -> str:
    """Return the root of the project that has *directory*, the same in each release."""
    root = start = Path(os.path.realpath(directory))
    if installed := _INSTALLED.match(str(start)):
        return _RELEASE.sub("*", installed[0])
    while os.path.exists(root / "__init__.py") and root != root.parent:  # noqa: PTH110
        root = root.parent
    return _RELEASE.sub("*", str(_find_root(start) or root))


def _find_root(start: Path) -> Path | None:
    """Return the nearest folder from *start* upwards that has a project's files."""
    for folder in (start, *start.parents):
        if str(folder) == os.environ.get("HOME"):
            break  # A repository of dotfiles does not make all projects one.
        if any(os.path.exists(folder / name) for name in _ROOT_FILES):  # noqa: PTH110 - it never raises
            return folder
    return None

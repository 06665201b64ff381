"""The public names, and the `__all__` of every module."""

from __future__ import annotations

import importlib
import inspect
import tomllib
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from types import ModuleType

import pytest

import meshcache
from meshcache import MeshCacheError

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "meshcache"

PUBLIC = [
    "MISSING",
    "UNSET",
    "AsyncMemoized",
    "Cache",
    "CacheEntry",
    "CacheInfo",
    "Changed",
    "Codec",
    "Config",
    "ConfigError",
    "Explanation",
    "Identity",
    "KeyMissing",
    "KeyRefused",
    "LoadError",
    "LoadTimeout",
    "Lock",
    "LockError",
    "LockNotHeld",
    "LockTimeout",
    "Member",
    "Memoized",
    "MeshCacheError",
    "Node",
    "NodeClosed",
    "NodeState",
    "NotANumber",
    "NotReady",
    "PeerTimeout",
    "PeerUnavailable",
    "RecursiveLoad",
    "SerializationError",
    "State",
    "ValueTooLarge",
    "ainvalidate_tables",
    "ainvalidate_tags",
    "around_loads",
    "bypass",
    "carry_state",
    "invalidate_tables",
    "invalidate_tags",
    "memoize",
    "memoize_many",
    "node",
    "register",
    "show_keys",
    "start",
    "stop",
    "tag",
    "untracked",
]

CACHE = [
    "get",
    "set",
    "add",
    "touch",
    "delete",
    "incr",
    "decr",
    "get_many",
    "set_many",
    "delete_many",
    "get_or_load",
    "clear",
    "memoize",
    "memoize_many",
    "name",
    "node",
]
NODE = [
    "start",
    "stop",
    "state",
    "me",
    "members",
    "table",
    "ready",
    "settled",
    "wait_ready",
    "owner",
    "explain",
    "stats",
    "reports",
    "cache",
    "subscribe",
    "changes",
]


def modules() -> list[str]:
    """Every module of the package but those that are run with `-m`."""
    paths = sorted(PACKAGE.rglob("*.py"))
    names = [".".join(p.relative_to(ROOT).with_suffix("").parts) for p in paths]
    return [n.removesuffix(".__init__") for n in names if not n.endswith("__main__")]


def import_if_installed(name: str) -> ModuleType | None:
    """Import a module; return None if it needs an extra that is not installed."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        optional = name.startswith(("meshcache.integrations.", "meshcache.exporters."))
        if optional and not error.name.startswith("meshcache"):
            return None
        raise


def is_submodule(package: str, name: str) -> bool:
    """Return whether *name* is a module of *package*, even one that is not compiled."""
    path = ROOT.joinpath(*package.split("."), name)
    return any(path.with_suffix(suffix).exists() for suffix in ("", ".py", ".pyi"))


def test_the_package_exports_exactly_the_public_names():
    assert PUBLIC == meshcache.__all__
    for name in PUBLIC:
        assert hasattr(meshcache, name)


def test_cache_and_node_have_the_expected_methods():
    assert [] == [name for name in CACHE if not hasattr(meshcache.Cache, name)]
    assert [] == [name for name in NODE if not hasattr(meshcache.Node, name)]


def test_every_exception_derives_from_meshcache_error():
    errors = [getattr(meshcache, name) for name in PUBLIC]
    ours = [e for e in errors if inspect.isclass(e) and issubclass(e, Exception)]

    assert 17 == len(ours)
    assert all(issubclass(e, MeshCacheError) for e in ours)


def test_sentinels_have_readable_reprs():
    assert "meshcache.MISSING" == repr(meshcache.MISSING)
    assert "meshcache.UNSET" == repr(meshcache.UNSET)
    assert not meshcache.MISSING


def test_the_version_matches_the_installed_package():
    try:
        installed = version("meshcache")
    except PackageNotFoundError:
        with pytest.raises(PackageNotFoundError):
            meshcache.__version__  # noqa: B018 - it is computed
        return

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["version"] == installed == meshcache.__version__


def test_an_unknown_name_raises_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'Cash'"):
        meshcache.Cash  # noqa: B018 - it is computed

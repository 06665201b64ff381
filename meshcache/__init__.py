"""A peer-to-peer gossip cache embedded in your Python processes.

    import meshcache

    @meshcache.memoize(ttl=60)
    def load_user(user_id: int) -> dict: ...

    load_user(7)    # loaded once by one of all your processes, then read from memory

docs/reference/api.md lists the stable names, and the pages that describe them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from meshcache.cache import Cache
from meshcache.codec.types import register
from meshcache.codec.values import Codec
from meshcache.config import Config
from meshcache.errors import (
    ConfigError,
    KeyMissing,
    KeyRefused,
    LoadError,
    LoadTimeout,
    LockError,
    LockNotHeld,
    LockTimeout,
    MeshCacheError,
    NodeClosed,
    NotANumber,
    NotReady,
    PeerTimeout,
    PeerUnavailable,
    RecursiveLoad,
    SerializationError,
    ValueTooLarge,
)
from meshcache.lifecycle.default import stop
from meshcache.membership.core import Changed
from meshcache.memoized.handles import AsyncMemoized, CacheInfo, Memoized
from meshcache.memoized.identity.fingerprint import Identity
from meshcache.model import MISSING, UNSET, Member, State
from meshcache.nodes import Explanation, Node, NodeState, node, start
from meshcache.operations.bypass import bypass
from meshcache.operations.entry import CacheEntry
from meshcache.operations.frameworks import watch_imports as _watch_imports
from meshcache.operations.loads.hooks import around_loads
from meshcache.operations.lock import Lock
from meshcache.redaction import show_keys
from meshcache.runtime.loading.chain import tag, untracked
from meshcache.runtime.loading.context import carry_state

if TYPE_CHECKING:
    from meshcache.integrations.orm.outside import ainvalidate_tables, invalidate_tables

_watch_imports()

_default_cache = Cache("memoize")
memoize = _default_cache.memoize
"""`Cache.memoize` of a cache named "memoize" on the default node."""
memoize_many = _default_cache.memoize_many
"""`Cache.memoize_many`, on the default node."""
invalidate_tags = _default_cache.invalidate_tags
"""`Cache.invalidate_tags`, for the entries of all caches."""
ainvalidate_tags = _default_cache.ainvalidate_tags
"""The async form of `invalidate_tags`."""

__all__ = [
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


def __getattr__(name: str) -> Any:
    """Return one of the names that would slow down every program's import."""
    if name in {"invalidate_tables", "ainvalidate_tables"}:
        return getattr(import_module("meshcache.integrations.orm.outside"), name)
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib.metadata import version  # noqa: PLC0415 - it is slow to import

    return version(__name__)

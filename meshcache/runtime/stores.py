"""Which store a node uses, by its settings: that of its host, or one of its own."""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path
from typing import Final

from meshcache.config import Config
from meshcache.config.place import directory_path
from meshcache.host.projects import register_project
from meshcache.host.stores import NoStore, Place, clean, enter, enter_private
from meshcache.store.layout import count_segments
from meshcache.transport.keys import stretch
from meshcache.transport.threads import is_patched

__all__ = ["enter_host", "store_path"]

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - `secure` checks what is made there

_log = logging.getLogger("meshcache.store")
_told: set[str] = set()


def _realm(config: Config) -> str:
    """Return what processes must have in common that share a store.

    Two secrets are two clusters, which never meet.
    """
    if config.secret is None:
        return config.cluster
    from hashlib import blake2b  # noqa: PLC0415 - see `stretch`

    # A path is in logs and errors, so it is made of the key, not of the secret.
    key = stretch(config.secret, config.cluster)
    digest = blake2b(key, digest_size=8).hexdigest()
    return f"{config.cluster}@{digest}"


def store_path(config: Config) -> Path:
    """Return where the store of this host lies; the same for all of this user.

    Memory is best kept in memory: without a setting that is /dev/shm, where there is
    one, and else the place where nodes meet.
    """
    base = config.arena_dir or config.runtime_dir or _shared_memory()
    return directory_path(_realm(config), base, os.environ)


def _shared_memory() -> str | None:
    if sys.platform == "linux" and Path(_SHARED_MEMORY).is_dir():
        return _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK | os.X_OK) else None
    return None


def enter_host(config: Config) -> Place:
    """Return a node's place in the store of its host, or in one of its own."""
    greenlets = is_patched("time")
    # Nodes that can never meet must not share a store either.
    meets = config.directory or bool(config.seeds)
    if config.host_lane and meets:
        path = store_path(config)
        for left in clean(path.parent):
            _log.info("removed a store in which nobody lived any more: %s", left)
        try:
            place = enter(
                path,
                config.max_bytes,
                linger=config.linger,
                greenlets=greenlets,
                make=not config.observer,
                segments=count_segments(config.max_bytes, config.max_value_bytes),
            )
        except NoStore as error:
            if str(error) not in _told and not config.observer:
                _told.add(str(error))
                _log.warning(
                    "no shared memory for this node, so it is a host of its own: %s",
                    error,
                )
        else:
            if config.cluster == "default" and place.path is not None:
                register_project(place.path, place.store.shared.host)
            return place
    return enter_private(config.max_bytes, greenlets=greenlets)

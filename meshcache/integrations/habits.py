"""Deprecated aliases for the names in `backends`, as release 0.1 exported them."""

from meshcache.integrations.backends import (
    SuppressWriteErrors,
    astore,
    astore_many,
    create_cache,
    store,
    store_many,
    suppress_write_errors,
)

__all__ = [
    "Lossy",
    "accustomed",
    "astore",
    "astore_many",
    "lossy",
    "store",
    "store_many",
]

Lossy = SuppressWriteErrors
accustomed = create_cache
lossy = suppress_write_errors

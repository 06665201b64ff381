"""Compression of large values, for a cache's `compress=` option.

The envelope records the algorithm, so any process can read the value regardless of its
own options. Values stay compressed in the store and on the network.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from enum import IntEnum
from importlib import import_module
from typing import Any, Final, NamedTuple

from meshcache.codec.retry import is_reproducible
from meshcache.errors import ConfigError, SerializationError

COMPRESS_ABOVE: Final = 1024
"""Values up to this many bytes are not worth compressing."""

MAX_EXPANDED: Final = 2**30
"""The maximum decompressed size, which is the upper limit of `max_value_bytes`."""


class Compression(IntEnum):
    """A compression algorithm. The numbers are part of the stored format."""

    NONE = 0
    ZLIB = 1
    ZSTD = 2


class _Algorithm(NamedTuple):
    pack: Callable[[bytes], bytes]
    opener: Callable[[], Any]
    """Creates a decompressor with `decompress(data, max_length)` and `eof`."""


def _zstd() -> _Algorithm:
    try:
        module = import_module("compression.zstd")  # Since Python 3.14
    except ImportError:
        module = import_module("backports.zstd")
    return _Algorithm(module.compress, module.ZstdDecompressor)


_ALGORITHMS: Final[dict[Compression, Callable[[], _Algorithm]]] = {
    Compression.ZLIB: lambda: _Algorithm(
        lambda data: zlib.compress(data, 1), zlib.decompressobj
    ),
    Compression.ZSTD: _zstd,
}


def parse_compression(name: object) -> Compression:
    """Return the algorithm that a `compress=` option names.

    Raises:
        ConfigError: the algorithm is unknown or not installed.
    """
    if name is None:
        return Compression.NONE
    if name not in ("zlib", "zstd"):
        raise ConfigError(
            f'compress={name!r} is not supported; use "zlib", "zstd" or None'
        )
    found = Compression[str(name).upper()]
    try:
        _ALGORITHMS[found]()
    except ImportError:
        raise ConfigError(
            'compress="zstd" needs Python 3.14 or `pip install '
            'meshcache[zstd]`, on every host; "zlib" is always available'
        ) from None
    return found


def compress(body: bytes, algorithm: Compression) -> tuple[bytes, Compression]:
    """Return the compressed body and its algorithm, or *body* if that is no larger."""
    if algorithm is Compression.NONE or not COMPRESS_ABOVE < len(body) <= MAX_EXPANDED:
        return body, Compression.NONE
    smaller = _ALGORITHMS[algorithm]().pack(body)
    return (
        (smaller, algorithm) if len(smaller) < len(body) else (body, Compression.NONE)
    )


def decompress(body: bytes, algorithm: Compression) -> bytes:
    """Decompress a body.

    Raises:
        SerializationError: the body is corrupt or exceeds `MAX_EXPANDED`.
    """
    if algorithm is Compression.NONE:
        return body
    try:
        return _decompress_bounded(body, algorithm)
    except Exception as error:  # Each library has its own exception class.
        if not is_reproducible(error, _decompress_bounded, body, algorithm):
            raise
        raise SerializationError(
            f"the stored value {body[:40]!r} cannot be decompressed with "
            f"{algorithm.name.lower()}: {error}"
        ) from error


def _decompress_bounded(body: bytes, algorithm: Compression) -> bytes:
    opener = _ALGORITHMS[algorithm]().opener()
    data: bytes = opener.decompress(body, MAX_EXPANDED)
    if not opener.eof:
        raise ValueError("the compressed data is truncated, or exceeds 1 GiB in full")
    return data

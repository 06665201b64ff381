"""Long keys and key patterns for the framework backends."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import Final

from meshcache.cache import Cache
from meshcache.operations.invalidations import delete_matching
from meshcache.operations.keys.following import follow_pattern
from meshcache.operations.listing import scan_keys
from meshcache.operations.steps import Steps, run
from meshcache.patterns import compile_glob, escape_literal
from meshcache.runtime.runtime import Runtime

_STR: Final = b"s"
"""The type letter that starts an encoded `str` key."""

_SHORT_KEY_LENGTH: Final = 250
_DIGEST_MARK: Final = "...sha256:"
_DIGEST_BYTES: Final = len(_DIGEST_MARK) + 64


def shorten_key(cache: Cache, key: str, *, reserved: int = 0) -> str:
    """Return *key*, with its end replaced by a hash if it exceeds `max_key_bytes`.

    The caller adds *reserved* bytes to its encoding.
    """
    if len(key) <= _SHORT_KEY_LENGTH:
        return key
    limit = cache.node.config.max_key_bytes - len(cache.region.prefix + _STR) - reserved
    encoded = key.encode(errors="surrogatepass")
    if len(encoded) <= limit:
        return key
    head = encoded[: max(0, limit - _DIGEST_BYTES)].decode(errors="ignore")
    return head + _DIGEST_MARK + sha256(encoded).hexdigest()


def is_shortened(key: str) -> bool:
    """Return whether `shorten_key` has replaced the end of *key*."""
    return key.startswith(_DIGEST_MARK, -_DIGEST_BYTES)


def match_glob(pattern: str) -> Callable[[str], bool]:
    """Return a test of whether a key matches a Redis glob pattern."""
    compiled = compile_glob(pattern.encode())
    return lambda key: bool(compiled.fullmatch(key.encode(errors="surrogatepass")))


def escape_glob(text: object) -> str:
    """Return a pattern that matches only *text*."""
    escaped = escape_literal(str(text).encode(errors="surrogatepass"))
    return escaped.decode(errors="surrogatepass")


def find_keys(
    cache: Cache, pattern: str, *, include_shortened: bool = False
) -> Iterator[str]:
    """Yield the keys on all hosts that match a Redis glob pattern.

    With *include_shortened*, also yield hashed long keys whose end could have matched.

    Raises:
        PeerUnavailable: a host did not respond, or no seed has answered yet.
    """
    runtime, prefix = cache.region.attached(), cache.region.prefix + _STR
    if runtime is None:
        return
    globs = _make_globs(cache, pattern)[: 1 + include_shortened]
    cursor, timeout = None, cache.region.outage_timeout
    while cursor != 0:
        cursor, page = run(
            runtime,
            scan_keys(
                runtime, prefix, cursor or 0, globs=globs, outage_timeout=timeout
            ),
        )
        for full in page:
            yield full[len(prefix) :].decode(errors="surrogatepass")


def delete_keys(cache: Cache, pattern: str) -> int:
    """Delete what `find_keys` finds with *include_shortened*; return how many keys.

    Raises:
        PeerUnavailable: a host did not respond, or no seed has answered yet.
    """
    return run(*prepare_delete(cache, pattern))


def prepare_delete(cache: Cache, pattern: str) -> tuple[Runtime | None, Steps[int]]:
    """Return the runtime and the steps of `delete_keys`."""
    region, globs = cache.region, _make_globs(cache, pattern)
    runtime = region.attached()
    steps = delete_matching(region, runtime, region.prefix + _STR, globs)
    return runtime, follow_pattern(region, runtime, steps)


def _make_globs(cache: Cache, pattern: str) -> list[bytes]:
    """Return globs for the full keys that match, and the shortened ones that may."""
    prefix = cache.region.prefix + _STR
    literal = re.sub(r"\\(.)|[*?\[].*", r"\1", pattern, flags=re.DOTALL)
    # A key is cut between characters, so it may keep three bytes less.
    kept = max(cache.node.config.max_key_bytes - _DIGEST_BYTES - 3, len(prefix))
    head = (prefix + literal.encode(errors="surrogatepass"))[:kept]
    return [
        escape_literal(prefix) + pattern.encode(errors="surrogatepass"),
        escape_literal(head) + f"*{_DIGEST_MARK}*".encode(),
    ]

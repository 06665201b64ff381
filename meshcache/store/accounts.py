"""Entries, bytes, evictions and expiries of each cache and memoized function.

Each segment has a fixed table with a row for each name, and each entry records its row.
When the table is crowded, a new name takes the row of a name that has no entries left,
or else is counted under `OTHER_NAME`. A writer that is killed may leave a row off by
one entry.

A row also has what shares.py needs: its cache, which a memoized function is a part of,
when it was last written, and how many bytes it keeps when others need memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_intdigest

from meshcache.hashing import strip_variant
from meshcache.store.layout import ACCOUNT_WORDS, PAGE, Layout, Words
from meshcache.store.record import account_of, extent

PINNED_CACHE: Final = b"meshcache.locks"
"""The cache whose entries are never evicted."""

OTHER_NAME: Final = "(other)"
_OWN_NAMES: Final = "meshcache.identities", "meshcache.gateways"
_OWN_SUFFIXES: Final = " (migration)", " (shadow)"
"""The caches of our own records, and those of a migration from Redis."""

UNASSIGNED: Final = 0
"""The row of migrated entries, until a scrub assigns theirs."""
_OTHER: Final = 1
PINNED: Final = 2
INTERNAL: Final = 3
"""The row of tombstones, and of results that a load leaves for its waiters."""
_FIRST: Final = 4

_HASH, _ENTRIES, _BYTES, _EVICTIONS, _CACHE, _WRITTEN, _KEPT, _NAME = range(8)
"""`_WRITTEN` is twice the second of the last write, plus 1 after an eviction."""
_SHARE_SCALE: Final = 1024
_NAME_BYTES: Final = 8 * (ACCOUNT_WORDS - _NAME)
_PROBES: Final = 32
_U32: Final = 2**32 - 1
_U64: Final = 2**64 - 1


class Usage(NamedTuple):
    """The share of one cache or memoized function in a host's store.

    Attributes:
        entries: including replicas, and dead entries that no scan has found yet.
        bytes: of those entries, with their keys and headers.
        evictions: live entries that were removed to free memory.
        expiries: entries that a write or a scan has found expired.
    """

    entries: int
    bytes: int
    evictions: int
    expiries: int


class CacheUse(NamedTuple):
    """What the rows of one cache add up to in a segment.

    Attributes:
        written_at: the monotonic second of the last write.
        lost: whether a row has lost an entry to eviction since its last write.
    """

    bytes: int = 0
    written_at: int = 0
    lost: bool = False


def hash_cache(name: bytes) -> int:
    """Return the hash of a cache, given its name or that of one of its functions."""
    return xxh3_64_intdigest(name.partition(b"|")[0]) | 1


@final
class Accounts:
    """The table of one segment. Changes require the segment's lock."""

    __slots__ = ("_expiries", "_rows", "_total", "_words")

    def __init__(self, segment: memoryview[int], layout: Layout | None = None) -> None:
        layout = layout or Layout.of(segment[:PAGE].cast("Q"))
        self._rows, self._total = layout.account_rows, layout.total
        self._words = segment[layout.accounts_at : layout.accounts_end].cast("Q")
        self._expiries = segment[8 * Words.EXPIRIES : PAGE].cast("I")[: self._rows]

    @property
    def pinned_bytes(self) -> int:
        """The size of the entries of `PINNED_CACHE`."""
        return self._words[PINNED * ACCOUNT_WORDS + _BYTES]

    def open(self, key: bytes) -> int:
        """Return the row of the cache that a full *key* belongs to."""
        name = strip_variant(key).partition(b"\0")[0]
        if not name or name == PINNED_CACHE:
            return PINNED if name else INTERNAL
        words, hashed, vacant = self._words, xxh3_64_intdigest(name) | 1, 0
        for step in range(_PROBES):
            row = _FIRST + ((hashed >> 48) + step) % (self._rows - _FIRST)
            known = words[row * ACCOUNT_WORDS + _HASH]
            if known == hashed:
                return row
            if not known:
                vacant = row
                break
            if not vacant and not words[row * ACCOUNT_WORDS + _ENTRIES]:
                vacant = row
        if not vacant:
            return _OTHER
        at = vacant * ACCOUNT_WORDS
        self._add(_OTHER, _EVICTIONS, words[at + _EVICTIONS])
        self._expiries[_OTHER] = self._expiries[_OTHER] + self._expiries[vacant] & _U32
        self._expiries[vacant] = 0
        fresh = bytes(8 * _NAME) + name[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0")
        words[at : at + ACCOUNT_WORDS] = memoryview(fresh).cast("Q")
        words[at + _CACHE] = hash_cache(name)
        words[at + _HASH] = hashed
        return vacant

    def restore(self, row: int, counts: memoryview[int], name: bytes) -> None:
        """Fill a row from an earlier layout: its hash, counts and name."""
        at = row * ACCOUNT_WORDS
        self._words[at : at + _CACHE] = counts
        self._words[at + _CACHE] = hash_cache(name.rstrip(b"\0")) if counts[0] else 0
        self._words[at + _NAME : at + ACCOUNT_WORDS] = memoryview(name).cast("Q")

    def note_write(self, row: int, now: float) -> None:
        """Record that an entry was stored in *row*."""
        self._words[row * ACCOUNT_WORDS + _WRITTEN] = 2 * int(min(max(now, 0), 2**62))

    def count_entry(self, meta: int, sign: int) -> None:
        """Add (*sign* 1) or subtract (-1) the entry that has this *meta*."""
        row = account_of(meta)
        self._add(row, _ENTRIES, sign)
        self._add(row, _BYTES, sign * extent(meta))

    def count_eviction(self, meta: int) -> None:
        """Count the eviction of the live entry that has this *meta*."""
        self._add(account_of(meta), _EVICTIONS, 1)
        self._words[self._locate(account_of(meta)) + _WRITTEN] |= 1

    def count_expiry(self, meta: int) -> None:
        """Count the expiry of the entry that has this *meta*."""
        row = self._locate(account_of(meta)) // ACCOUNT_WORDS
        self._expiries[row] = self._expiries[row] + 1 & _U32

    def is_protected(self, meta: int) -> bool:
        """Return whether an entry's cache is within its share of the segment."""
        at = self._locate(account_of(meta))
        kept = self._words[at + _KEPT]
        return kept != 0 and self._words[at + _BYTES] <= kept

    def sum_caches(self) -> dict[int, CacheUse]:
        """Return the use of each cache that has entries, by `hash_cache`."""
        caches: dict[int, CacheUse] = {}
        for at, size in self._list_sizes():
            cache, written = self._words[at + _CACHE], self._words[at + _WRITTEN]
            use = caches.get(cache) or CacheUse()
            caches[cache] = CacheUse(
                use.bytes + size,
                max(use.written_at, written // 2),
                use.lost or bool(written & 1),
            )
        return caches

    def set_shares(
        self, caches: Mapping[int, CacheUse], shares: Mapping[int, int]
    ) -> None:
        """Divide each cache's share among its rows, in proportion to their sizes."""
        self._words[_KEPT::ACCOUNT_WORDS] = memoryview(bytes(8 * self._rows)).cast("Q")
        for at, size in self._list_sizes():
            cache = self._words[at + _CACHE]
            share = min(shares.get(cache, 0), self._total)
            ratio = share * _SHARE_SCALE // caches[cache].bytes
            self._words[at + _KEPT] = size * ratio // _SHARE_SCALE

    def _list_sizes(self) -> list[tuple[int, int]]:
        """Return the first word and the bytes of each row that can have a share."""
        return [
            (row * ACCOUNT_WORDS, min(size, self._total))
            for row, size in enumerate(self._words[_BYTES::ACCOUNT_WORDS].tolist())
            if size and (row == _OTHER or row >= _FIRST)
        ]

    def _locate(self, row: int) -> int:
        return (row if row < self._rows else _OTHER) * ACCOUNT_WORDS

    def _add(self, row: int, field: int, amount: int) -> None:
        at = self._locate(row) + field
        total = self._words[at] + amount
        self._words[at] = total & _U64 if total > 0 else 0

    def read(self) -> Iterable[tuple[str, Usage]]:
        """Yield the name and usage of each row in use. Needs no lock."""
        fixed = {_OTHER: OTHER_NAME, PINNED: PINNED_CACHE.decode()}
        for row in (*fixed, *range(_FIRST, self._rows)):
            words = self._words[row * ACCOUNT_WORDS : (row + 1) * ACCOUNT_WORDS]
            expiries = self._expiries[row]
            if words[_ENTRIES] or words[_EVICTIONS] or expiries:
                name = words[_NAME:].tobytes().rstrip(b"\0").decode(errors="replace")
                yield (
                    fixed.get(row, name),
                    Usage._make([*words[_ENTRIES:_CACHE], expiries]),
                )


def sum_usage(headers: Iterable[memoryview[int]]) -> dict[str, Usage]:
    """Return the usage by name of the segments that have these *headers*."""
    found: dict[str, list[Usage]] = {}
    for header in headers:
        for name, usage in Accounts(memoryview(header.obj)).read():
            found.setdefault(name, []).append(usage)
    return {
        name: Usage(*map(sum, zip(*rows, strict=True)))
        for name, rows in sorted(found.items())
    }


def count_application_entries(headers: Iterable[memoryview[int]]) -> int:
    """Return the entries of some segments without our own records and known garbage."""
    return sum(
        usage.entries
        for name, usage in sum_usage(headers).items()
        if name not in _OWN_NAMES and not name.endswith(_OWN_SUFFIXES)
    )

"""Describe stored entries without the application: their keys, tags and sizes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import filterfalse, islice
from typing import Any, Final, NamedTuple

from meshcache.cache import Cache
from meshcache.cli.invalidations import summarize_reports
from meshcache.codec.envelope import EVERY_TABLE
from meshcache.codec.families import ADDED_TAGS, find_family
from meshcache.codec.keys import decode_key
from meshcache.errors import KeyRefused
from meshcache.hashing import key_hash, split_region, strip_variant
from meshcache.integrations.orm.tables import TableRecord
from meshcache.memoized.aliases.equality import make_common
from meshcache.memoized.scopes import split_scope
from meshcache.nodes import Node
from meshcache.operations.listing import scan_keys
from meshcache.operations.region import Region
from meshcache.operations.remote.reads import read_remote
from meshcache.operations.steps import run
from meshcache.runtime.metrics.figures import shorten_name
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.sources import Kind, Source, find_source
from meshcache.runtime.tags import request_tags
from meshcache.store.listing import ALL_KEYS

MAX_SEARCHED_KEYS: Final = 100_000
_BATCH_KEYS: Final = 64
_MAX_PREFIXES: Final = 10_000

_PREFIX: Final = re.compile(
    r"(?P<django>[^:]*:-?\d+:)?"
    r"(?P<word>django\.contrib\.sessions\.cache(d_db)?|[a-z_.\-]*[a-z_](?=[.:/_\-]|$)|)",
    re.IGNORECASE,
)
_ID: Final = re.compile(r"[0-9a-f]{8,}", re.IGNORECASE)


class StoredKey(NamedTuple):
    """A full key, as it is stored."""

    full: bytes

    @property
    def cache(self) -> str:
        """The name of its cache or memoized function."""
        return strip_variant(self.full).partition(b"\0")[0].decode(errors="replace")

    @property
    def encoded(self) -> bytes:
        """The key within that cache, with its scope."""
        return strip_variant(self.full).partition(b"\0")[2]

    def describe(self) -> dict[str, str]:
        """Return its cache, key and any scope, as the commands take them."""
        key, scope = split_scope(self.encoded)
        fields = {"cache": self.cache, "key": format_key(key)}
        return fields if scope is None else fields | {"scope": format_key(scope)}


def format_key(encoded: bytes) -> str:
    """Return an encoded key as a Python literal, if it is one."""
    try:
        return repr(decode_key(encoded))
    except KeyRefused:  # It contains one of the application's classes.
        return f"<encoded {encoded!r}>"


def open_region(
    node: Node, name: str, codec: str = "msgpack"
) -> tuple[Region, Runtime]:
    """Return the region of a cache or memoized function, and its runtime."""
    cache, _, function = name.partition("|")
    region = Cache(cache, node=node, codec=codec).region
    if function:
        region = region.create_subregion(function)
    runtime = region.attached()
    assert runtime is not None
    return region, runtime


def scan_cache(node: Node, cache: str | None) -> Iterator[StoredKey]:
    """Yield the keys of a cache and its functions, or of all caches."""
    _, runtime = open_region(node, cache or "default")
    seen: set[bytes] = set()  # A key that moves can be listed twice.
    for prefix in (f"{cache}\0", f"{cache}|") if cache else (ALL_KEYS.decode(),):
        cursor = None
        while cursor != 0:
            cursor, page = run(
                runtime, scan_keys(runtime, prefix.encode(), cursor or 0)
            )
            for stored in filterfalse(seen.__contains__, page):
                seen.add(stored)
                yield StoredKey(stored)


def list_dependencies(
    node: Node, cache: str, tags: Collection[int]
) -> dict[str, list[str]]:
    """Return what would end an entry of *cache* with these *tags*, and its scopes."""
    if (folder := node.find_store_folder()) is not None:
        request_tags(folder)
    reports = node.reports()
    facts = [report["environment"] for report in reports.values()]
    sources = _find_sources(node, tags)
    known = {hashed: name for each in facts for hashed, name in each.get("tags", ())}
    names, calls = _name_tags(node, {*tags} - {EVERY_TABLE, *sources}, known)
    models = {name for each in facts for name in each.get("models", {}).get(cache, ())}
    scopes = summarize_reports(node.members(), reports)["scopes"]
    own = (each for each in scopes if each["function"] == shorten_name(cache))
    return {
        "scopes": [name for each in own for name in each["scopes"]],
        "tables": sorted({s.name for s in sources.values() if s.kind is Kind.TABLE}),
        "keys_of": sorted({s.name for s in sources.values() if s.kind is Kind.KEY}),
        "models": sorted(models),
        "tags": names,
        "calls": calls,
    }


def _find_sources(node: Node, tags: Collection[int]) -> dict[int, Source]:
    """Return the source of each tag that stands for a table, or for keys of a cache."""
    if EVERY_TABLE not in tags:
        return {}
    _, runtime = open_region(node, "default")
    run(runtime, TableRecord(node).look_up(runtime))  # It teaches `find_source`.
    found = {tag: find_source(tag) for tag in tags if tag != EVERY_TABLE}
    return {tag: s for tag, s in found.items() if s and s.kind is not Kind.CALL}


def _name_tags(
    node: Node, tags: set[int], known: Mapping[int, str]
) -> tuple[list[str], list[str]]:
    """Return the tags and the memoized calls that an entry's hashes stand for.

    A tag's name comes from this host's processes, and a call from its stored result.
    What is not found there is shown as a hash.
    """
    unknown = tags - {ADDED_TAGS.whole}
    names = {known[hashed] for hashed in unknown & known.keys()}
    unknown -= known.keys()
    calls, explained = set(), set()
    for key in islice(scan_cache(node, None), MAX_SEARCHED_KEYS * bool(unknown)):
        family, (call, _) = find_family(key.cache), split_scope(key.encoded)
        if family.whole not in unknown:
            continue
        explained |= {family.whole, find_family(split_region(key.cache)[0]).whole}
        if family.any_call in unknown:
            explained.add(family.any_call)
            calls.add(f"{key.cache} with any arguments")
        elif tags := unknown & {*map(family.make_tag, (call, make_common(call)))}:
            explained |= tags
            calls.add(f"{key.cache} {format_key(call)}")
    rest = sorted(f"#{hashed:016x}" for hashed in unknown - explained)
    return [*sorted(names), *rest], sorted(calls)


def measure_entries(
    node: Node, keys: Iterable[StoredKey]
) -> Iterator[tuple[StoredKey, int]]:
    """Yield each entry with the bytes of its key and value. This reads them all."""
    _, runtime = open_region(node, "default")
    remaining = iter(keys)
    while batch := [*islice(remaining, _BATCH_KEYS)]:
        located = [(key.full, key_hash(key.full)) for key in batch]
        found = run(runtime, read_remote(runtime, located, ask_owner=True))
        for key, result in zip(batch, found, strict=True):
            if result:
                yield key, len(key.full) + len(result.value)


def find_prefix(key: StoredKey) -> str:
    """Return the start of a text key, up to the separator before its first id."""
    text = key.encoded[1:].decode(errors="replace") if key.encoded[:1] == b"s" else ""
    found = _PREFIX.match(_ID.sub("0", text))
    assert found is not None
    return f"{found[0]}*"


def sum_by_prefix(sizes: Iterable[tuple[StoredKey, int]]) -> list[dict[str, Any]]:
    """Return the entries and bytes of each prefix of each cache, the largest first."""
    entries, totals = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    for key, size in sizes:
        group = key.cache, find_prefix(key)
        if group not in totals and len(totals) >= _MAX_PREFIXES:
            group = key.cache, "*"
        entries[group] += 1
        totals[group] += size
    return [
        {"cache": c, "prefix": p, "entries": entries[c, p], "bytes": size}
        for (c, p), size in totals.most_common()
    ]

"""Commands that inspect and repair entries.

A CACHE argument is a cache's name, or `cache|function|version` for a memoized function.
The version can be left out, as `meshcache caches` does.
"""

from __future__ import annotations

import ast
import json
import os
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from fnmatch import fnmatchcase
from heapq import nlargest
from itertools import islice
from operator import itemgetter
from typing import Any, Final

import click
from rich.table import Table

from meshcache.cache import Cache
from meshcache.cli.inspection import (
    MAX_SEARCHED_KEYS,
    StoredKey,
    format_key,
    list_dependencies,
    measure_entries,
    open_region,
    scan_cache,
    sum_by_prefix,
)
from meshcache.cli.options import (
    combine_options,
    join_options,
    json_option,
)
from meshcache.cli.output import describe_member, escape, print_records, print_table
from meshcache.cli.session import open_data
from meshcache.cli.tables import clear_tables, invalidate_followers, warn_of_tables
from meshcache.clock import monotonic
from meshcache.codec.envelope import Kind, tags_of, unwrap
from meshcache.codec.keys import decode_key, encode_key
from meshcache.codec.msgpacked import decode_without_classes
from meshcache.config import Config
from meshcache.config.units import seconds
from meshcache.errors import KeyRefused, PeerUnavailable, SerializationError
from meshcache.hashing import (
    VARIANT,
    VARIANT_BYTES,
    key_hash,
    split_region,
    strip_variant,
)
from meshcache.host.discards import CLEANED
from meshcache.host.idle import list_idle_stores
from meshcache.host.stores import remove_idle_stores, remove_superseded_store
from meshcache.lifecycle.stores import store_path
from meshcache.memoized.scopes import split_scope
from meshcache.model import UNSET
from meshcache.nodes import Node
from meshcache.operations import invalidations, writes
from meshcache.operations.entry import EncodedKey, find_stored, locate_stored
from meshcache.operations.lock import LOCK_CACHE
from meshcache.operations.region import Region
from meshcache.operations.steps import run
from meshcache.operations.ttl import Ttl
from meshcache.redaction import redact_hash
from meshcache.runtime.metrics.figures import is_in_use, shorten_name
from meshcache.transport.keys import ClusterKey

_DJANGO_CACHE: Final = "django"
"""The name of a Django cache that has no LOCATION, whatever its alias."""
_HOT_KEY_SAMPLES: Final = 10
_TOP_SHOWN: Final = 20

_literal_option = click.option(
    "--literal",
    is_flag=True,
    help="Read KEY and VALUE as Python literals, such as 7 or (1, 'x'), and print "
    "values that way. By default they are text.",
)
_codec_option = click.option(
    "--codec",
    type=click.Choice(["msgpack", "json", "bytes"]),
    default="msgpack",
    show_default=True,
    help="The application's codec for this cache; entries do not record it.",
)
_scope_option = click.option(
    "--scope",
    metavar="SCOPE",
    help="The scope of a memoized call, as `keys` prints it, if several are stored.",
)
_key_arguments = combine_options(
    click.argument("cache"), click.argument("key"), _literal_option, join_options
)


def _parse_argument(text: str, *, literal: bool) -> Any:
    try:
        return ast.literal_eval(text) if literal else text
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError) as error:
        raise click.UsageError(
            f"--literal: {text!r} is not a Python literal; put quotes around text, "
            "or omit --literal"
        ) from error


def _parse_ttl(_context: click.Context, _option: object, text: str | None) -> Ttl:
    if text is None or text == "none":
        return UNSET if text is None else None
    try:
        return seconds(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is {error}; or write none") from error


def _parse_hash(
    _context: click.Context, _option: object, text: str | None
) -> str | None:
    if text is not None and not re.fullmatch("#?[0-9a-fA-F]{16}", text):
        raise click.BadParameter(f"{text!r} does not have 16 hexadecimal digits")
    return text and text.removeprefix("#").lower()


def _add_version(node: Node, cache: str) -> str:
    """Complete `cache|function` with its stored version; leave other names alone."""
    if cache.count("|") != 1:
        return cache
    names = sorted({key.cache for key in scan_cache(node, cache)})
    if len(names) > 1:
        raise click.ClickException(
            f"several versions of {cache!r} are stored; name one of "
            + ", ".join(map(repr, names))
        )
    return names[0] if names else cache


def _add_scope(
    node: Node, cache: str, key: object, scope: str | None
) -> tuple[object, str | None]:
    """Return the key of a call in *scope*, or else in its only one; and that scope."""
    call, scopes = encode_key(key), dict[str | None, object]()
    for stored in scan_cache(node, cache) if "|" in cache or scope else ():
        if stored.cache == cache and split_scope(stored.encoded)[0] == call:
            scopes[stored.describe().get("scope")] = EncodedKey(stored.encoded)
    for wanted in scope, scope and repr(scope):
        if wanted in scopes:
            return scopes[wanted] if scope else key, wanted
    if scope or len(scopes) > 1:
        listed = ", ".join(sorted(filter(None, scopes))[:_TOP_SHOWN]) or "none"
        raise click.ClickException(
            f"pass one of the scopes that have this key as --scope: {escape(listed)}"
        )
    return next(((stored, name) for name, stored in scopes.items()), (key, None))


def _matches_key(shown: str, pattern: str) -> bool:
    """Whether a glob matches a printed key, with or without the quotes of text."""
    is_text = shown.startswith(("'", '"'))
    return fnmatchcase(shown, pattern) or (
        is_text and fnmatchcase(shown[1:-1], pattern)
    )


@click.command(short_help="List the stored keys.")
@click.argument("cache", required=False)
@click.option(
    "--match",
    default="*",
    metavar="GLOB",
    help="List only the keys that match, as in 'user:*'.",
)
@click.option(
    "--hash",
    "digest",
    metavar="HASH",
    callback=_parse_hash,
    help="List only the key with this hash, as logs and the slow log show it.",
)
@click.option("--limit", type=click.IntRange(1), help="Stop after this many keys.")
@click.option(
    "--hottest",
    is_flag=True,
    help="List the keys that are read most, from a second's sample of the near caches.",
)
@click.option("--locks", is_flag=True, help="List the locks that are held.")
@click.option(
    "--largest", is_flag=True, help="List the largest entries. This reads them all."
)
@click.option(
    "--by-prefix",
    is_flag=True,
    help="Add up the entries and bytes of keys that begin alike. This reads them all.",
)
@join_options
@json_option
def keys(  # noqa: PLR0913 - one for each option
    *,
    cache: str | None,
    match: str,
    digest: str | None,
    limit: int | None,
    hottest: bool,
    locks: bool,
    largest: bool,
    by_prefix: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """List the keys of CACHE and its memoized functions, or of all caches.

    Each line has a cache name, a key and any scope, as get, delete and explain take
    them with --literal.
    """
    if hottest + locks + largest + by_prefix + bool(digest) > 1:
        raise click.UsageError(
            "choose one of --hottest, --locks, --largest, --by-prefix and --hash"
        )
    with open_data(**options) as node:
        if hottest or locks:
            records = [
                record
                for record in (_sample_hot_keys if hottest else _list_locks)(node)
                if (not cache or f"{record['cache']}|".startswith(f"{cache}|"))
                and _matches_key(record["key"], match)
            ]
            limit = limit or (_TOP_SHOWN if hottest else None)
            if_empty = "No near cache was read." if hottest else "No lock is held."
            print_records(records[:limit], if_empty, as_json=as_json)
            return
        stored = _find_hash(node, cache, digest) if digest else scan_cache(node, cache)
        found = (key for key in stored if _matches_key(key.describe()["key"], match))
        if largest or by_prefix:
            sizes, limit = measure_entries(node, found), limit or _TOP_SHOWN
            if by_prefix:
                records = sum_by_prefix(sizes)[:limit]
            else:
                top = nlargest(limit, sizes, key=itemgetter(1))
                records = [_describe_size(key, size) for key, size in top]
            print_records(records, "No key is stored.", as_json=as_json)
        elif as_json:
            click.echo(json.dumps([key.describe() for key in islice(found, limit)]))
        else:
            for key in islice(found, limit):
                click.echo("\t".join(map(escape, key.describe().values())))


def _describe_size(key: StoredKey, size: int) -> dict[str, Any]:
    fields = key.describe()
    return {"bytes": size, **fields, "scope": fields.get("scope")}


def _find_hash(node: Node, cache: str | None, digest: str) -> list[StoredKey]:
    """Return the stored key with this hash, by the current or an accepted secret."""
    cluster_key = ClusterKey(node.config)
    secrets = {cluster_key.redaction_key, *filter(None, cluster_key.keyring.keys)}
    for key in scan_cache(node, cache):
        hashed = key_hash(strip_variant(key.full))
        if any(redact_hash(hashed, secret) == digest for secret in secrets):
            return [key]
    raise click.ClickException(
        f"no stored key has the hash {digest}; it may have expired or never been "
        "stored. To see such keys, call meshcache.show_keys() in the application"
    )


def _sample_hot_keys(node: Node) -> Iterator[dict[str, Any]]:
    reads: Counter[tuple[str, str, str]] = Counter()
    for _ in range(_HOT_KEY_SAMPLES):
        for report in node.reports().values():
            for hot in report["hottest"]:
                reads[hot["cache"], hot["key"], hot["hash"]] += hot["reads"]
    for (cache, key, digest), total in reads.most_common():
        rate = round(total / _HOT_KEY_SAMPLES)
        yield {"cache": cache, "key": key, "reads_per_second": rate, "hash": digest}


def _list_locks(node: Node) -> Iterator[dict[str, Any]]:
    locks = Cache(LOCK_CACHE, node=node, near_ttl=0)
    for encoded in sorted(key.encoded for key in scan_cache(node, LOCK_CACHE)):
        try:
            key: Any = decode_key(encoded)
        except KeyRefused:  # Its name contains one of the application's classes.
            cache, shown, age, ttl = None, format_key(encoded), None, None
        else:
            if (entry := locks.get_entry(key)) is None:
                continue
            cache, shown, age = key[0], repr(key[1]), round(entry.age, 1)
            ttl = entry.ttl and round(entry.ttl, 1)
        yield {"cache": cache, "key": shown, "age": age, "ttl": ttl}


def _describe_unknown(node: Node, cache: str) -> str | None:
    """Return an error that suggests a name, if no member or entry knows *cache*."""
    known = {
        each
        for report in node.reports().values()
        for name, counts in report.get("caches", {}).items()
        if is_in_use(counts)
        for each in (name, split_region(name)[0])
    }
    if shorten_name(cache) in known or any(scan_cache(node, cache)):
        return None
    close = get_close_matches(cache, known, 1)
    advice = f"did you mean {close[0]!r}? " if close else ""
    return f"no cache named {cache!r} is in use; {advice}`meshcache caches` lists them"


@click.command(short_help="Invalidate a cache, tag, function or table, or everything.")
@click.argument("cache", required=False)
@click.option(
    "--tag",
    "tags",
    multiple=True,
    help="Invalidate only the entries of CACHE with this tag; can be repeated.",
)
@click.option(
    "--function",
    metavar="[MODULE:]NAME",
    help="Invalidate only the results of this memoized function.",
)
@click.option(
    "--table",
    "tables",
    metavar="NAME",
    multiple=True,
    help="Invalidate what a commit to this table does; can be repeated.",
)
@click.option("--all", "everything", is_flag=True, help="Clear every cache.")
@join_options
def clear(
    *,
    cache: str | None,
    tags: tuple[str, ...],
    function: str | None,
    tables: tuple[str, ...],
    everything: bool,
    **options: Any,
) -> None:
    """Invalidate a cache, tag, memoized function, table or everything, on all hosts."""
    modes = bool(tags) + (function is not None) + bool(tables) + everything
    if (
        modes > 1
        or "" in {cache, function, *map(str.strip, tables)}
        or (not function and bool(everything or tables) == bool(cache))
    ):
        raise click.UsageError(
            "choose what to clear with exactly one of: CACHE, "
            "CACHE --tag TAG, [CACHE] --function NAME, --table NAME, or --all"
        )
    with open_data(**options) as node:
        if tables:
            clear_tables(node, tables)
            return
        # An unknown cache is invalidated too: a host that is away may have entries.
        unknown = cache and _describe_unknown(node, cache)
        if cache and tags:
            Cache(cache, node=node).invalidate_tags(*tags)
            done = [f"invalidated {', '.join(map(repr, tags))} in {cache!r}"]
            warn_of_tables(node, tags)
        else:
            # `cache|function` without a version stands for all stored versions.
            exact = cache if cache and not function and cache.count("|") != 1 else None
            names = sorted({exact} if exact else _find_names(node, cache, function))
            for name in names:
                region, runtime = open_region(node, name)
                run(runtime, invalidations.clear(region, runtime))
            done = [f"cleared {name!r}" for name in names]
    if unknown:
        raise click.ClickException(f"nothing was cleared: {unknown}")
    for line in done:
        click.echo(line)
    if not done and not everything:
        raise click.ClickException(
            f"nothing was cleared: no result of {function or cache!r} is stored; "
            "`meshcache caches` lists the names of memoized functions"
        )


def _find_names(node: Node, cache: str | None, function: str | None) -> set[str]:
    names = {key.cache for key in scan_cache(node, cache)}
    if function:
        # The module, and the class of a method, are optional.
        pattern = re.compile(rf"\|([^|]*[:.])?{re.escape(function)}\|")
        return set(filter(pattern.search, names))
    return names if cache else {split_region(name)[0] for name in names}


@click.command()
@_key_arguments
@_scope_option
@json_option
def explain(
    *,
    cache: str,
    key: str,
    literal: bool,
    scope: str | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Show where KEY of CACHE is stored, its age, and what would invalidate it.

    It lists the tables that the entry's load has read, the models of its `depends_on`,
    the caches whose keys it has read, its tags, the calls that it was built from, and
    the scopes that it varies with.
    `meshcache invalidations` shows which of those do end results.

    A key that is not stored has the tier "fill": a read would have to load it.
    Only the owner's host knows all hosts that have copies. A tag is shown as its hash
    unless a process of this host has used it lately.
    """
    parsed = _parse_argument(key, literal=literal)
    with open_data(**options) as node:
        cache = _add_version(node, cache)
        stored, scope = _add_scope(node, cache, parsed, scope)
        found = node.explain(cache, stored)
        if not found.bytes:
            _confirm_miss(node)
            if advice := _advise_on_django(node, cache, parsed):
                click.echo(f"Note: {advice}.", err=True)
            elif unknown := _describe_unknown(node, cache):
                raise click.ClickException(unknown)
        _, runtime = open_region(node, cache)
        got = run(runtime, find_stored(runtime, cache, stored))
        dependencies = list_dependencies(node, cache, tags_of(got.value) if got else ())
    fields: dict[str, Any] = found._asdict() | {
        "key": repr(parsed),
        "owner": describe_member(found.owner),
        "replicas": [describe_member(replica) for replica in found.replicas],
        "copies": [describe_member(holder) for holder in found.copies],
        "scope": scope,
        **dependencies,
    }
    if as_json:
        click.echo(json.dumps(fields))
        return
    for name in ("age", "ttl"):
        fields[name] = None if fields[name] is None else f"{fields[name]:.1f} s"
    print_table(Table(show_header=False), _list_lines(fields))


def _list_lines(fields: dict[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield a line for each field, and one for each further item of a list."""
    for name, value in fields.items():
        first, *rest = (value or [None]) if isinstance(value, list) else [value]
        yield name, first
        yield from (("", item) for item in rest)


def _find_django_key(node: Node, cache: str, key: str) -> str | None:
    """Return *key* as Django has stored it, with its prefix and version."""
    _, runtime = open_region(node, cache)
    if run(runtime, find_stored(runtime, cache, f":1:{key}")):
        return f":1:{key}"
    pattern = re.compile(rf"s(.*:-?\d+:{re.escape(key)})", re.DOTALL)
    for stored in islice(scan_cache(node, cache), MAX_SEARCHED_KEYS):
        if found := pattern.fullmatch(stored.encoded.decode(errors="replace")):
            return found[1]
    return None


def _advise_on_django(node: Node, cache: str, key: object) -> str | None:
    """Return under which names Django has stored *key*, or would store it."""
    if "|" in cache or not isinstance(key, str):
        return None
    with suppress(PeerUnavailable):  # A scan needs every host.
        for name in dict.fromkeys((cache, _DJANGO_CACHE)):
            if stored := _find_django_key(node, name, key):
                arguments = escape(shlex.join([name, stored]))
                return f"for Django's key of that name, pass `{arguments}`"
        if cache in {"default", _DJANGO_CACHE} and any(scan_cache(node, _DJANGO_CACHE)):
            return (
                f"Django's cache is named {_DJANGO_CACHE!r} unless it has a LOCATION, "
                "and its keys have the form KEY_PREFIX:VERSION:KEY, as in :1:price"
            )
    return None


def _is_literal(text: str) -> bool:
    try:
        _parse_argument(text, literal=True)
    except click.UsageError:
        return False
    return True


def _describe_missing(node: Node, cache: str, key: object) -> str:
    """Return the error for a key that is not stored, with the likely reason."""
    if "|" in cache:
        advice = "a call's key is the tuple of all its arguments, with --literal"
    elif for_django := _advise_on_django(node, cache, key):
        advice = for_django
    elif isinstance(key, str) and _is_literal(key):
        advice = "if the key is not text, pass --literal"
    else:
        advice = "it may have expired"
    return (
        f"nothing is stored under key {key!r} in {cache!r}; {advice}. "
        "`meshcache keys` lists the stored keys"
    )


def _confirm_miss(node: Node) -> None:
    """Fail unless a miss really means that nothing is stored: reads fail open."""
    if node.stats()["engine"]["timeouts"]:
        raise click.ClickException(
            "cannot tell whether the key is stored, because a host did not respond; "
            "run `meshcache doctor`"
        )


@click.command()
@_key_arguments
@_scope_option
@_codec_option
def get(
    *,
    cache: str,
    key: str,
    literal: bool,
    scope: str | None,
    codec: str,
    **options: Any,
) -> None:
    """Print the value of KEY in CACHE; exit with 1 if there is none.

    An instance of the application's classes is printed with its fields. A value that
    cannot be decoded, such as a pickle, is printed as its stored bytes.
    """
    parsed = _parse_argument(key, literal=literal)
    where = f"under key {parsed!r} in {cache!r}"
    with open_data(**options) as node:
        cache = _add_version(node, cache)
        region, runtime = open_region(node, cache, codec)
        stored, _ = _add_scope(node, cache, parsed, scope)
        got = run(runtime, find_stored(runtime, cache, stored))
        if got is None:
            _confirm_miss(node)
            raise click.ClickException(_describe_missing(node, cache, parsed))
    envelope = unwrap(got.value).decompress()
    if envelope.kind is Kind.ERROR:
        raise click.ClickException(
            f"a loader's exception is cached {where}; `meshcache delete` removes it"
        )
    if envelope.fresh_until(got.expires) <= monotonic():
        raise click.ClickException(
            f"the value {where} has expired, and is kept only to be served as stale; "
            "`meshcache delete` removes it"
        )
    try:
        value = _decode_value(region, envelope.body)
    except SerializationError:
        click.echo(
            f"The {codec} codec cannot decode this value, so its bytes are shown. "
            "If the cache uses another codec, pass --codec.",
            err=True,
        )
        value = envelope.body
    text = value if isinstance(value, str) and not literal else repr(value)
    click.echo(escape(text, keep="\n\t"))


def _decode_value(region: Region, body: bytes) -> object:
    try:
        return region.codec.decode(body)
    except SerializationError:
        if region.codec.name != "msgpack":
            raise
        return decode_without_classes(body)


@click.command("set")
@_key_arguments
@click.argument("value")
@click.option(
    "--ttl",
    callback=_parse_ttl,
    metavar="DURATION",
    help="Time to live, such as 30s, or none for no expiry.  [default: 5m]",
)
@_codec_option
def set_(
    *,
    cache: str,
    key: str,
    value: str,
    ttl: Ttl,
    literal: bool,
    codec: str,
    **options: Any,
) -> None:
    """Store VALUE under KEY in CACHE."""
    if "|" in cache:
        raise click.UsageError(
            f"cannot set a result of the memoized function {cache!r}; delete it, and "
            "the next call will load it again"
        )
    pair = (
        _parse_argument(key, literal=literal),
        _parse_argument(value, literal=literal),
    )
    with open_data(**options) as node:
        Cache(cache, node=node, codec=codec).set(*pair, ttl)
        region, runtime = open_region(node, cache)
        invalidate_followers(node, region, region.locate_key(runtime, pair[0])[0])


@click.command()
@_key_arguments
@click.option(
    "--lock",
    is_flag=True,
    help="Release the lock named KEY instead, although its holder may still run.",
)
@_scope_option
def delete(
    *,
    cache: str,
    key: str,
    literal: bool,
    lock: bool,
    scope: str | None,
    **options: Any,
) -> None:
    """Delete KEY from CACHE; exit with 1 if it was not stored."""
    parsed = _parse_argument(key, literal=literal)
    with open_data(**options) as node:
        if lock:
            _release_lock(node, cache, parsed)
            return
        cache = _add_version(node, cache)
        region, runtime = open_region(node, cache)
        scoped, _ = _add_scope(node, cache, parsed, scope)
        stored = run(runtime, find_stored(runtime, cache, scoped))
        full_keys = [region.checked_key(runtime, locate_stored(cache, scoped)[0])[0]]
        if "|" in cache:  # Deleting any variant of a call deletes all of them.
            full_keys.append(VARIANT.ljust(VARIANT_BYTES, b"\0") + full_keys[0])
        deleted = run(runtime, writes.delete_many(region, runtime, full_keys))
        invalidate_followers(node, region, full_keys[0])
        if not deleted and stored is None:
            _confirm_miss(node)
            raise click.ClickException(_describe_missing(node, cache, parsed))


def _release_lock(node: Node, cache: str, name: object) -> None:
    lock = Cache(cache, node=node).lock(name)
    if not lock.locked():
        _confirm_miss(node)
        raise click.ClickException(
            f"no lock {name!r} is held in {cache!r}; if its name is not text, pass "
            "--literal. `meshcache keys --locks` lists the held locks"
        )
    lock.release(force=True)


@click.command("clean")
@click.argument("clusters", nargs=-1)
@click.option("--all", "removes_all", is_flag=True, help="Remove all idle stores.")
def clean_stores(clusters: tuple[str, ...], *, removes_all: bool) -> None:
    """Remove this user's abandoned stores from shared memory.

    An idle store that still lingers is only listed, unless you name its cluster. A
    store that is in use is always kept. To empty one, use `clear --all`.
    """
    path = store_path(Config.load(os.environ))
    idle = list_idle_stores(path.parent)
    if unknown := sorted({*clusters} - {store.cluster for store in idle}):
        raise click.ClickException(
            f"cluster {unknown[0]!r} has no idle store; `meshcache clean` lists those"
        )
    removed = remove_idle_stores(path.parent)
    for store in idle:
        is_wanted = removes_all or store.cluster in clusters
        if is_wanted and remove_superseded_store(store.folder, CLEANED):
            removed.append(store.folder)
    for each in removed:
        click.echo(escape(f"removed {each}"))
    kept = [store for store in idle if store.folder not in removed]
    for store in kept:
        click.echo(escape(f"kept the idle store of {store}, which lingers"))
    if kept:
        click.echo(
            "`meshcache clean CLUSTER` removes such a store, and `meshcache clear "
            "--all` empties this cluster's"
        )
    elif not removed:
        click.echo("no abandoned stores were found")


COMMANDS: Final = keys, clear, explain, get, set_, delete, clean_stores

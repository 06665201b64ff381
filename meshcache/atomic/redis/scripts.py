"""Python equivalents of the single-key Lua scripts that client libraries send.

There is no Lua interpreter. Each function is registered under the SHA-1 of the script
that it replaces, and its request is that digest, KEYS[1] and then ARGV.
"""

from __future__ import annotations

from typing import Final

from meshcache.atomic.record import Record
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    parse_integer,
)
from meshcache.atomic.redis.strings import (
    encode_string,
    increment,
    read_string,
    set_string,
)
from meshcache.atomic.table import CommandTable, Request
from meshcache.wire.fields import NO_EXPIRY

COMMANDS: Final = CommandTable()

RELEASE_LOCK: Final = "c3f8721cbb97f72bc19e972846bd7aaf91901658"


def _expire_after(record: Record, ms: int) -> None:
    record.set_ttl(max(0, ms))


# --- locks -----------------------------------------------------------------------


@COMMANDS.register(RELEASE_LOCK, -3)  # redis-py, valkey-py, django-redis, dogpile.cache
@COMMANDS.register("ae3671744a5dbb24ea37ef607b8b10ac7856d43e", -3)  # aiocache
@COMMANDS.register("d4c46672d8dc5d51ea199689f9f15bc66c5feae1", -3)  # django-vcache
@COMMANDS.register("b948f76fda6b97319d3426a2fb42b0d4f02c7146", -3)  # cashews
@COMMANDS.register("0f0f23b9048b36752b5be114f357ba083449f908", -3)  # redlock 4
@COMMANDS.register("e4612211c9f8f51c257e26e056b0a654b3187242", -3)  # redlock 5
def release_lock(record: Record, request: Request) -> bytes:
    """Delete the key if it holds the token."""
    if read_string(record) != request[2]:
        return resp.ZERO
    record.delete()
    return resp.ONE


# From version 8 on, redis-py leaves the lock alone if the new TTL is not positive.
_EXTEND_8: Final = "f335028e570b0f7f958d558097d9857b8dd9b09b"
_REACQUIRE_8: Final = "86adac77e1e4eac7090cbbe12386ad98a2b4124c"


@COMMANDS.register("a4e8783852e6b949f9ef3a97212805108459a890", -5)  # redis-py
@COMMANDS.register(_EXTEND_8, -5)
def extend_lock(record: Record, request: Request) -> bytes:
    """Replace the TTL of a held lock, or add to it."""
    digest, _, token, time, replace, *_ = request
    if read_string(record) != token or record.ttl_ms < 0:
        return resp.ZERO
    ms = parse_integer(time) + (record.ttl_ms if replace == b"0" else 0)
    if ms > 0 or digest.decode() != _EXTEND_8:
        _expire_after(record, ms)
    return resp.ONE


@COMMANDS.register("1cac51482acf5858da00f6d685d68f886cd6b6b2", -4)  # redis-py
@COMMANDS.register(_REACQUIRE_8, -4)
def reacquire_lock(record: Record, request: Request) -> bytes:
    """Reset the TTL of a held lock."""
    if read_string(record) != request[2]:
        return resp.ZERO
    ms = parse_integer(request[3])
    if ms > 0 or request[0].decode() != _REACQUIRE_8:
        _expire_after(record, ms)
    return resp.ONE


@COMMANDS.register("e5a322e2634ef59a516e8ea150cb085afafee684", -4)  # redlock 4
@COMMANDS.register("96da70f7716f27d278a5218544df37fd8b0a5e4c", -4)  # redlock 5
def acquire_redlock(record: Record, request: Request) -> bytes:
    """Store the token with a TTL, unless the key exists."""
    if record.exists:
        return resp.ZERO
    set_string(record, request[2], b"PX", request[3])
    return resp.ONE


@COMMANDS.register("ce46f80993d5dac20dd066eb301a4e37994bdbed", -4)  # redlock 4
@COMMANDS.register("aed6f382e410db8ba7926d4e5e9aab410bf2a78a", -4)  # redlock 5
def extend_redlock(record: Record, request: Request) -> bytes:
    """Store the token with a new TTL, if the key holds it."""
    if read_string(record) != request[2]:
        return resp.ZERO
    set_string(record, request[2], b"PX", request[3])
    return resp.ONE


@COMMANDS.register("782e993d12091daacc7a3164ddf5c4624fe56042", -4)  # aiocache
def compare_and_set(record: Record, request: Request) -> bytes:
    """Run SET if the key holds the expected value."""
    value, expected, *options = request[2:]
    if read_string(record) != expected:
        return resp.ZERO
    return set_string(record, value, *options)


# --- counters and rate limits ----------------------------------------------------


@COMMANDS.register("4d15273b16b10c15e1d9202cbe93c959ab7d250b", -3)  # django-redis
def increment_any(record: Record, request: Request) -> bytes:
    """Run INCRBY."""
    return resp.integer(increment(record, parse_integer(request[2])))


@COMMANDS.register("f4a7da3e5d8ea3b46642af08427151cae0190400", -3)  # django-redis
def increment_existing(record: Record, request: Request) -> bytes:
    """Run INCRBY if the key exists."""
    if not record.exists:
        return resp.NULL[record.context.protocol]
    return resp.integer(increment(record, parse_integer(request[2])))


@COMMANDS.register("0f8a745c1b5efe281bd1299ea0d1b2994c6ae601", -4)  # cashews
def increment_and_expire_at_one(record: Record, request: Request) -> bytes:
    """Run INCRBY, and set the TTL if the result is 1."""
    total = increment(record, parse_integer(request[2]))
    if total == 1:
        _expire_after(record, parse_integer(request[3]))
    return resp.integer(total)


@COMMANDS.register("628bd136a573a06b346879695681af12ccef300f", -4)  # limits
def increment_and_expire_new(record: Record, request: Request) -> bytes:
    """Run INCRBY, and set the TTL if the counter was 0."""
    delta = parse_integer(request[3])
    total = increment(record, delta)
    if total == delta:
        _expire_after(record, 1000 * parse_integer(request[2]))
    return resp.integer(total)


# rate-limiter-flexible
@COMMANDS.register("a1de965f42e177aa339706bd580f049065eca79a", -4)
def consume_points(record: Record, request: Request) -> bytes:
    """Add to the current window's counter; return the total and the TTL."""
    points, seconds = request[2:4]
    set_string(record, b"0", b"EX", seconds, b"NX")
    total = increment(record, parse_integer(points))
    if record.ttl_ms == NO_EXPIRY:
        _expire_after(record, 1000 * parse_integer(seconds))
    return resp.array(map(resp.integer, (total, record.ttl_ms)))


@COMMANDS.register("895b92e1712734e1b464999be23953485475357b", -3)  # rate-limit-redis 6
def count_hit(record: Record, request: Request) -> bytes:
    """Count a hit in the current window; return the total and the TTL."""
    return _count_hit(record, request[2], restart_window=False)


@COMMANDS.register("81dbecea94d2d10514719b20ed51faf711529d9d", -4)  # rate-limit-redis 4
def count_hit_and_restart(record: Record, request: Request) -> bytes:
    """Count a hit, and optionally restart the window."""
    return _count_hit(record, request[3], restart_window=request[2] == b"1")


def _count_hit(record: Record, window_ms: bytes, *, restart_window: bool) -> bytes:
    if record.ttl_ms <= 0:
        set_string(record, b"0", b"PX", window_ms)
    total = increment(record, 1)
    if restart_window:
        _expire_after(record, parse_integer(window_ms))
    return resp.array(map(resp.integer, (total, record.ttl_ms)))


@COMMANDS.register("6aeb97ed6086dcdeafdc6fda3999a0d0e38ec96a", -2)  # rate-limit-redis
def get_hits(record: Record, request: Request) -> bytes:
    """Return the value and its TTL."""
    return resp.array([encode_string(record), resp.integer(record.ttl_ms)])

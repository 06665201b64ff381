"""Meta protocol commands: mg, ms, md and ma (see memcached's doc/protocol.txt).

An item can be marked as stale, and as being reloaded by a client that won that right.
These two bits are kept in the envelope's load time, as its three largest values (about
50 days). Every release can read such an entry, and overwriting it clears the state.
"""

from __future__ import annotations

import binascii
from typing import Final, NamedTuple

from meshcache.atomic.memcached import text
from meshcache.atomic.record import CommandError, Record, Reply, as_bytes
from meshcache.atomic.table import CommandTable, Request
from meshcache.codec.envelope import MAX_COST_MS
from meshcache.wire.fields import NO_EXPIRY

COMMANDS: Final = CommandTable()

_RELOADING: Final = 1
_STALE: Final = 2
_STATE_BASE: Final = MAX_COST_MS - (_RELOADING | _STALE)

_KNOWN_FLAGS: Final = "bcfhklqstuvCDFIJLMNOPRT"
_MAX_OPAQUE_BYTES: Final = 32
_BAD_TOKEN: Final = "CLIENT_ERROR bad token in command line format"  # noqa: S105
_NUMBER_ERRORS: Final = {
    "C": _BAD_TOKEN,
    "D": "CLIENT_ERROR invalid numeric delta value",
    "F": text.BAD_FORMAT,
    "J": "CLIENT_ERROR invalid numeric initial value",
}
_STORE_MODES: Final = {
    b"S": b"set",
    b"E": b"add",
    b"R": b"replace",
    b"A": b"append",
    b"P": b"prepend",
}
_STORE_CODES: Final = {
    text.STORED: b"HD",
    text.NOT_STORED: b"NS",
    text.EXISTS: b"EX",
    text.NOT_FOUND: b"NF",
}
_SIGNS: Final = {b"I": 1, b"+": 1, b"D": -1, b"-": -1}


class MetaRequest(NamedTuple):
    """A parsed command line.

    Attributes:
        key: decoded, if it was sent in base64.
        flags: the text after each flag letter, in the order of the request.
        numbers: the values of numeric flags; times are TTLs in milliseconds.
    """

    key: bytes
    flags: dict[str, bytes]
    numbers: dict[str, int]


def parse_request(request: Request, wall_ms: int) -> MetaRequest:
    """Parse and validate a meta command."""
    key = text.check_key(request[1])
    words = request[3:-1] if request[0] == b"ms" else request[2:]
    try:
        flags, numbers = _parse_flags(words, wall_ms)
        key = _decode_key(key) if "b" in flags else key
    except CommandError:
        if request[0] in {b"md", b"ma"}:
            raise CommandError("CLIENT_ERROR invalid or duplicate flag") from None
        raise
    if len(flags.get("O", b"")) > _MAX_OPAQUE_BYTES:
        raise CommandError("CLIENT_ERROR opaque token too long")
    return MetaRequest(key, flags, numbers)


def _decode_key(word: bytes) -> bytes:
    try:
        return binascii.a2b_base64(word, strict_mode=True)
    except binascii.Error:
        raise CommandError("CLIENT_ERROR error decoding key") from None


def _parse_flags(
    words: Request, wall_ms: int
) -> tuple[dict[str, bytes], dict[str, int]]:
    flags: dict[str, bytes] = {}
    for word in words:
        flag = word[:1].decode("latin-1")
        if flag in flags:
            raise CommandError("CLIENT_ERROR duplicate flag")
        if flag not in _KNOWN_FLAGS:
            raise CommandError("CLIENT_ERROR invalid flag")
        flags[flag] = word[1:]
    numbers = {}
    for flag, token in flags.items():
        if flag in "NRT":
            numbers[flag] = text.parse_exptime(token, wall_ms, _BAD_TOKEN)
        elif flag in _NUMBER_ERRORS:
            numbers[flag] = text.parse_unsigned(token, _NUMBER_ERRORS[flag])
        elif flag == "M" and len(token) != 1:
            raise CommandError("CLIENT_ERROR incorrect length for M token")
    return flags, numbers


def _get_state(record: Record) -> int:
    return max(0, record.metadata.cost_ms - _STATE_BASE)


def _set_state(record: Record, state: int) -> None:
    record.metadata = record.metadata._replace(cost_ms=_STATE_BASE + state)
    record.changed = True


def _encode_reply(
    meta: MetaRequest,
    code: bytes,
    fields: dict[str, int] | None = None,
    value: bytes | None = None,
    suffix: bytes = b"",
) -> bytes:
    """Encode a reply with those *fields* that the request asked for, in its order."""
    body = b""
    if value is not None and "v" in meta.flags:
        code, body = b"VA %d" % len(value), value + b"\r\n"
    words = [code]
    for flag, token in meta.flags.items():
        if flag == "O":
            words.append(b"O" + token)
        elif flag == "k" and "b" in meta.flags:
            words.append(b"k%b b" % binascii.b2a_base64(meta.key, newline=False))
        elif flag == "k":
            words.append(b"k" + meta.key)
        elif fields and flag in fields:
            words.append(b"%b%d" % (flag.encode(), fields[flag]))
    return b"%b%b\r\n%b" % (b" ".join(words), suffix, body)


def _defer_success(
    record: Record,
    meta: MetaRequest,
    fields: dict[str, int],
    value: bytes | None = None,
    suffix: bytes = b"",
) -> Reply:
    """Return a success reply, deferred if it needs the CAS token of this write."""

    def encode() -> bytes:
        fields["c"] = record.version & text.CAS_MASK
        return _encode_reply(meta, b"HD", fields, value, suffix)

    return encode if "c" in meta.flags else encode()


def _apply_ttls(
    record: Record, meta: MetaRequest, *, created: bool
) -> tuple[int, bool]:
    """Apply T and N. Flags take effect in order, so t and R may see the old TTL.

    Returns:
        the TTL to report in seconds, and whether it is below the R threshold.
    """
    ttl_ms, touched, seconds, expiring = record.ttl_ms, False, -1, False
    for flag in meta.flags:
        if flag == "T" or (flag == "N" and created):
            ttl_ms, touched = meta.numbers[flag], True
        elif flag == "t" and ttl_ms != NO_EXPIRY:
            seconds = round(ttl_ms / 1000)
        elif flag == "R":
            expiring = 0 <= ttl_ms < meta.numbers["R"]
    if touched:
        record.set_ttl(ttl_ms)
    return seconds, expiring


@COMMANDS.register("mg", -2)
def meta_get(record: Record, request: Request) -> Reply:
    meta = parse_request(request, record.context.wall_ms)
    created = "N" in meta.flags and not record.exists
    if created:
        record.replace(b"")
    value, state = as_bytes(record.value), _get_state(record)
    if value is None:
        return b"" if "q" in meta.flags else _encode_reply(meta, b"EN")
    fields = {"f": record.metadata.flags, "s": len(value)}
    fields["t"], expiring = _apply_ttls(record, meta, created=created)
    reloading, stale = bool(state & _RELOADING), bool(state & _STALE)
    wins = not reloading and (created or expiring or stale)
    if wins:
        _set_state(record, state | _RELOADING)
    suffix = b" Z" * reloading + b" X" * stale + b" W" * wins
    return _defer_success(record, meta, fields, value, suffix)


@COMMANDS.register("ms", -4)
def meta_set(record: Record, request: Request) -> Reply:
    meta = parse_request(request, record.context.wall_ms)
    mode = _STORE_MODES.get(meta.flags.get("M", b"S").upper())
    if mode is None:
        raise CommandError("CLIENT_ERROR invalid mode for ms M token")
    if "C" in meta.flags and mode in {b"set", b"replace"}:
        mode = b"cas"
    data, token = request[-1], meta.numbers.get("C", 0)
    ttl_ms, flags = meta.numbers.get("T", NO_EXPIRY), meta.numbers.get("F", 0) % 2**32
    code = _STORE_CODES[text.store_item(record, mode, data, ttl_ms, flags, token)]
    outdated = code == b"EX" and 0 < token < record.version & text.CAS_MASK
    if outdated and mode == b"cas" and "I" in meta.flags:
        record.update(data)
        record.metadata = record.metadata._replace(flags=flags)
        _set_state(record, _get_state(record) | _STALE)
    elif code != b"HD":
        return _encode_reply(meta, code, {"c": 0})
    return b"" if "q" in meta.flags else _defer_success(record, meta, {})


@COMMANDS.register("md", -2)
def meta_delete(record: Record, request: Request) -> bytes:
    meta = parse_request(request, record.context.wall_ms)
    if not record.exists:
        return encode_deletion(meta, existed=False)
    if "C" in meta.flags and not text.matches_token(record, meta.numbers["C"]):
        return _encode_reply(meta, b"EX")
    if "I" in meta.flags:
        _set_state(record, _STALE)
        _apply_ttls(record, meta, created=False)
    else:
        record.delete()
    return encode_deletion(meta, existed=True)


def encode_deletion(meta: MetaRequest, *, existed: bool) -> bytes:
    """Return the reply to an `md` that had no CAS conflict."""
    if existed and "q" in meta.flags:
        return b""
    return _encode_reply(meta, b"HD" if existed else b"NF")


def encode_stored(meta: MetaRequest) -> bytes:
    """Return the reply to a successful `ms` that did not ask for the CAS token."""
    return b"" if "q" in meta.flags else _encode_reply(meta, b"HD")


@COMMANDS.register("ma", -2)
def meta_arithmetic(record: Record, request: Request) -> Reply:
    meta = parse_request(request, record.context.wall_ms)
    sign = _SIGNS.get(meta.flags.get("M", b"I").upper())
    if sign is None:
        raise CommandError("CLIENT_ERROR invalid mode for ma M token")
    created, token = not record.exists, meta.numbers.get("C")
    if created:
        if "N" not in meta.flags:
            return _encode_reply(meta, b"NF")
        record.replace(total := meta.numbers.get("J", 0))
    elif token and record.value != b"" and not text.matches_token(record, token):
        return _encode_reply(meta, b"EX")
    else:
        total = text.increment(record, sign * meta.numbers.get("D", 1))
    seconds, _ = _apply_ttls(record, meta, created=created)
    if "q" in meta.flags and not created:
        return b""
    return _defer_success(record, meta, {"t": seconds}, b"%d" % total)

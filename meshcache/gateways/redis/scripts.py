"""EVAL, EVALSHA and SCRIPT, for the scripts that are recognized by their SHA-1.

Single-key scripts are in `meshcache.atomic.redis.scripts`. The two here delete keys by
pattern.
"""

from __future__ import annotations

import re
from hashlib import sha1
from typing import Final

from meshcache.atomic.record import CommandError
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    parse_integer,
)
from meshcache.atomic.redis.scripts import COMMANDS as SCRIPTS
from meshcache.atomic.table import matches_arity
from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    command,
    quote,
)
from meshcache.gateways.redis.keys import delete_matching, run_at_owner
from meshcache.gateways.redis.session import Session
from meshcache.operations.steps import Steps

_LIMITS_RESET: Final = b"f2994557f1daca13bfef97c2a31ca4b174e031ca"
_KNOWN_DIGESTS: Final = frozenset({*SCRIPTS, _LIMITS_RESET})

# This script has no fixed digest, because the pattern is part of its text.
_FASTAPI_CACHE_CLEAR: Final = re.compile(
    rb"for i, name in ipairs\(redis\.call\('KEYS', '(.*)'\)\) "
    rb"do redis\.call\('DEL', name\); end"
)


def _hash_script(source: bytes) -> bytes:
    return sha1(source, usedforsecurity=False).hexdigest().encode()


def _get_digest(request: Request) -> bytes:
    return request[1].lower() if request[0] == b"evalsha" else _hash_script(request[1])


def _refuse_script(session: Session, digest: bytes) -> CommandError:
    advice = "it only runs the scripts of the libraries in its gateway reference"
    return session.refuse(f"the Lua script {quote(digest)}", advice)


def resolve_script(request: Request) -> Request | None:
    """Translate EVAL or EVALSHA into a single-key request, if it is a known one."""
    call = [_get_digest(request), *request[3:]]
    known = SCRIPTS.get(call[0])
    if known is None or request[2] != b"1" or not matches_arity(known.arity, call):
        return None
    return call


@command("eval evalsha", -3, "noscript")
def evaluate(session: Session, request: Request) -> Steps[bytes]:
    if (call := resolve_script(request)) is not None:
        return (yield from run_at_owner(session, call))
    digest, key_count = _get_digest(request), parse_integer(request[2])
    if key_count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if key_count > len(request[3:]):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if digest in _KNOWN_DIGESTS and key_count != 1:
        feature = f"the Lua script {quote(digest)} with other than one key"
        raise session.refuse(feature, "make one call for each key")
    if digest in SCRIPTS:
        raise CommandError(f"ERR too few arguments for the script {quote(digest)}")
    if digest == _LIMITS_RESET:
        return resp.integer((yield from delete_matching(session, request[3])))
    if match := _FASTAPI_CACHE_CLEAR.fullmatch(request[1]):
        yield from delete_matching(session, match[1])
        return session.null
    refusal = _refuse_script(session, digest)
    if request[0] == b"evalsha":
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    raise refusal


@command("script", -2, "noscript")
def script(session: Session, request: Request) -> Response:
    match request[1].upper(), request[2:]:
        case b"LOAD", [source]:
            if (digest := _hash_script(source)) not in _KNOWN_DIGESTS:
                raise _refuse_script(session, digest)
            return resp.bulk(digest)
        case b"EXISTS", [_, *_] as digests:
            return resp.array(
                resp.integer(d.lower() in _KNOWN_DIGESTS) for d in digests
            )
        case b"FLUSH", _:
            return resp.OK
    raise session.refuse(f"SCRIPT {quote(request[1].upper())} with these arguments")

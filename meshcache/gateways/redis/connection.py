"""What a client says of its connection, and what it asks about the server."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import Final

from meshcache.clock import time_ns
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import (
    COMMANDS,
    Command,
    Keys,
    command,
    number,
)
from meshcache.gateways.redis.gateway import DATABASES, VERSION
from meshcache.gateways.redis.replies import (
    EMPTY,
    OK,
    array,
    bulk,
    integer,
    mapping,
    simple,
    texts,
)
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.patterns import compile_glob

__all__: list[str] = []

NO_KEYS: Final = Keys()

_TWO: Final = 2
_THREE: Final = 3


@command("ping", -1, "fast", NO_KEYS)
def ping(session: Session, request: Request) -> Answer:
    if session.channels and not session.resp3:
        return texts([b"pong", request[1] if len(request) > 1 else b""])
    return bulk(request[1]) if len(request) > 1 else simple("PONG")


@command("echo", 2, "fast", NO_KEYS)
def echo(session: Session, request: Request) -> Answer:
    return bulk(request[1])


@command("quit", -1, "no_auth", NO_KEYS, direct=True)
def quit_(session: Session, request: Request) -> Answer:
    session.ending = True
    return OK


@command("post host:", -1, "no_auth", NO_KEYS, direct=True)
def web(session: Session, request: Request) -> Answer:
    """End a connection of a browser, which some page tries to write here with."""
    session.ending = True
    session.counters.garbage += 1
    return b""


@command("select", 2, "fast", NO_KEYS)
def select(session: Session, request: Request) -> Answer:
    database = number(request[1])
    if not 0 <= database < DATABASES:
        raise Refusal(f"ERR DB index is out of range: there are 0 to {DATABASES - 1}")
    session.choose(database)
    return OK


@command("auth", -2, "no_auth fast", NO_KEYS, direct=True)
def auth(session: Session, request: Request) -> Answer:
    if len(request) > _THREE:
        raise Refusal("ERR syntax error")
    _check(session, *request[1:])
    return OK


def _check(session: Session, *words: bytes) -> None:
    """Let a client in who knows the password; the user is "default", if one is said."""
    password = session.gateway.password
    if password is None:
        if len(words) == 1:
            raise Refusal(
                # redis-py knows this error by its text.
                "ERR AUTH <password> called without any password configured for the "
                "default user. Are you sure your configuration is correct?"
            )
        return
    known = hmac.compare_digest(words[-1], password)
    if not known or words[:-1] not in {(), (b"default",)}:
        raise Refusal("WRONGPASS invalid username-password pair or user is disabled.")
    session.trust()


@command("hello", -1, "no_auth fast", NO_KEYS, direct=True)
def hello(session: Session, request: Request) -> Answer:
    if len(request) > 1 and request[1] not in {b"2", b"3"}:
        raise Refusal("NOPROTO unsupported protocol version")
    left = list(reversed(request[2:]))
    name = None
    while left:
        word = left.pop().upper()
        if word == b"AUTH" and len(left) >= _TWO:
            _check(session, left.pop(), left.pop())
        elif word == b"SETNAME" and left:
            name = left.pop()
        else:
            raise Refusal(f"ERR Syntax error in HELLO option {_shown(word)}")
    if not session.trusted:
        raise Refusal(
            "NOAUTH HELLO must be called with the client already authenticated, "
            "otherwise the HELLO <proto> AUTH <user> <pass> option can be used"
        )
    if len(request) > 1:
        session.resp3 = request[1] == b"3"
    session.name = session.name if name is None else name
    about = {
        "server": bulk(b"redis"),
        "version": bulk(VERSION),
        "proto": integer(_THREE if session.resp3 else _TWO),
        "id": integer(session.id),
        "mode": bulk(b"standalone"),
        "role": bulk(b"master"),
        "modules": EMPTY,
    }
    return mapping(about, resp3=session.resp3)


@command("reset", 1, "no_auth fast", NO_KEYS, direct=True)
def reset(session: Session, request: Request) -> Answer:
    session.batch, session.resp3, session.name = None, False, b""
    session.watched.clear()
    session.gateway.channels.leave(session)
    session.choose(0)
    return simple("RESET")


@command("client", -2, "", NO_KEYS)
def client(session: Session, request: Request) -> Answer:
    tell = _ABOUT_CLIENTS.get(request[1].upper())
    if tell is not None:
        return tell(session)
    match request[1].upper(), request[2:]:
        case b"SETNAME", [name]:
            if not name.decode("latin-1").isprintable() or b" " in name:
                raise Refusal(
                    "ERR Client names cannot contain spaces, newlines or special "
                    "characters."
                )
            session.name = name
        case b"SETINFO", [what, text] if what.upper() in session.library:
            session.library[what.upper()] = text
        case b"TRACKING", [switch, *options]:
            _track(session, switch.upper(), options)
        case b"NO-EVICT" | b"NO-TOUCH", [_]:
            pass
        case word, _:
            raise Refusal(
                f"ERR unknown subcommand or arguments of CLIENT {_shown(word)}"
            )
    return OK


def _track(session: Session, switch: bytes, options: list[bytes]) -> None:
    """Tell a client from now on when what it has read is stale, or no longer."""
    if switch not in {b"ON", b"OFF"} or {o.upper() for o in options} - {b"NOLOOP"}:
        raise Refusal("ERR CLIENT TRACKING has ON, OFF and NOLOOP")
    if switch == b"ON" and not session.resp3:
        raise Refusal("ERR CLIENT TRACKING needs RESP 3: say HELLO 3 first")
    session.tracking = switch == b"ON"


def _sessions(session: Session) -> list[Session]:
    return [each for each in session.gateway.clients.all if isinstance(each, Session)]


def _shown(word: bytes) -> str:
    return repr(word[:80].decode(errors="replace"))


def _describe(session: Session) -> bytes:
    peer = session.transport.get_extra_info("peername") or ("?", 0)
    resp = _THREE if session.resp3 else _TWO
    head = f"id={session.id} addr={peer[0]}:{peer[1]} name="
    tail = b" db=%d resp=%d lib-name=%b lib-ver=%b"
    about = tail % (session.database, resp, *session.library.values())
    return head.encode() + session.name + about


_ABOUT_CLIENTS: Final[dict[bytes, Callable[[Session], bytes]]] = {
    b"GETNAME": lambda session: bulk(session.name) if session.name else session.null,
    b"ID": lambda session: integer(session.id),
    b"INFO": lambda session: bulk(_describe(session)),
    b"LIST": lambda session: bulk(b"\n".join(map(_describe, _sessions(session)))),
}


# --- about the server -------------------------------------------------------------


@command("time", 1, "fast", NO_KEYS)
def time(session: Session, request: Request) -> Answer:
    seconds, micros = divmod(time_ns() // 1000, 1_000_000)
    return texts([b"%d" % seconds, b"%d" % micros])


@command("info", -1, "", NO_KEYS)
def info(session: Session, request: Request) -> Answer:
    sections = [word.decode(errors="replace").lower() for word in request[1:]]
    clustered = session.table is not None
    return bulk(session.gateway.info(sections, clustered=clustered))


@command("config", -2, "admin", NO_KEYS)
def config(session: Session, request: Request) -> Answer:
    match request[1].upper(), request[2:]:
        case b"GET", [_, *_] as names:
            known = session.gateway.settings()
            wanted = [compile_glob(name.lower()).fullmatch for name in names]
            found = {
                name: value
                for name, value in known.items()
                if any(matches(name.encode()) for matches in wanted)
            }
            pairs = {name: bulk(value.encode()) for name, value in found.items()}
            return mapping(pairs, resp3=session.resp3)
        case b"RESETSTAT", []:
            return OK
        case word, _:
            raise Refusal(
                f"ERR CONFIG {_shown(word)} is not there: a member has settings of its "
                "own, MESHCACHE_*"
            )


@command("command", -1, "", NO_KEYS)
def command_(session: Session, request: Request) -> Answer:
    entries = {found.name: found for found in COMMANDS.values()}
    if len(request) == 1:
        return array(map(_entry, entries.values()))
    asked = [name.decode(errors="replace").lower() for name in request[2:]]
    match request[1].upper(), asked:
        case b"COUNT", []:
            return integer(len(entries))
        case b"LIST", []:
            return texts(name.encode() for name in entries)
        case b"INFO", _:
            wanted = [entries.get(name) for name in asked or entries]
            return array(session.null if one is None else _entry(one) for one in wanted)
        case b"DOCS", _:
            return mapping({}, resp3=session.resp3)
        case word, _:
            raise Refusal(f"ERR COMMAND has COUNT, LIST and INFO, not {_shown(word)}")


def _entry(found: Command) -> bytes:
    flags = array(simple(flag) for flag in found.flags)
    numbers = map(integer, found.keys)
    return array([bulk(found.name.encode()), integer(found.arity), flags, *numbers])

"""Commands that set up a connection or describe the server."""

from __future__ import annotations

import hmac
import re
from collections.abc import Callable
from typing import Final

from meshcache.atomic.record import CommandError
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    SYNTAX_ERROR,
    arity_error,
    check_pattern,
    parse_integer,
)
from meshcache.clock import time_ns
from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    COMMANDS,
    Command,
    command,
    quote,
)
from meshcache.gateways.redis.gateway import DATABASES, VERSION
from meshcache.gateways.redis.session import Session
from meshcache.patterns import compile_glob


@command("ping", -1, "fast")
def ping(session: Session, request: Request) -> Response:
    if request[2:]:
        raise arity_error(b"ping")
    if session.subscriber_mode:
        return resp.bulk_array([b"pong", b"".join(request[1:])])
    return resp.bulk(request[1]) if request[1:] else resp.simple("PONG")


@command("echo", 2, "fast")
def echo(session: Session, request: Request) -> Response:
    return resp.bulk(request[1])


@command("quit", -1, "no_auth", immediate=True)
def quit_(session: Session, request: Request) -> Response:
    session.quitting = True
    return resp.OK


@command("post host:", -1, "no_auth", immediate=True)
def reject_http(session: Session, request: Request) -> Response:
    """Close an HTTP connection, so that a web page cannot send commands."""
    session.quitting = True
    session.counters.garbage += 1
    return b""


@command("select", 2, "fast")
def select(session: Session, request: Request) -> Response:
    database = parse_integer(request[1])
    if not 0 <= database < DATABASES:
        raise CommandError("ERR DB index is out of range")
    session.select_database(database)
    return resp.OK


@command("auth", -2, "no_auth fast", immediate=True)
def auth(session: Session, request: Request) -> Response:
    match request[1:]:
        case [_] if session.gateway.password is None:
            raise CommandError(
                # redis-py recognizes this error by its text.
                "ERR AUTH <password> called without any password configured for the "
                "default user. Are you sure your configuration is correct?"
            )
        case [password]:
            _authenticate(session, b"default", password)
        case [user, password]:
            _authenticate(session, user, password)
        case _:
            raise CommandError(SYNTAX_ERROR)
    return resp.OK


def _authenticate(session: Session, user: bytes, password: bytes) -> None:
    expected = session.gateway.password
    if expected is None:
        return
    if not hmac.compare_digest(password, expected) or user != b"default":
        raise CommandError(
            "WRONGPASS invalid username-password pair or user is disabled."
        )
    session.mark_authenticated()


@command("hello", -1, "no_auth fast", immediate=True)
def hello(session: Session, request: Request) -> Response:
    if request[1:] and request[1] not in {b"2", b"3"}:
        raise CommandError("NOPROTO unsupported protocol version")
    remaining, name = request[:1:-1], session.name
    while remaining:
        option = remaining.pop()
        if option.upper() == b"AUTH" and len(remaining) > 1:
            _authenticate(session, remaining.pop(), remaining.pop())
        elif option.upper() == b"SETNAME" and remaining:
            name = _check_name(remaining.pop())
        else:
            raise CommandError(f"ERR Syntax error in HELLO option {quote(option)}")
    if not session.parser.authenticated:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, "
            "otherwise the HELLO <proto> AUTH <user> <pass> option can be used"
        )
    session.name = name
    session.protocol = int(request[1]) if request[1:] else session.protocol
    if session.protocol == resp.RESP2:
        session.stop_tracking()
    fields = {
        b"server": resp.bulk(b"redis"),
        b"version": resp.bulk(VERSION),
        b"proto": resp.integer(session.protocol),
        b"id": resp.integer(session.id),
        b"mode": resp.bulk(b"standalone"),
        b"role": resp.bulk(b"master"),
        b"modules": resp.array([]),
    }
    return resp.mapping(fields, session.protocol)


@command("reset", 1, "no_auth fast", immediate=True)
def reset(session: Session, request: Request) -> Response:
    session.transaction, session.protocol, session.name = None, resp.RESP2, b""
    session.parser.authenticated = session.gateway.password is None
    session.watched.clear()
    session.gateway.channels.unsubscribe_all(session)
    session.stop_tracking()
    session.select_database(0)
    return resp.simple("RESET")


@command("client", -2)
def client(session: Session, request: Request) -> Response:
    subcommand = request[1].upper()
    if subcommand in _CLIENT_QUERIES:
        return _CLIENT_QUERIES[subcommand](session)
    match subcommand, request[2:]:
        case b"SETNAME", [name]:
            session.name = _check_name(name)
        case b"SETINFO", [field, value] if field.upper() in session.library:
            session.library[field.upper()] = _check_name(value)
        case b"TRACKING", [switch, *options]:
            _set_tracking(session, switch.upper(), options)
        case b"NO-EVICT" | b"NO-TOUCH", [_]:
            pass
        case b"MAINT_NOTIFICATIONS", _:  # Clients try it on connecting: not reported.
            raise CommandError("ERR unknown subcommand 'MAINT_NOTIFICATIONS'")
        case _:
            raise session.refuse(f"CLIENT {quote(subcommand)} with these arguments")
    return resp.OK


def _check_name(name: bytes) -> bytes:
    if re.search(rb"[^!-~]", name):
        raise CommandError(
            "ERR Client names cannot contain spaces, newlines or special characters."
        )
    return name


def _set_tracking(session: Session, switch: bytes, options: list[bytes]) -> None:
    if {option.upper() for option in options} - {b"NOLOOP"}:
        raise session.refuse("CLIENT TRACKING options other than NOLOOP")
    if switch == b"OFF":
        session.stop_tracking()
    elif switch != b"ON":
        raise CommandError(SYNTAX_ERROR)
    elif session.protocol == resp.RESP2:
        raise session.refuse("CLIENT TRACKING without RESP3", "send HELLO 3 first")
    else:
        session.tracking = True


def _describe_client(session: Session) -> bytes:
    host, port, *_ = session.transport.get_extra_info("peername") or ("?", 0)
    identity = session.id, host.encode(), port, session.name
    settings = session.database, session.protocol, *session.library.values()
    template = b"id=%d addr=%b:%d name=%b db=%d resp=%d lib-name=%b lib-ver=%b\n"
    return template % (*identity, *settings)


def _list_clients(session: Session) -> bytes:
    sessions = (c for c in session.clients.connections if isinstance(c, Session))
    return resp.bulk(b"".join(map(_describe_client, sessions)))


_CLIENT_QUERIES: Final[dict[bytes, Callable[[Session], bytes]]] = {
    b"GETNAME": lambda s: resp.bulk(s.name) if s.name else s.null,
    b"ID": lambda s: resp.integer(s.id),
    b"INFO": lambda s: resp.bulk(_describe_client(s)),
    b"LIST": _list_clients,
}


# --- the server ------------------------------------------------------------------


@command("time", 1, "fast")
def time(session: Session, request: Request) -> Response:
    seconds, micros = divmod(time_ns() // 1000, 1_000_000)
    return resp.bulk_array([b"%d" % seconds, b"%d" % micros])


@command("info", -1)
def info(session: Session, request: Request) -> Response:
    sections = [word.decode(errors="replace").lower() for word in request[1:]]
    clustered = session.topology_epoch is not None
    return resp.bulk(session.gateway.format_info(sections, clustered=clustered))


@command("config", -2, "admin")
def config(session: Session, request: Request) -> Response:
    match request[1].upper(), request[2:]:
        case b"GET", [_, *_] as names:
            patterns = [compile_glob(check_pattern(name.lower())) for name in names]
            settings = {
                name.encode(): resp.bulk(value.encode())
                for name, value in session.gateway.get_settings().items()
                if any(pattern.fullmatch(name.encode()) for pattern in patterns)
            }
            return resp.mapping(settings, session.protocol)
        case b"GET", []:
            raise arity_error(b"config|get")
        case b"RESETSTAT", []:
            return resp.OK
    advice = "configure the node with MESHCACHE_* environment variables"
    raise session.refuse(f"CONFIG {quote(request[1].upper())}", advice)


@command("command", -1)
def command_(session: Session, request: Request) -> Response:
    match [word.lower() for word in request[1:]] or [b"info"]:
        case [b"count"]:
            return resp.integer(len(COMMANDS))
        case [b"list"]:
            return resp.bulk_array(COMMANDS)
        case [b"info", *names]:
            found = map(COMMANDS.get, names or COMMANDS)
            return resp.array(_encode_command(c) if c else session.null for c in found)
        case [b"docs", *_]:
            return resp.mapping({}, session.protocol)
    raise session.refuse(f"COMMAND {quote(request[1].upper())} with these arguments")


def _encode_command(entry: Command) -> bytes:
    name, arity = resp.bulk(entry.name), resp.integer(entry.arity)
    flags = resp.array(map(resp.simple, entry.flags))
    # Redis 7 adds ACL categories, tips, key specifications and subcommands.
    unused = [resp.array([])] * 4
    return resp.array([name, arity, flags, *map(resp.integer, entry.keys), *unused])

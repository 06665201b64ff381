"""Finds the parts of a request that an endpoint or a dependency reads.

An input is the name of a header in lower case, or `COOKIE_PREFIX` and a cookie's name.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final

from meshcache.integrations.responses.rules import COOKIE_PREFIX, is_incidental

LITESTAR_REQUEST_NAMES: Final = frozenset({"request", "scope", "headers", "cookies"})
_KEYED_ATTRIBUTES: Final = frozenset(
    {
        *("app", "base_url", "method", "path_params", "query_params", "url", "url_for"),
        *("auth", "cookies", "session", "state", "user"),
    }
)
"""Request attributes that are part of the key, or that make the request bypass it."""
_NAMED_HEADER: Final = re.compile(
    r"headers (LOAD_CONST BINARY_|get(list)? (LOAD_CONST ){1,2}(PRE)?CALL)"
)
"""The bytecode of `headers["name"]` and of `headers.get("name", "default")`."""
_VARIABLE_OPCODES: Final = frozenset({*dis.haslocal, *dis.hasfree})


class NotRecognised(Exception):
    """A framework's objects differ from those of the releases that are known here."""


def list_code_inputs(function: object) -> Iterator[bytes]:
    """Yield the inputs that the code of a function that has the request names."""
    code = getattr(function, "__code__", None) or getattr(
        type(function).__call__, "__code__", None
    )
    if code is None:
        return
    if "cookies" in code.co_names:
        yield b"cookie"
    for text in code.co_consts:
        if isinstance(text, str | bytes):
            name = _encode(text).lower()
            if is_incidental(name) and not name.startswith((b"if-", b"cache-")):
                yield name
    yield from _list_named_reads(_list_instructions(code))


def _list_named_reads(ops: list[dis.Instruction]) -> Iterator[bytes]:
    """Yield the inputs behind `request.session` and `headers["name"]`."""
    for index, op in enumerate(ops):
        if op.opname == "LOAD_ATTR" and op.argval == "session":
            # `request.app.state.session` or `db.session` is not the visitor's.
            before = ops[index - 1]
            if before.opcode in _VARIABLE_OPCODES and before.argval != "self":
                yield b"cookie"
        elif op.opname != "LOAD_CONST" and op.argval == "headers":
            rest = ops[index + 1 : index + 5]
            if _NAMED_HEADER.match(" ".join(["headers", *_describe_steps(rest)])):
                named = next(each for each in rest if each.opname == "LOAD_CONST")
                name = _encode(str(named.argval)).lower()
                yield from () if name.startswith((b"if-", b"cache-")) else [name]


def _encode(text: str | bytes) -> bytes:
    return text.encode(errors="replace") if isinstance(text, str) else text


def _list_instructions(code: CodeType) -> list[dis.Instruction]:
    return [op for op in dis.get_instructions(code) if op.opname != "EXTENDED_ARG"]


def _describe_steps(ops: list[dis.Instruction]) -> list[str]:
    return [
        op.argval if op.opname in {"LOAD_ATTR", "LOAD_METHOD"} else op.opname
        for op in ops
    ]


def leaks_request(code: CodeType, names: frozenset[str]) -> bool:
    """Whether *code* uses a request in a way that may read more than the cache key."""
    ops = _list_instructions(code)
    for index, op in enumerate(ops):
        if op.opcode in _VARIABLE_OPCODES and "LOAD" in op.opname:
            # Since Python 3.13, one instruction can load two variables.
            *first, last = op.argval if isinstance(op.argval, tuple) else [op.argval]
            if names.intersection(first) or (
                last in names and not _is_keyed_read(ops[index + 1 : index + 6])
            ):
                return True
    return False


def _is_keyed_read(ops: list[dis.Instruction]) -> bool:
    """Whether the instructions after a request read a keyed part or a named header."""
    steps = _describe_steps(ops)
    return steps[0] in _KEYED_ATTRIBUTES or bool(_NAMED_HEADER.match(" ".join(steps)))


def list_fastapi_inputs(dependant: Any) -> Iterator[bytes]:
    """Yield the inputs that the parameters of a FastAPI function come from."""
    for field in dependant.header_params:
        for name in _list_spellings(field):
            yield name.lower().encode()
            yield name.lower().replace("_", "-").encode()
    for field in dependant.cookie_params:
        yield from map(_name_cookie, _list_spellings(field))


def list_dependency_inputs(dependant: Any) -> Iterator[bytes]:
    """Yield the inputs of a FastAPI dependency, and of those that it has."""
    yield from list_fastapi_inputs(dependant)
    if takes_request(dependant):
        scheme: Any = getattr(
            dependant.call, "model", None
        )  # That of `fastapi.security`.
        match getattr(getattr(scheme, "in_", None), "value", None):
            case "header":
                yield scheme.name.lower().encode()
            case "cookie":
                yield _name_cookie(scheme.name)
            case _:
                yield from list_code_inputs(dependant.call)
    for each in dependant.dependencies:
        yield from list_dependency_inputs(each)


def takes_request(dependant: Any) -> bool:
    """Whether a FastAPI function receives the request object."""
    return bool(dependant.request_param_name or dependant.http_connection_param_name)


def _list_spellings(field: Any) -> Iterator[str]:
    """Yield the names of a FastAPI parameter, which may be a model."""
    model: Any = getattr(field.field_info, "annotation", None)
    members = getattr(model, "model_fields", {})
    for name, info in (members or {field.name: field}).items():
        spellings = name, info.alias, getattr(info, "validation_alias", None)
        yield from (each for each in spellings if isinstance(each, str))
    if members and model.model_config.get("extra") == "allow":
        yield ""


def _name_cookie(name: str) -> bytes:
    return COOKIE_PREFIX + name.encode() if name and name.isascii() else b"cookie"


def list_litestar_inputs(field: Any) -> Iterator[bytes]:
    """Yield the input that a Litestar parameter comes from, if any."""
    if field.name == "cookies":
        yield b"cookie"
    definition = field.kwarg_definition
    if not any("Parameter" in each.__name__ for each in type(definition).__mro__):
        return
    # Earlier releases have only `header` and `cookie`.
    source = getattr(definition, "param_type", None)
    if source is None:
        header, cookie = definition.header, definition.cookie
    elif source.value in {"header", "cookie", "query", "path", "dependency"}:
        header = source.value == "header" and (definition.name or field.name)
        cookie = source.value == "cookie" and (definition.name or field.name)
    else:
        raise NotRecognised(f"a parameter is of the new kind {source.value}")
    if header:
        yield header.lower().encode()
    if cookie:
        yield _name_cookie(cookie)


def list_provider_inputs(name: str, providers: dict[str, Any]) -> Iterator[bytes]:
    """Yield the inputs of a Litestar dependency, and of those that it has."""
    provider = providers[name]
    others = {key: each for key, each in providers.items() if key != name}
    parameters = provider.parsed_fn_signature.parameters
    if not LITESTAR_REQUEST_NAMES.isdisjoint(parameters):
        yield from list_code_inputs(inspect.unwrap(_find_function(provider)))
    for key, field in parameters.items():
        if key in others:
            yield from list_provider_inputs(key, others)
        else:
            yield from list_litestar_inputs(field)


def _find_function(provider: Any) -> Any:
    """Return a provider's function, which `sync_to_thread` has put into an object."""
    return getattr(provider.dependency, "func", provider.dependency)

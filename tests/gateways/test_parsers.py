"""The protocol parsers: chunking, invalid input and limits."""

from __future__ import annotations

import pytest

from meshcache.gateways.parsing import MAX_LINE_BYTES
from tests.gateways.fuzz import SEEDS, check, parse


@pytest.mark.parametrize("protocol", SEEDS)
def test_chunking_does_not_change_the_requests(protocol):
    for selector in range(40):
        check(protocol, bytes([selector]) + b"".join(SEEDS[protocol]))


def test_inline_commands_are_quoted_as_in_redis_cli():
    stream = b'PING\r\n\r\n*0\r\n*-1\r\nset "a b\\x41\\n" \'c\\\'d\' ""\n'

    assert [[b"PING"], [b"set", b"a bA\n", b"c'd", b""]] == parse("redis", stream)


@pytest.mark.parametrize(
    ("garbage", "error"),
    [
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*+1\r\n", "invalid multibulk length"),
        (b"*" + 30 * b"1", "invalid multibulk length"),
        (b"*1\r\n:5\r\n", "expected '$', got ':'"),
        (b"*1\r\n\r\n", "expected '$', got '\\r'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b'get "a\r\n', "unbalanced quotes in request"),
        pytest.param(MAX_LINE_BYTES * b"x", "too big inline request", id="long"),
    ],
)
def test_an_error_comes_after_the_requests_that_precede_it(garbage, error):
    assert [[b"PING"], error] == parse("redis", b"PING\r\n" + garbage)


@pytest.mark.parametrize(
    ("protocol", "start"),
    [
        ("redis", b"*2147483647\r\n"),
        ("redis", b"*1\r\n$536870912\r\n"),
        pytest.param("memcached", b"get " + MAX_LINE_BYTES * b"k ", id="get"),
    ],
)
def test_large_requests_are_allowed_only_after_authentication(protocol, start):
    assert [] == parse(protocol, start)
    (error,) = parse(protocol, start, authenticated=False)
    assert isinstance(error, str)

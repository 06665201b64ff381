"""Coverage-guided fuzzing of the protocol parsers. Needs `pip install atheris`.

    python -m tests.gateways.fuzz redis -max_total_time=600
    python -m tests.gateways.fuzz memcached -max_total_time=600

A parser may only raise ProtocolError, and its result must not depend on how the input
is chunked. Any bytes must also survive a round trip as a value.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

SEEDS = {
    "redis": [
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n*1\r\n$4\r\nPING\r\n",
        b"set \"a\\x41\\n\" 'b\\'c'\r\n*0\r\n*-1\r\n",
    ],
    "memcached": [
        b"set k 0 0 2 noreply\r\nab\r\nget a b\r\nms k 1 T9\r\nabc\r\n",
        b"cas k 0 0 70 1\r\n" + 70 * b"x" + b"\r\nPOST / HTTP/1.1\r\n",
    ],
}


def parse(protocol, data, chunk_size=2**30, *, authenticated=True, max_value=64):
    """Return the requests in *data*. Rejections and errors appear as their text."""
    from meshcache.gateways.memcached.parser import MemcachedParser
    from meshcache.gateways.parsing import ProtocolError
    from meshcache.gateways.redis.parser import RespParser

    if protocol == "redis":
        parser = RespParser(authenticated=authenticated)
    else:
        parser = MemcachedParser(max_value, authenticated=authenticated)
    results = []
    try:
        for start in range(0, len(data), chunk_size):
            parser.buffer += data[start : start + chunk_size]
            while batch := parser.parse():
                results += [getattr(request, "reason", request) for request in batch]
    except ProtocolError as error:
        results.append(str(error))
    return results


def check(protocol, data):
    """Check one input, whose first byte selects chunk size and authentication."""
    size, authenticated = divmod(data[0] if data else 0, 2)
    data = data[1:]
    size += 1 + len(data) // 64
    whole = parse(protocol, data, authenticated=authenticated)
    assert whole == parse(protocol, data, size, authenticated=authenticated)
    head = b"*1\r\n$" if protocol == "redis" else b"ms k "
    stream = 2 * b"%b%d\r\n%b\r\n" % (2 * (head, len(data), data))
    requests = parse(protocol, stream, 8 * size, max_value=len(data))
    assert [data, data] == [request[-1] for request in requests]


def main():
    import atheris

    import meshcache  # noqa: F401 - imported first, so that it is not instrumented

    protocol, *options = sys.argv[1:]
    with atheris.instrument_imports():
        parse(protocol, b"")
    with tempfile.TemporaryDirectory() as corpus:
        for number, seed in enumerate([*SEEDS[protocol], 66_000 * b"x"]):
            Path(corpus, str(number)).write_bytes(b"\1" + seed)
        atheris.Setup([sys.argv[0], corpus, *options], lambda d: check(protocol, d))
        atheris.Fuzz()


if __name__ == "__main__":
    main()

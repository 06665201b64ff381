"""A fuzz target for the request path: framing, requests, replies and old messages.

The first byte selects the parser. A compiled parser must agree with the one in Python,
and every reply must be well-formed. The engine has no sockets, so nothing is sent.
"""

from __future__ import annotations

import atexit
import random
import socket
import struct
from contextlib import suppress
from functools import cache, partial

from meshcache import native
from meshcache.clock import monotonic, time_ns
from meshcache.codec.counters import NUMBERS
from meshcache.codec.envelope import Envelope
from meshcache.codec.failure import Failure, encode_failure
from meshcache.config import Config
from meshcache.engine.effects import Respond
from meshcache.engine.engine import Engine
from meshcache.engine.requests.immediate import serve_read
from meshcache.errors import RemoteProtocolError
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.operations.lookups import decode_plain_items
from meshcache.operations.remote.leases import _decode_load
from meshcache.runtime.runtime import member_of
from meshcache.transport.channel import Channel, create_channel
from meshcache.wire import messages as m
from meshcache.wire import requests as r
from meshcache.wire.frames import FrameCodec
from meshcache.wire.recovery import Extent, Invalidation
from tests.native.office import Office

EPOCH = STORE = 7
MAX_FRAME = 500
CODEC = FrameCodec("fuzz")
SERVED = m.Write, m.FetchKeys, m.LeaseSet, m.LeaseRelease, m.Cancel


@cache
def start_server():
    """Return an engine that owns every key, its place, and the compiled server."""
    config, now = Config(cluster="fuzz", max_waiters=16), monotonic()
    place = open_private_store(2_000_000, host=STORE)
    me = member_of(config, place, "sim://a", "sim://b")._replace(epoch=EPOCH)
    memory = {"store": place.store, "recovery": map_recovery(place.store, None)}
    offset = time_ns() - int(now * 1e9)
    engine = Engine(me, config, random.Random(0), now, offset, **memory)
    engine.update_seeds((), now)
    assert place.store.holds(0)
    office = None
    if hasattr(native._compiled, "Desk"):
        office = Office(engine.request_handler.get_context())
        atexit.register(office.close)
    return engine, place, office


def compare_twins(function, *args):
    result = function(*args)
    # By repr, because a NaN differs from itself.
    assert repr(result) == repr(getattr(function, "__wrapped__", function)(*args))
    return result


def serve_request(frame, *, compiled):
    (engine, place, office), now = start_server(), monotonic()
    compare_twins(
        serve_read, place.store.segments, place.store.shared, frame, EPOCH, now, 99
    )
    request = r.decode_request(frame)
    reply = office.ask(frame) if compiled and office else None
    assert reply is None or request is not None
    replies = [reply or engine.request_handler.answer(b"route", frame, now)]
    if replies == [None] and request and request.kind in r.WAITING_KINDS:
        effects = engine.serve(request, b"route", now)
        replies = [effect.frame for effect in effects if isinstance(effect, Respond)]
    for number, epoch, items in map(r.parse_reply, filter(None, replies)):
        assert (number, epoch) == (r.decode_head(frame)[1], EPOCH)
        assert len(items) <= (len(request.strings) if request else 0)
    engine.tick(now)
    for waiter in [*engine.requests.loads._open][:-4]:
        engine.requests.loads.cancel(*waiter)


def parse_reply(frame):
    reply, pure = (
        r.parse_reply(frame),
        getattr(r.parse_reply, "__wrapped__", r.parse_reply)(frame),
    )
    assert repr(reply and (*reply[:2], [*reply[2]])) == repr(pure)
    if reply is not None:
        items, indexes = reply[2], [*range(len(reply[2]))]
        compare_twins(
            decode_plain_items,
            {},
            indexes,
            indexes,
            items,
            NUMBERS.decode,
        )
        for item in items:
            _decode_load(item)


def read_frames(open_channel, data, chunk_size):
    frames, (writer, reader) = [], socket.socketpair()
    with writer, reader:
        end = open_channel(reader, None, MAX_FRAME, server=True)
        try:
            for start in range(0, len(data), chunk_size):
                writer.sendall(data[start : start + chunk_size])
                frame = end.take(1)
                while frame is not None:
                    frames.append(frame)
                    frame = end.next()
        except OSError as error:
            frames.append(error.errno)
    return frames


def split_frames(data):
    expected = read_frames(Channel, data, len(data) + 1)
    assert read_frames(create_channel, data, len(data) // 5 + 1) == expected


def serve_message(frame):
    with suppress(RemoteProtocolError):
        if isinstance(message := CODEC.decode(frame), SERVED):
            start_server()[0].receive(message, b"route", monotonic())


PARSERS = (
    partial(serve_request, compiled=True),
    partial(serve_request, compiled=False),
    parse_reply,
    split_frames,
    serve_message,
)


def run(data: bytes) -> None:
    """Feed *data* to one of the parsers. Any exception is a finding."""
    PARSERS[int.from_bytes(data[:1]) % len(PARSERS)](data[1:4096])


def seeds() -> list[bytes]:
    """Return valid inputs of each kind."""
    key, cold, lease = b"c\0key", b"c\0cold", m.LoadLease(0, 1, 2**57)
    terms, item = (
        r.encode_lease_request(b"caller", 0.05, (5,)),
        m.Change(key, b"\x7f", 9000, 1),
    )
    changes = [r.encode_change(item), r.encode_change(item._replace(when=m.When.SAME))]
    failure = Failure("KeyError", "message", "traceback", b"")
    wrapped = Envelope(b"\1", keep_ms=5, tags=(5,), flags=1).wrap()
    records = [
        Invalidation(9, Extent.TAGS, b"", (5, 6)),
        Invalidation(0, Extent.CACHE, b"d"),
    ]
    bodies = [
        (r.FAIL, [encode_failure(failure), r.encode_lease(lease) + cold]),
        *((kind, [key, cold]) for kind in (r.READ, r.READ_WAIT)),
        *((r.WRITE, [r.encode_verb(verb), *changes]) for verb in m.Verb),
        (r.WRITE, [b"\0", r.encode_change(item._replace(when=m.When.PROGRAM))]),
        (
            r.WRITE,
            [
                r.encode_verb(m.Verb.INCR),
                *[r.encode_change(item._replace(value=b"\xcd\1\2"))] * 2,
            ],
        ),
        (r.WRITE, [b"\0", r.encode_change(item._replace(value=wrapped))]),
        (r.INVALIDATE, r.encode_invalidations(2**57, records)),
        (r.WRITE_WAIT, [b"\0", *changes]),
        (r.TAKE, [terms, r.encode_want(key, 0), r.encode_want(cold, 1)]),
        (r.LOAD, [terms, r.encode_want(cold, 0), r.encode_loader("f", 1), b""]),
        (r.READ_COPY, [key, cold, r.encode_reader(7)]),
        (r.TAKE_COPY, [terms, r.encode_want(cold, 0), r.encode_reader(7, bytes(16))]),
        (r.WRITE, [r.encode_verb(m.Verb.SET), *changes]),
        (r.DROP, [r.encode_records([(1, 2), (3, 4)])]),
        (r.BAR, [r.encode_reader(7)]),
        (r.FILL, [r.encode_fill(lease, 1.0), cold, b"value"]),
    ]
    frames = [r.encode_request(kind, 1, EPOCH, strings) for kind, strings in bodies]
    items = [
        r.status_item(r.HIT, NUMBERS.encode({"a": [1, 2.5, "b"]})),
        r.status_item(r.LEASED, r.encode_lease(lease)),
        r.status_item(r.FAILED, encode_failure(failure)),
    ]
    messages = [
        m.Write(1, EPOCH, 50, m.Verb.INCR, (item,)),
        m.FetchKeys(1, EPOCH, (key, cold)),
        m.LeaseSet(STORE, lease, cold, b"value", 10),
        m.LeaseRelease(STORE, lease, cold, *failure),
        m.Cancel(1),
    ]
    return [
        *(mode + frame for mode in (b"\0", b"\1") for frame in frames),
        *(b"\2" + r.encode_reply(1, EPOCH, [item, item]) for item in items),
        b"\3" + b"".join(struct.pack("<I", len(frame)) + frame for frame in frames[:3]),
        *(b"\4" + CODEC.encode(message) for message in messages),
    ]

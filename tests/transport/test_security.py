"""The CURVE key pair derived from a secret, and the ZAP authenticator."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import zmq
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from meshcache.transport.curve import ZAP_DOMAIN, ZAP_ENDPOINT, Curve, ZapAuthenticator

KEY = bytes(range(32))


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    made = zmq.Context()
    yield made
    made.destroy(0)


@pytest.fixture
def door(context):
    """A authenticator, and a way to put questions to it as libzmq does."""
    curve = Curve(KEY)
    authenticator = ZapAuthenticator(context, curve)
    asker = context.socket(zmq.DEALER)
    asker.connect(ZAP_ENDPOINT)

    def ask(*question: bytes) -> list[bytes] | None:
        asker.send_multipart([b"", *question])
        assert authenticator.socket.poll(1000)
        authenticator.answer_requests()
        return asker.recv_multipart() if asker.poll(0) else None

    yield authenticator, curve, ask
    authenticator.socket.close(0)
    asker.close(0)


def question(curve: Curve, **changes: bytes) -> list[bytes]:
    fields = {
        "version": b"1.0",
        "request": b"7",
        "domain": ZAP_DOMAIN,
        "address": b"127.0.0.1",
        "identity": b"",
        "mechanism": b"CURVE",
        "key": z85.decode(curve.public),
    }
    return list((fields | changes).values())


def test_a_key_derives_the_same_key_pair_in_every_process():
    curve = Curve(KEY)

    assert (curve.public, curve.secret) == (Curve(KEY).public, Curve(KEY).secret)
    assert zmq.curve_public(curve.secret) == curve.public
    assert Curve(KEY[::-1]).public != curve.public


def test_the_cluster_key_is_accepted(door):
    authenticator, curve, ask = door

    assert [b"", b"1.0", b"7", b"200", b"OK", b"member", b""] == ask(*question(curve))
    assert 0 == authenticator.refused


@pytest.mark.parametrize(
    "changes",
    [
        {"key": bytes(32)},
        {"key": b""},
        {"mechanism": b"NULL"},
        {"mechanism": b"PLAIN"},
        {"domain": b"global"},
        {"domain": b""},
    ],
)
def test_other_credentials_are_refused(door, changes):
    authenticator, curve, ask = door
    answer = ask(*question(curve, **changes))

    assert [b"", b"1.0", b"7", b"400", b"unknown key", b"", b""] == answer
    assert 1 == authenticator.refused


@pytest.mark.parametrize("length", [2, 6, 8])
def test_an_authentication_request_of_the_wrong_length_is_refused(door, length):
    authenticator, curve, ask = door
    answer = ask(*[*question(curve), b"more"][:length])

    assert b"400" == answer[3]
    assert 1 == authenticator.refused


def test_several_authentication_requests_are_answered_at_once(context):
    curve = Curve(KEY)
    authenticator = ZapAuthenticator(context, curve)
    asker = context.socket(zmq.DEALER)
    asker.connect(ZAP_ENDPOINT)
    for number in (b"1", b"2", b"3"):
        asker.send_multipart([b"", *question(curve, request=number)])
    authenticator.socket.poll(1000)
    authenticator.answer_requests()
    answers = [asker.recv_multipart() for _ in range(3)]
    authenticator.socket.close(0)
    asker.close(0)

    assert [b"1", b"2", b"3"] == [answer[2] for answer in answers]


def test_no_peer_connects_without_an_authenticator(context):
    """libzmq lets everybody in where there is no handler, unless told not to."""
    curve = Curve(KEY)
    listener, link = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
    curve.configure_server(listener)
    curve.configure_client(link)
    watch = listener.get_monitor_socket(
        zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    )
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    link.connect(f"tcp://127.0.0.1:{port}")
    watched = recv_monitor_message(watch) if watch.poll(5000) else {}
    listener.disable_monitor()
    for each in (watch, listener, link):
        each.close(0)

    assert zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL == watched.get("event")

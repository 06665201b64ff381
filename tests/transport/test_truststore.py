"""Only the secret opens a data port, whatever authorities Python trusts."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshcache import native
from meshcache.clock import monotonic
from meshcache.config.address import parse
from meshcache.transport.identity import create_contexts
from meshcache.wire.requests import READ, encode_request
from tests.transport.test_connections import EPOCH, PATIENCE, Node, values
from tests.transport.test_keyring import ADDED, SWITCHED

pytestmark = pytest.mark.slow


def make_certificate() -> bytes:
    key, now = Ed25519PrivateKey.generate(), datetime.now(UTC)
    name, day = x509.Name.from_rfc4514_string("CN=printer.example"), timedelta(1)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now - day, now + day
    )
    pem = serialization.Encoding.PEM
    return builder.sign(key, None).public_bytes(pem) + key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


@pytest.fixture(params=["python", "compiled"])
def stranger(request, tmp_path, monkeypatch):
    """The server and client contexts of a program that this machine trusts."""
    import truststore

    (path := tmp_path / "stranger.pem").write_bytes(make_certificate())
    contexts = [
        *map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
    ]
    for context in contexts:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(path)
    if request.param == "python":
        monkeypatch.setattr(native, "channel", lambda: None)
        monkeypatch.setattr(native, "desk", lambda: None)
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    monkeypatch.setattr(ssl, "SSLContext", truststore.SSLContext)
    create_contexts.cache_clear()
    yield contexts
    create_contexts.cache_clear()


def test_a_client_with_a_trusted_certificate_cannot_read(stranger):
    request, reply = encode_request(READ, 1, EPOCH, [b"key"]), b""
    with (
        closing(Node(**ADDED)) as owner,
        socket.create_connection(parse(owner.upstream.address), PATIENCE) as plain,
        suppress(ssl.SSLError, ConnectionError),
        stranger[1].wrap_socket(plain) as client,
    ):
        client.sendall(len(request).to_bytes(4, "little") + request)
        reply = client.recv(999)

    assert (b"", []) == (reply, owner.asked)


@pytest.mark.parametrize("caller", ["thread", "task"])
def test_a_server_with_a_trusted_certificate_gets_no_request(stranger, caller):
    received = []

    def serve():
        for _ in range(2):  # One for each key of the rotation.
            with suppress(OSError), listener.accept()[0] as plain:
                received.append(b"")
                with stranger[0].wrap_socket(plain, server_side=True) as server:
                    received[-1] = server.recv(999)
        node.upstream.gone = True

    with (
        closing(Node(**ADDED)) as node,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        listener.settimeout(PATIENCE)
        node.upstream.address = "{}:{}".format(*listener.getsockname())
        (thread := threading.Thread(target=serve)).start()
        call = [node.part(b"a private key")], monotonic() + PATIENCE
        if caller == "task":
            asyncio.run(node.transport.connections.aexchange(*call))
        else:
            node.transport.connections.exchange(*call)
        thread.join()

    assert [b"", b""] == received


def test_members_connect_during_a_rotation(stranger):
    with closing(Node(**ADDED)) as ann, closing(Node(**SWITCHED)) as bob:
        for caller, owner in (ann, bob), (bob, ann):
            call = [owner.part(b"key")], monotonic() + PATIENCE

            assert [[b"key"]] == values(caller.transport.connections.exchange(*call))

"""TLS 1.3 contexts that accept only peers with the cluster's key.

`ssl` is imported only for connections that are made in Python, because gevent must
patch it before its import. Callers delay forks meanwhile.
"""

from __future__ import annotations

import _ssl
import os
import sys
from base64 import b64encode
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from meshcache import native
from meshcache.logs import Logger
from meshcache.transport.certificates import TlsIdentity, derive_identity

if TYPE_CHECKING:
    import ssl

SYSTEM_LIBRARIES: Final = (
    # macOS would look for a bare name in the working directory.
    ("/opt/homebrew/lib/libssl.3.dylib", "/usr/local/lib/libssl.3.dylib")
    if sys.platform == "darwin"
    else ("libssl.so.3", "libssl.so.1.1")
)
OPENSSL_PROBLEM: Final = (
    "cannot use a shared OpenSSL library, so it handles connections in Python, and "
    "other hosts wait while its application is busy"
)
OPENSSL_REMEDY: Final = (
    "Install the system's OpenSSL (libssl3, openssl-libs, or Homebrew's openssl@3), "
    "and restart the application."
)


@lru_cache(maxsize=16)
def load_identity(key: bytes) -> TlsIdentity:
    """Return the certificates for a cluster key."""
    return derive_identity(key)


@lru_cache(maxsize=16)
def create_compiled_context(key: bytes) -> object | None:
    """Return the context for compiled connections; None without a usable OpenSSL."""
    for library in _list_libraries():
        if (context := native.tls(library, *load_identity(key))) is not None:
            return context
    if native.built:
        Logger("meshcache.transport", defer=True).warning(
            "this process %s. %s", OPENSSL_PROBLEM, OPENSSL_REMEDY
        )
    return None


def _list_libraries() -> list[str]:
    """Return where to look for OpenSSL. An empty name is the interpreter itself.

    Python's own comes first. If that is linked statically and hidden, as in uv's
    builds, the system's is loaded beside it. The two exchange no objects.
    """
    return [getattr(_ssl, "__file__", ""), *SYSTEM_LIBRARIES]


@lru_cache(maxsize=16)
def create_contexts(key: bytes) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the server and client contexts for connections made in Python."""
    import ssl  # noqa: PLC0415

    identity = load_identity(key)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Some builds default to a group whose handshake takes five times as long.
        context.set_ecdh_curve("prime256v1")
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=identity.authority)
        _load_certificate(context, identity)
    server.num_tickets = 0
    return server, client


def _load_certificate(context: ssl.SSLContext, identity: TlsIdentity) -> None:
    """Load the certificate and key through pipes, since `ssl` reads only files."""
    parts = {"CERTIFICATE": identity.certificate, "PRIVATE KEY": identity.key}
    readers = []
    try:
        for kind, content in parts.items():
            text = b64encode(content).decode()
            reader, writer = os.pipe()
            readers.append(reader)
            with os.fdopen(writer, "w") as file:
                file.write(f"-----BEGIN {kind}-----\n{text}\n-----END {kind}-----\n")
        context.load_cert_chain(*(f"/dev/fd/{reader}" for reader in readers))
    finally:
        for reader in readers:
            os.close(reader)

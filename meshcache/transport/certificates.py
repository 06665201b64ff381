"""Derive the cluster's TLS certificates from its key.

The key yields two Ed25519 key pairs: one for a certificate authority, and one for the
certificate that every member presents. Members trust only that authority.

Release 0.1 presents the authority's self-signed certificate itself, and OpenSSL accepts
a self-signed certificate only if it is identical to a trusted one. The authority's
encoding is therefore part of wire protocol 2. It is X.509 version 1 with two lengths in
BER's long form, which `cryptography` cannot produce, so it is kept as a template.
"""

from __future__ import annotations

from datetime import UTC, datetime
from hashlib import sha512
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from meshcache.redaction import SecretBytes, hide_locals

_AUTHORITY_HEADER: Final = bytes.fromhex("308200d2")
_AUTHORITY_FIELDS: Final = bytes.fromhex(
    "30820084 020101 300506032b6570"  # serial number 1, Ed25519
    "30143112301006035504030c096d6573686361636865"  # issuer CN=meshcache
    "3020 170d3730303130313030303030305a"  # valid from 1970
    "180f39393939313233313233353935395a"  # until 9999
    "30143112301006035504030c096d6573686361636865"  # subject CN=meshcache
    "302a 300506032b6570 032100"  # the public key follows
)
_SIGNATURE_HEADER: Final = bytes.fromhex("300506032b6570 034100")


class TlsIdentity(NamedTuple):
    """A member's certificate and private key, in DER, and the authority to trust."""

    certificate: bytes
    key: bytes
    authority: bytes


@hide_locals
def derive_identity(cluster_key: bytes) -> TlsIdentity:
    """Return the identity that all members with *cluster_key* share."""
    # CURVE uses the cluster key directly, so TLS gets keys of its own.
    seeds = sha512(b"meshcache tls " + cluster_key).digest()
    authority = Ed25519PrivateKey.from_private_bytes(seeds[:32])
    member = Ed25519PrivateKey.from_private_bytes(seeds[32:])
    certificate = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string("CN=meshcache"),
        subject_name=x509.Name.from_rfc4514_string("CN=meshcache member"),
        public_key=member.public_key(),
        serial_number=2,
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
    ).sign(authority, None)
    public = authority.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    fields = _AUTHORITY_FIELDS + public
    private = member.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return TlsIdentity(
        certificate.public_bytes(Encoding.DER),
        SecretBytes(private),
        _AUTHORITY_HEADER + fields + _SIGNATURE_HEADER + authority.sign(fields),
    )

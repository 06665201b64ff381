"""The certificate templates, compared with what `cryptography` builds."""

from datetime import UTC, datetime
from hashlib import sha512

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from hypothesis import given
from hypothesis import strategies as st

from meshcache.transport.certificates import derive_identity


@given(st.binary(min_size=32, max_size=32))
def test_a_members_certificate_and_key_equal_those_that_the_library_builds(key):
    seeds = sha512(b"meshcache tls " + key).digest()
    member = Ed25519PrivateKey.from_private_bytes(seeds[32:])
    built = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string("CN=meshcache"),
        subject_name=x509.Name.from_rfc4514_string("CN=meshcache member"),
        public_key=member.public_key(),
        serial_number=2,
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
    ).sign(Ed25519PrivateKey.from_private_bytes(seeds[:32]), None)
    private = member.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())

    assert (built.public_bytes(Encoding.DER), private) == derive_identity(key)[:2]

"""A secret that the manual once printed lets nobody in."""

import secrets

import pytest

from meshcache import ConfigError
from meshcache.config import Config
from meshcache.transport.keys import ClusterKey, derive_key

OWN = secrets.token_hex(32)
PRINTED = "replace-this-with-a-random-secret"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("secret", PRINTED),
        ("secret", "only-for-this-tutorial"),
        ("gateway_password", "replace-this-password"),
    ],
)
def test_a_printed_secret_is_refused(name, value):
    environ = {"MESHCACHE_SECRET": OWN, f"MESHCACHE_{name.upper()}": value}

    with pytest.raises(ConfigError, match=f"^{name} is an example"):
        Config.load(environ)


def test_a_printed_secret_is_refused_in_a_file(tmp_path):
    (tmp_path / "secret").write_text(f"{PRINTED}\n")

    with pytest.raises(ConfigError, match="is an example"):
        Config(secret_file=str(tmp_path / "secret"))


@pytest.mark.slow
def test_a_printed_secret_admits_no_peer_although_it_is_accepted():
    keyring = ClusterKey(Config(secret=OWN, accepted_secrets=[PRINTED])).keyring

    assert [derive_key(OWN, "default")] == [*keyring.keys]


def test_a_gateways_key_is_refused_without_its_certificate():
    with pytest.raises(ConfigError, match="set gateway_cert"):
        Config(gateway_key="key.pem")

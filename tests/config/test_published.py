"""The secrets that the manual once printed still work, but not in silence."""

import secrets

import pytest

from meshcache.config import Config

OWN = secrets.token_hex(32)
PRINTED = "replace-this-with-a-random-secret"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("secret", PRINTED),
        ("secret", "only-for-this-tutorial"),
        ("accepted_secrets", PRINTED),
        ("gateway_password", "replace-this-password"),
    ],
)
def test_a_printed_secret_is_accepted_with_one_warning(name, value, caplog):
    environ = {"MESHCACHE_SECRET": OWN, f"MESHCACHE_{name.upper()}": value}

    for _ in range(2):
        assert value in getattr(Config.load(environ), name)

    (warning,) = caplog.messages
    assert warning.startswith(f"{name} has an example from the manual")
    assert value not in warning


def test_a_printed_secret_is_noticed_in_a_file(tmp_path, caplog):
    (tmp_path / "secret").write_text(f"{PRINTED}\n")

    Config(secret_file=str(tmp_path / "secret"))

    assert "secret has an example from the manual" in caplog.text


def test_a_random_secret_gets_no_warning(caplog):
    Config(secret=OWN, gateway_password=OWN)

    assert [] == caplog.messages

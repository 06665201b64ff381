"""Error trackers send the local variables of a traceback, so none may show a secret."""

import hashlib
import traceback

import pytest

import meshcache
from meshcache import Config, ConfigError, Node
from meshcache.transport.keys import derive_key

SECRET = "do-not-send-this-to-the-tracker"


def report_failure(call, match=None):
    """Return the text and the local variables of an error and of all behind it."""
    with pytest.raises((ConfigError, TypeError), match=match) as caught:
        call()
    error, parts = caught.value, []
    while error is not None:
        parts += [repr(f.f_locals) for f, _ in traceback.walk_tb(error.__traceback__)]
        parts.append(str(error))
        error = error.__context__
    return "\n".join(parts)


@pytest.mark.parametrize("create", [Config, Node, meshcache.start])
@pytest.mark.parametrize(
    "settings",
    [
        {"secret": SECRET, "max_bytes": "lots"},
        {"secret": SECRET, "probe_timeout": 5},
        {"secret": SECRET * 100},
        {"secret": SECRET.encode()},
        {"secert": SECRET},
        {"accepted_secrets": [SECRET]},
        {"gateway_password": SECRET, "replicas": 7},
    ],
)
def test_an_invalid_keyword_shows_no_secret(create, settings, monkeypatch):
    monkeypatch.setitem(globals(), "GIVEN", settings)  # Not a local of the lambda.

    assert SECRET not in report_failure(lambda: create(**globals()["GIVEN"]))


@pytest.mark.parametrize("name", ["MAX_BYTES", "DISABLE", "PRESET", "SECRET_FILE"])
def test_an_invalid_variable_shows_no_secret(monkeypatch, name):
    monkeypatch.setenv("MESHCACHE_SECRET", SECRET)
    monkeypatch.setenv(f"MESHCACHE_{name}", "nonsense")

    assert SECRET not in report_failure(meshcache.lifecycle.default.find_config)
    assert SECRET not in report_failure(Node)


def test_an_invalid_secret_file_is_not_shown(tmp_path):
    (path := tmp_path / "secret").write_text(f"{SECRET}\nshort")

    assert SECRET not in report_failure(lambda: Node(secret_file=path))


def test_the_derived_key_has_no_readable_repr():
    key = derive_key(SECRET, "shop")

    assert repr(key[:]) not in repr({"keys": (key,)})


def test_a_host_that_refuses_scrypt_is_told_about_fips(make_node, monkeypatch):
    def refuse(*_, **__):
        raise ValueError("[digital envelope routines] unsupported")

    monkeypatch.setattr(hashlib, "scrypt", refuse)
    monkeypatch.setenv("MESHCACHE_SECRET", SECRET)

    assert SECRET not in report_failure(lambda: make_node().start(), "FIPS")


@pytest.mark.parametrize("text", ["none", "off", "inf", "-1", "2d"])
def test_a_refused_witness_timeout_names_never(text):
    with pytest.raises(ConfigError, match="`never`"):
        Config.load({"MESHCACHE_WITNESS_TIMEOUT": text})

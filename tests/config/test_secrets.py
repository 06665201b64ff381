"""`accepted_secrets` and `secret_file`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshcache.config import Config
from meshcache.errors import ConfigError

OLD, NEW = "hunter2, the old secret", "hunter2, the new secret"


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "secret"
    path.write_bytes(f"{NEW}\r\n\r\n{OLD}\r\n".encode())
    return path


def test_file_holds_the_secret_and_the_accepted_ones(file):
    config = Config.load({"MESHCACHE_SECRET_FILE": str(file)}, preset="lan")
    file.unlink()

    assert (NEW, (OLD,)) == (config.secret, config.accepted_secrets)
    assert config == replace(config)
    assert "hunter2" not in repr(config) + config.describe()


def test_environment_has_one_accepted_secret_per_line():
    config = Config.load({"MESHCACHE_ACCEPTED_SECRETS": f"{OLD}\n{NEW}"}, secret=NEW)

    assert (OLD, NEW) == config.accepted_secrets


def test_keyword_overrides_the_other_source_in_the_environment(file):
    assert OLD == Config.load({"MESHCACHE_SECRET_FILE": str(file)}, secret=OLD).secret
    assert NEW == Config.load({"MESHCACHE_SECRET": OLD}, secret_file=file).secret


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"\n", "is empty"),
        (b"hunter2", "16 to 1024"),
        (b"hunter2\xff" * 4, "not UTF-8"),
        (b"${MESHCACHE_SECRET}", "placeholder"),
        (b"".join(b"hunter2 %020d\n" % n for n in range(5)), "more than 3"),
        pytest.param(b"hunter2" * 9999, "too large", id="large"),
    ],
)
def test_bad_file_is_refused_without_showing_it(file, content, problem):
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=problem) as caught:
        Config(secret_file=file)

    assert "hunter2" not in str(caught.value).partition(": ")[2]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"secret_file": "/no/such/file"}, "cannot read"),
        ({"secret": NEW, "secret_file": "/no/such/file"}, "both set"),
        ({"accepted_secrets": [OLD]}, "needs a secret"),
        ({"secret": NEW, "accepted_secrets": ["hunter2"]}, "16 to 1024"),
        ({"secret": NEW, "accepted_secrets": [OLD.encode()]}, "accepted_secrets"),
        ({"secret": NEW, "accepted_secrets": 7}, "list of strings"),
    ],
)
def test_bad_settings_are_refused(settings, problem):
    with pytest.raises(ConfigError, match=problem) as caught:
        Config.load({}, **settings)

    assert "hunter2" not in str(caught.value)

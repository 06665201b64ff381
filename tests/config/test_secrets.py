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
        (b"# hunter2 is the secret\n" + NEW.encode(), "line 1 reads as a comment"),
        (NEW.encode() + b"\r\n\r\n  #hunter2, the old", "line 3 reads as a comment"),
        (b"// hunter2 is the secret", "line 1 reads as a comment"),
        (b"#" * 40, "line 1 reads as a comment"),
        (b'"hunter2 and its quotes"', "line 1 is enclosed in quotes"),
        (f"{NEW}\n\ufeff{OLD}".encode(), "line 2 starts with a byte order mark"),
        pytest.param(b"hunter2" * 9999, "too large", id="large"),
    ],
)
def test_bad_file_is_refused_without_showing_it(file, content, problem):
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=problem) as caught:
        Config(secret_file=file)

    assert "hunter2" not in str(caught.value).partition(": ")[2]


@pytest.mark.parametrize("variable", ["SECRET", "ACCEPTED_SECRETS"])
@pytest.mark.parametrize("text", ["# the secret of the shop", f"{NEW}\n#the old one"])
def test_comment_in_a_variable_is_refused(variable, text):
    with pytest.raises(ConfigError, match=f"MESHCACHE_{variable}: .* comment"):
        Config.load({"MESHCACHE_SECRET": OLD, f"MESHCACHE_{variable}": text})


@pytest.mark.parametrize(
    ("source", "secret"),
    [
        ("file", "hunter2#hunter2#hunter2#"),
        ("file", "#hunter2-hunter2-hunter2"),
        ("file", "hunter2-hunter2-hunter2 # production"),
        ("variable", "hunter2#hunter2#hunter2#"),
        ("variable", "hunter2-hunter2-hunter2 #production"),
    ],
)
def test_secret_with_a_hash_sign_is_used_whole(file, source, secret):
    file.write_text(secret)
    given = {"SECRET_FILE": str(file)} if source == "file" else {"SECRET": secret}

    config = Config.load({f"MESHCACHE_{name}": text for name, text in given.items()})

    assert secret == config.secret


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

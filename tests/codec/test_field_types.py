"""pydantic's own field types read back as pickle would return them, except secrets."""

import pickle
import re
from typing import Annotated, Any

import pytest

import meshcache
from meshcache.codec import types
from meshcache.codec.values import MsgpackCodec
from meshcache.testing import isolated

pydantic = pytest.importorskip("pydantic")
core = pytest.importorskip("pydantic_core")

pytestmark = pytest.mark.slow

codec = MsgpackCodec()


IS_RECENT = hasattr(core, "MISSING")
needs_recent = pytest.mark.skipif(not IS_RECENT, reason="needs pydantic 2.12")


class SecureUrl(pydantic.AnyUrl):
    _constraints = pydantic.UrlConstraints(allowed_schemes=["https"])


class Profile(pydantic.BaseModel):
    avatar: pydantic.HttpUrl
    token: Any = None


def assert_reads_back(value):
    found = codec.decode(codec.encode(value))
    assert (value, type(value), repr(value)) == (found, type(found), repr(found))


def constrain(**constraints):
    return Annotated[pydantic.AnyUrl, pydantic.UrlConstraints(**constraints)]


@pytest.mark.parametrize(
    ("hint", "given"),
    [
        (pydantic.HttpUrl, "https://ada:pw@thé.example:8/a b?c=%41#d"),
        (pydantic.AnyUrl, "mailto:ada@example.org"),
        (pydantic.FileUrl, "file:///a/b"),
        (pydantic.AnyUrl, "ws://[::1]"),
        (pydantic.RedisDsn, "redis://"),
        (pydantic.PostgresDsn, "postgres://ada:pw@one:1,two:2/shop"),
        (pydantic.MongoDsn, "mongodb://one"),
        (constrain(default_port=8, default_path="/a"), "http://example.org"),
        (core.Url, "https://example.org"),
        (set[pydantic.HttpUrl], ["https://a.example", "https://a.example/"]),
        (re.Pattern, "(?i)a+"),
        (re.Pattern[bytes], b"\xff"),
        (pydantic.ByteSize, "1KiB"),
        (pydantic.IPvAnyNetwork, "10.0.0.0/8"),
        (pydantic.AwareDatetime, "2020-01-01T00:00+02:00"),
        (Any, pydantic.NameEmail("Ada", "ada@example.org")),
    ],
)
def test_a_validated_field_reads_back(hint, given):
    assert_reads_back(pydantic.TypeAdapter(hint).validate_python(given))


@needs_recent
def test_the_field_types_of_recent_versions_read_back():
    bare = pydantic.TypeAdapter(constrain(preserve_empty_path=True))

    assert_reads_back(bare.validate_python("https://example.org?a"))
    assert_reads_back(SecureUrl("https://example.org"))
    assert_reads_back(core.MISSING)


@pytest.mark.filterwarnings("ignore:The `Color` class is deprecated")
def test_a_color_reads_back():
    color = pytest.importorskip("pydantic.color").Color((1, 2, 3, 0.5))

    assert_reads_back(color)
    assert pickle.dumps(color) == pickle.dumps(codec.decode(codec.encode(color)))


@needs_recent
def test_a_url_with_further_state_is_refused():
    url = SecureUrl("https://example.org")
    url.visits = 1

    with pytest.raises(meshcache.SerializationError, match="'visits'"):
        codec.encode(url)


def load_profile() -> Profile:
    return Profile(avatar="https://example.org/ada.png")


def test_a_model_with_a_url_is_loaded_once():
    with isolated(strict=True):
        function = meshcache.memoize(identity="code", copy=True)(load_profile)

        assert [load_profile()] * 2 == [function(), function()]
        assert 1 == function.cache_info().misses


@pytest.mark.filterwarnings("ignore:The `PaymentCardNumber` class is deprecated")
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("SecretStr", "4000000000000002"),
        ("SecretBytes", b"4000000000000002"),
        ("Secret", 4000000000000002),
        ("PaymentCardNumber", "4000000000000002"),
    ],
)
def test_a_secret_is_refused_until_the_line_in_its_error_has_run(
    monkeypatch, name, content
):
    for table in ("_by_class", "_by_name"):
        monkeypatch.setattr(types, table, dict(getattr(types, table)))
    secret = getattr(pydantic, name)(content)
    with pytest.raises(meshcache.SerializationError, match="a secret") as refused:
        MsgpackCodec().encode({"token": secret})
    assert "4000" not in str(refused.value)

    line = re.search(r"meshcache\.register\(.*\)", str(refused.value))[0]
    exec(line, {"meshcache": meshcache, "pydantic": pydantic})

    assert secret == MsgpackCodec().decode(MsgpackCodec().encode(secret))

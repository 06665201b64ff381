"""The bounds, sources and error messages of the settings."""

from dataclasses import FrozenInstanceError, fields, replace
from datetime import timedelta
from pathlib import Path

import pytest

from meshcache.config import PRESETS, Config, disabled
from meshcache.config.config import ORDERS
from meshcache.config.setting import Setting
from meshcache.errors import ConfigError
from meshcache.wire import messages

SECRET = "correct horse battery"
SETTINGS = {spec.name: Setting.of(spec) for spec in fields(Config)}
NUMBERS = [name for name, known in SETTINGS.items() if "to" in known.bound.split()]
PLAIN = [
    name
    for name in NUMBERS
    if SETTINGS[name].unit.name in {"count", "seconds", "bytes"}
]
PLAIN.remove("cluster")


def test_defaults_are_valid():
    config = Config()

    assert "127.0.0.1:0" == config.bind
    assert 64_000_000 == config.max_bytes


def test_config_is_immutable():
    config = Config()

    with pytest.raises(FrozenInstanceError):
        config.max_bytes = 1


@pytest.mark.parametrize(("text", "seconds"), [("", 0), ("2m", 120), ("Never", None)])
def test_the_witness_timeout_can_be_unlimited(text, seconds):
    assert seconds == Config.load({"MESHCACHE_WITNESS_TIMEOUT": text}).witness_timeout


def test_only_chosen_backups_make_the_last_host_wait_for_a_witness():
    assert Config(replicas=1).witness_timeout == 15
    assert Config(replicas=1, witness_timeout=0).witness_timeout == 0


def test_every_setting_is_documented():
    for known in SETTINGS.values():
        assert known.meaning.endswith(".")
        assert known.choose.endswith(".")
        assert known.bound


def test_numbers_beyond_their_bounds_are_refused():
    for end in ["low", "high"]:
        for name in PLAIN:
            step = -1 if end == "low" else 1
            value = getattr(SETTINGS[name], end) + step

            with pytest.raises(ConfigError, match=rf"^{name}=.*: must be ") as caught:
                Config(**{name: value})

            assert str(value) in str(caught.value)
            assert SETTINGS[name].choose in str(caught.value)


def test_numbers_at_their_bounds_are_accepted():
    for end in ["low", "high"]:
        for name in PLAIN:
            value = getattr(SETTINGS[name], end)

            found = SETTINGS[name].read(name, value)

            assert value == found


def test_wrong_type_error_names_the_setting():
    for value in [object(), b"\xff", [object()], -1.5]:
        for name in SETTINGS:
            with pytest.raises(ConfigError, match=rf"^{name}="):
                Config(**{name: value})


def test_nan_is_refused():
    with pytest.raises(ConfigError, match=r"^near_ttl=nan: must be 0s to 1d"):
        Config(near_ttl=float("nan"))


@pytest.mark.parametrize("order", ORDERS, ids=lambda order: order.less)
def test_related_settings_are_checked_together(order):
    crossed = {order.less: 40, order.more: 35}
    if SETTINGS[order.less].unit.name == "bytes":
        crossed = {order.less: 2**29, order.more: 2**28}

    with pytest.raises(ConfigError, match=rf"^{order.less}=.*{order.more}=.*raise"):
        Config(**crossed)


def test_a_default_gives_way_to_the_setting_that_limits_it():
    quick = Config.load({"MESHCACHE_PROBE_INTERVAL": "300ms"}, forget_after="20s")
    intervals = quick.gossip_to_dead, quick.push_pull_interval, quick.reconnect_interval

    assert (0.15, (10, 10, 10)) == (quick.probe_timeout, intervals)
    assert 0.5 == Config(probe_interval=0.6).probe_timeout
    with pytest.raises(ConfigError, match="probe_timeout"):
        Config(probe_interval=0.3, probe_timeout=0.5)


def test_only_a_named_cluster_lingers_for_a_day():
    named = {"MESHCACHE_CLUSTER": "default"}

    assert (600, 86_400) == (Config().linger, Config.load(named).linger)
    assert 600 == Config.load(named, linger="10m").linger


def test_a_suspicion_that_is_too_short_to_be_obeyed_is_refused():
    with pytest.raises(ConfigError, match=r"must be 3\.5s to"):
        Config(suspicion_unlinked=1)


@pytest.mark.parametrize("order", ORDERS, ids=lambda order: order.less)
def test_equal_values_are_refused_only_by_a_strict_order(order):
    value = 2**28 if SETTINGS[order.less].unit.name == "bytes" else 40
    equal = {order.less: value, order.more: value}

    if order.sign == "<=":
        assert value == getattr(Config(**equal), order.less)
    else:
        with pytest.raises(ConfigError, match=rf"^{order.less}="):
            Config(**equal)


@pytest.mark.parametrize(
    ("max_bytes", "expected"), [("64MB", 8_000_000), ("32GiB", 2**30), ("8MiB", 2**20)]
)
def test_max_value_bytes_defaults_to_an_eighth_of_max_bytes(max_bytes, expected):
    config = Config(max_bytes=max_bytes)

    assert expected == config.max_value_bytes


def test_replace_keeps_the_other_settings():
    config = replace(Config(max_value_bytes="1MB"), cluster="other")

    assert ("other", 1_000_000) == (config.cluster, config.max_value_bytes)


def test_values_accept_units_and_timedeltas():
    config = Config(
        max_bytes="1GiB", request_timeout="500ms", near_ttl=timedelta(minutes=1)
    )

    assert 2**30 == config.max_bytes
    assert 0.5 == config.request_timeout
    assert 60.0 == config.near_ttl


@pytest.mark.parametrize(
    "name", ["", "a/b", "a\0b", "a\nb", "x" * 65, "é" * 33, "\ud800"]
)
def test_invalid_cluster_name_is_refused(name):
    with pytest.raises(ConfigError, match=r"^cluster="):
        Config(cluster=name)


@pytest.mark.parametrize(
    "name", ["x", "x" * 64, "é" * 32, "my shop (test)", "..", "%2f"]
)
def test_printable_cluster_name_is_accepted(name):
    config = Config(cluster=name)

    assert name == config.cluster


@pytest.mark.parametrize("bind", ["0.0.0.0:7946", "[::]:7946", "10.0.0.7:0", "eth0:0"])
def test_public_bind_requires_a_secret(bind):
    with pytest.raises(
        ConfigError, match=r"other machines can connect.*MESHCACHE_SECRET"
    ):
        Config(bind=bind)

    assert bind == Config(bind=bind, secret=SECRET).bind
    assert bind == Config(bind=bind, insecure=True).bind


@pytest.mark.parametrize("bind", ["127.0.0.1:0", "[::1]:7946", "localhost:7946"])
def test_loopback_needs_no_secret(bind):
    config = Config(bind=bind)

    assert bind == str(config.bind_address)


@pytest.mark.parametrize(
    ("place", "expected"),
    [
        ({}, True),
        ({"bind": "0.0.0.0:0", "secret": SECRET}, True),
        ({"bind": "0.0.0.0:0", "insecure": True}, False),
        ({"insecure": True}, False),
    ],
)
def test_peers_are_trusted_unless_the_cluster_is_insecure(place, expected):
    assert expected is Config(**place).trusted


def test_data_port_must_differ_from_the_bind_port():
    with pytest.raises(ConfigError, match=r"^data_port=7946: already taken by bind"):
        Config(bind="127.0.0.1:7946", data_port=7946)


@pytest.mark.parametrize(
    ("written", "expected"),
    [("10.0.0.7", "10.0.0.7"), ("[::1]", "[::1]"), ("Mesh:7946", "mesh:7946")],
)
def test_advertise_accepts_an_optional_port(written, expected):
    config = Config(advertise=written)

    assert expected == config.advertise


@pytest.mark.parametrize("written", ["0.0.0.0", "[::]:7946", "", "::"])
def test_wildcard_address_cannot_be_advertised(written):
    with pytest.raises(ConfigError, match=r"^advertise="):
        Config(advertise=written)


def test_secret_is_stripped_and_has_a_minimum_length():
    config = Config(secret=f" {SECRET}\n")

    assert SECRET == config.secret
    with pytest.raises(ConfigError, match="16 to 1,024 characters"):
        Config(secret="x" * 15 + " \n")


@pytest.mark.parametrize("secret", ["hunter2", 123456, ["hunter2", "hunter2"]])
def test_a_secret_is_never_shown(secret):
    with pytest.raises(ConfigError) as caught:
        Config(secret=secret)

    assert "hunter2" not in str(caught.value)
    assert "123456" not in str(caught.value)
    config = Config(secret=SECRET)
    assert SECRET not in repr(config)
    assert SECRET not in config.describe()


def find_peers():
    return ["10.0.0.7:7946"]


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ((), ()),
        ("", ()),
        ("10.0.0.7:7946", ("10.0.0.7:7946",)),
        ("10.0.0.7:1, dns://Mesh.local:2,", ("10.0.0.7:1", "dns://mesh.local:2")),
        (["10.0.0.7:1", "10.0.0.7:1"], ("10.0.0.7:1",)),
        (find_peers, (find_peers,)),
        ([find_peers, "[0::1]:1"], (find_peers, "[::1]:1")),
        (iter(["DNS://a:1"]), ("dns://a:1",)),
    ],
)
def test_seeds_are_addresses_names_and_callables(written, expected):
    config = Config(seeds=written)

    assert expected == config.seeds


@pytest.mark.parametrize(
    ("written", "reason"),
    [
        ("10.0.0.7:x", "'10.0.0.7:x' is not a valid seed: the port"),
        (["a:1", "srv://b:1"], "'srv://b:1' is not a valid seed.*dns://name:port"),
        (["a:1", 7946], "7946 is not a valid seed"),
        (7946, "not valid seeds"),
        ([f"h{i}:1" for i in range(1025)], "0 to 1,024 seeds"),
    ],
)
def test_invalid_seed_is_named_in_the_error(written, reason):
    with pytest.raises(ConfigError, match=reason):
        Config(seeds=written)


def test_an_endless_list_of_seeds_is_refused():
    endless = (find_peers for _ in iter(int, 1))

    with pytest.raises(ConfigError, match="0 to 1,024 seeds"):
        Config(seeds=endless)


def test_runtime_dir_is_made_absolute(monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")

    assert "/home/me/run" == Config(runtime_dir=Path("~/run")).runtime_dir
    assert str(Path.cwd() / "run") == Config(runtime_dir="run").runtime_dir


@pytest.mark.parametrize(
    "path", ["", "a\0b", "~nobody-of-that-name/run", "/" + "x" * 4096]
)
def test_invalid_path_is_refused(path):
    with pytest.raises(ConfigError, match=r"^runtime_dir="):
        Config(runtime_dir=path)


def test_keywords_override_the_environment_which_overrides_the_preset():
    environ = {
        "MESHCACHE_PRESET": "lan",
        "MESHCACHE_DATA_PORT": "8000",
        "MESHCACHE_SECRET": SECRET,
        "MESHCACHE_CLUSTER": "from-environment",
        "MESHCACHE_SEEDS": "a:1,b:2",
        "MESHCACHE_OBSERVER": "yes",
    }

    config = Config.load(environ, cluster="from-keyword")

    assert "from-keyword" == config.cluster
    assert 8000 == config.data_port
    assert "0.0.0.0:7946" == config.bind
    assert 64_000_000 == config.max_bytes
    assert ("a:1", "b:2") == config.seeds
    assert config.observer


def test_host_preset_equals_the_defaults():
    config = Config.load({}, preset="host")

    assert Config() == config == Config.load({})


def test_preset_keyword_overrides_the_environment():
    config = Config.load({"MESHCACHE_PRESET": "host"}, preset="lan", secret=SECRET)

    assert "0.0.0.0:7946" == config.bind


def test_lan_preset_requires_a_secret():
    with pytest.raises(ConfigError, match="MESHCACHE_SECRET"):
        Config.load({}, preset="lan")


@pytest.mark.parametrize("name", PRESETS)
def test_presets_name_only_known_settings(name):
    assert set(PRESETS[name]) <= set(SETTINGS)


@pytest.mark.parametrize("preset", ["wan", None, []])
def test_an_unknown_preset_is_refused(preset):
    with pytest.raises(ConfigError, match=r"^preset=.*choose host or lan"):
        Config.load({}, preset=preset)


def test_an_unknown_keyword_is_refused_with_the_nearest_name():
    with pytest.raises(ConfigError, match=r"^max_byte: .*did you mean max_bytes\?"):
        Config.load({}, max_byte=1)


def test_unknown_keyword_without_a_near_match_points_to_the_list():
    with pytest.raises(ConfigError, match=r"python -m meshcache.config"):
        Config.load({}, zzzzzz=1)


def test_unrelated_variables_are_ignored():
    config = Config.load({"PATH": "/bin", "MESHCACHED": "1", "max_bytes": "1"})

    assert Config() == config


def test_an_empty_variable_counts_as_not_set():
    config = Config.load({"MESHCACHE_SECRET": "", "MESHCACHE_MAX_BYTES": ""})

    assert Config() == config


def test_invalid_variable_is_named_in_the_error():
    with pytest.raises(ConfigError, match=r"^MESHCACHE_MAX_BYTES='64MX': not a size"):
        Config.load({"MESHCACHE_MAX_BYTES": "64MX"})


@pytest.mark.parametrize(
    ("text", "expected"), [("", False), ("1", True), ("no", False)]
)
def test_meshcache_can_be_disabled_by_a_variable(text, expected):
    environ = {"MESHCACHE_DISABLE": text}

    assert expected is disabled(environ)
    assert Config() == Config.load(environ)


def test_disable_defaults_to_off_and_refuses_invalid_values():
    assert not disabled({})
    with pytest.raises(ConfigError, match=r"^MESHCACHE_DISABLE='maybe'"):
        disabled({"MESHCACHE_DISABLE": "maybe"})


def test_describe_lists_the_effective_values():
    text = Config(cluster="a|b", seeds=find_peers).describe()

    assert r"| `cluster` | a\|b | default |" in text
    assert "| `max_value_bytes` | 8MB | an eighth" in text
    assert "| `seeds` | find_peers | none |" in text
    assert len(SETTINGS) + 2 == len(text.splitlines())


@pytest.mark.parametrize(
    ("name", "codec_limit"),
    [
        ("max_batch_keys", messages.MAX_ITEMS),
        ("max_updates", messages.MAX_UPDATES),
        ("max_key_bytes", messages.Key.__metadata__[0].high),
        ("max_value_bytes", messages.Blob.__metadata__[0].high),
    ],
)
def test_setting_bounds_fit_the_wire_limits(name, codec_limit):
    assert SETTINGS[name].high <= codec_limit

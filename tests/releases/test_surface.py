"""Programs written against an earlier release keep working.

When a test here fails, restore or deprecate the item. Never edit a release's record.
"""

from __future__ import annotations

import importlib
import random
import sys
from types import ModuleType

import pytest

from meshcache import Config, Node
from meshcache.testing import MemoryNetwork
from tests.releases.surface import (
    RECORDS,
    describe_callable,
    describe_module,
    describe_package,
    find_breaks,
    find_unlisted,
    read_surface,
    select_frozen,
)

ACCEPTED = {
    "4b2a38f": [
        # 164860c added a ninth field, and a tuple cannot have both lengths.
        (
            "meshcache.Member lost "
            "(node_id,epoch,incarnation,state,address,data_address,host,weight)"
        ),
        # Only the annotation changed: it now lists the options of Cache.
        "meshcache.Node.cache lost **",
    ]
}


@pytest.fixture(scope="module")
def surface():
    return describe_package()


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_the_public_api_of_each_release_is_still_available(record, surface):
    breaks = list(find_breaks(read_surface(record), surface))

    assert ACCEPTED.get(record.stem, []) == breaks


def test_the_reference_lists_every_new_public_name(surface):
    assert [] == sorted(find_unlisted(surface)), (
        "the next release would freeze these names; describe them in the reference, or "
        "leave them out of __all__, or begin a member's name with an underscore"
    )


def test_a_new_module_is_reported_only_if_it_exports_names(monkeypatch):
    module = ModuleType("meshcache.integrations.part")
    module.helper = len
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert {} == describe_module(module.__name__)

    module.__all__ = ["helper"]

    unlisted = find_unlisted(describe_module(module.__name__))
    assert ["meshcache.integrations.part.helper"] == [*unlisted]


def test_a_new_member_counts_only_in_a_stable_class(surface):
    stable = "meshcache.Cache.prepare"
    internal = "meshcache.integrations.changes.Invalidation.prepare"
    changed = surface | {stable: [], internal: []}

    assert [stable] == [*find_unlisted(changed)]
    assert {stable} == select_frozen(changed).keys() & {stable, internal}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (lambda key=0, ttl=1, more=2, *, tags=(), extra=3: 0, []),
        (lambda key, ttl=1: 0, ["f lost tags="]),
        (lambda key, *, ttl=1, tags=(): 0, ["f lost 1:ttl"]),
        (lambda key, ttl, *, tags=(): 0, ["f lost needs<=1"]),
        (lambda key, ttl=1, *, tags: 0, ["f now requires tags"]),
        (lambda name, ttl=1, *, tags=(): 0, ["f lost 0:key", "f lost key="]),
    ],
)
def test_only_incompatible_signatures_are_reported(changed, expected):
    old = {"f": describe_callable(lambda key, ttl=1, *, tags=(): 0)}

    assert expected == list(find_breaks(old, {"f": describe_callable(changed)}))


def test_removed_items_and_narrowed_bounds_are_reported():
    old = {"a": [], "b": ["min<=2", "max>=8"], "c": ["min<=2", "max>=8"]}
    new = {"b": ["min<=3", "max>=7"], "c": ["min<=1", "max>=9"]}

    breaks = list(find_breaks(old, new))

    assert ["a was removed", "b lost min<=2", "b lost max>=8"] == breaks


@pytest.mark.parametrize(
    ("setting", "text", "value"),
    [
        ("max_flights", "1000", 1000),
        ("coalesce_window", "2ms", 0.002),
        ("sweep_interval", "1s", 1.0),
        ("max_control_frame", "128KiB", 131_072),
    ],
)
def test_a_retired_setting_warns_at_the_callers_line(setting, text, value):
    with pytest.warns(DeprecationWarning, match=setting) as caught:
        configs = [
            Config(**{setting: text}),
            Config.load({f"MESHCACHE_{setting.upper()}": text}),
            Node(**{setting: text}).config,
        ]

    assert [value] * 3 == [getattr(config, setting) for config in configs]
    assert [__file__] * 3 == [warning.filename for warning in caught]


def test_the_retired_argument_of_pause_warns():
    with pytest.warns(DeprecationWarning, match="now"):
        MemoryNetwork(random.Random(0)).pause("a", 1.0)


def test_a_heartbeat_timeout_below_the_default_interval_is_accepted():
    assert 0.4 == Config(heartbeat_timeout=0.8).heartbeat_interval
    assert 1.0 == Config().heartbeat_interval


def test_a_small_store_is_rounded_up_and_counts_under_the_old_keys(make_node):
    node = make_node(max_bytes="256KiB")
    cache = node.cache("blobs")

    for key in range(400):
        cache.get_or_load(key, lambda: random.randbytes(10_000))

    stats = node.stats()
    assert 2_000_000 == node.config.max_bytes
    assert 400 == stats["engine"]["flights"]
    assert 200 <= stats["store"]["evicted"] < 400
    assert 500_000 < stats["store"]["bytes_live"] <= 2_000_000
    assert {} == stats["transport"]["garbage"]


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("fields", "MAX_TAGS"),
        ("frames", "FrameCodec"),
        ("gateways", "Publish"),
        ("handover", "CarriedEntry"),
        ("mail", "Send"),
        ("messages", "Ping"),
        ("reports", "Report"),
        ("requests", "READ"),
    ],
)
def test_wire_modules_can_be_imported_from_codec(module, name):
    assert hasattr(importlib.import_module(f"meshcache.codec.{module}"), name)

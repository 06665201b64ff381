"""Rules of a function's identity that few projects depend on."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from meshcache.memoized.identity.dependencies import Walk
from meshcache.memoized.identity.inspection import get_namespace
from meshcache.memoized.identity.installed import _Distribution, _list_needed
from meshcache.memoized.identity.variables import match_release


def test_a_function_belongs_to_its_globals_whatever_module_it_names():
    def price():
        return 1

    price.__module__ = "json"

    assert get_namespace(price) is globals()


def test_a_library_that_is_required_twice_is_checked_once():
    checked = []

    def describe(name, *requirements):
        return SimpleNamespace(
            digest=name,
            requirements=requirements,
            check_unchanged=lambda: checked.append(name),
        )

    known = {"a": describe("a", "b", "c"), "b": describe("b", "c"), "c": describe("c")}

    assert ["a", "b", "c"] == _list_needed("a", known) == checked


def test_only_a_name_that_ends_in_an_underscore_is_a_prefix(monkeypatch):
    monkeypatch.setenv("SHOP_HOSTNAME", "differs on every host")

    assert [] == match_release(["SHOP_HOST"])
    assert ["SHOP_HOSTNAME"] == match_release(["SHOP_"])


def test_a_module_outside_the_root_is_added_to_the_release(tmp_path):
    shared = {"__file__": str(tmp_path / "shared/tax.py"), "__package__": "shared"}
    exec("def rate(): return 1", shared)
    app = {"__file__": str(tmp_path / "shop/app.py"), "rate": shared["rate"]}
    exec("def price(): return rate()", app)

    found = Walk(app["price"], str(tmp_path / "shop")).run(app["price"], {}, ())

    assert "shared" == found.modules.get(shared["__file__"])


@pytest.mark.parametrize(("is_editable", "folder"), [(True, "/src"), (False, None)])
def test_only_an_editable_library_has_a_project(tmp_path, is_editable, folder):
    origin = {"url": "file:///src", "dir_info": {"editable": is_editable}}
    (tmp_path / "direct_url.json").write_text(json.dumps(origin))

    assert folder == _Distribution.editable_project.func(SimpleNamespace(path=tmp_path))

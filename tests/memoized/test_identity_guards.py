"""Rules of a function's identity that few projects depend on."""

from __future__ import annotations

import json
import py_compile
import sys
from types import ModuleType, SimpleNamespace

import pytest

from meshcache.memoized.identity.dependencies import Walk
from meshcache.memoized.identity.inspection import get_namespace
from meshcache.memoized.identity.installed import _Distribution, _list_needed
from meshcache.memoized.identity.project import (
    MAX_DEPTH_WITHOUT_CODE,
    find_root,
    list_files,
)
from meshcache.memoized.identity.release import _get_last_import
from meshcache.memoized.identity.snapshots import _read_files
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


def list_parts(function, root):
    return Walk(function, str(root)).run(function, {}, ()).parts


def test_a_variable_of_a_closure_counts_and_not_the_global_of_its_name(tmp_path):
    def list_parts_with(rate):
        app = {"__file__": str(tmp_path / "app.py"), "rate": 0}
        exec("def make(rate): return lambda: rate\ndef price(): return tax()", app)
        app["tax"] = app["make"](rate)
        return list_parts(app["price"], tmp_path)

    assert list_parts_with(1) == list_parts_with(1) != list_parts_with(2)


@pytest.mark.parametrize(
    "text",
    [
        "def price(): return len(sys.argv)",
        "options = iter(sys.argv)\ndef price(): return next(options)",
    ],
)
def test_the_arguments_of_a_program_count_but_not_its_path(tmp_path, monkeypatch, text):
    (tmp_path / "app.py").write_text(text := f"import sys\n{text}")

    def list_parts_with(*argv):
        monkeypatch.setattr(sys, "argv", [*argv])
        app = {"__file__": str(tmp_path / "app.py")}
        exec(text, app)
        return list_parts(app["price"], tmp_path)

    euros = list_parts_with("app.py", "--euros")
    assert euros == list_parts_with("/srv/app.py", "--euros")
    assert euros != list_parts_with("app.py", "--dollars")


def test_a_package_without_an_init_file_is_inside_its_project(tmp_path):
    assert str(tmp_path) == find_root(str(tmp_path / "shop/views.py"), "shop")


def test_code_is_found_below_folders_that_have_none(tmp_path):
    file = tmp_path.joinpath(*["folder"] * MAX_DEPTH_WITHOUT_CODE, "app.py")
    file.parent.mkdir(parents=True)
    file.touch()

    assert [str(file)] == list_files(str(tmp_path))


def test_an_import_is_noticed_after_a_module_without_a_spec(monkeypatch):
    monkeypatch.setitem(sys.modules, "first_without_spec", ModuleType("first"))
    first = _get_last_import()
    monkeypatch.setitem(sys.modules, "second_without_spec", ModuleType("second"))

    assert first is not _get_last_import()


def test_the_variables_of_a_project_without_sources_are_found(tmp_path):
    (tmp_path / "app.py").write_text("import os\nRATE = os.environ['SHOP_RATE']")
    compiled = py_compile.compile(tmp_path / "app.py", str(tmp_path / "app.pyc"))

    assert "SHOP_RATE" in _read_files(str(tmp_path), [compiled])

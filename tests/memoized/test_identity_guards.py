"""Rules of a function's identity that few projects depend on."""

from __future__ import annotations

import json
import os
import py_compile
import sys
import threading
from types import MappingProxyType, ModuleType, SimpleNamespace

import pytest

from meshcache.memoized.identity import imports, inspection, project, snapshots
from meshcache.memoized.identity.dependencies import MAX_DEPTH, Walk
from meshcache.memoized.identity.fingerprint import find_files
from meshcache.memoized.identity.inspection import get_namespace
from meshcache.memoized.identity.installed import _Distribution, _list_needed
from meshcache.memoized.identity.project import (
    MAX_DEPTH_WITHOUT_CODE,
    find_root,
    list_files,
)
from meshcache.memoized.identity.release import Release, _get_last_import
from meshcache.memoized.identity.snapshots import _read_files
from meshcache.memoized.identity.variables import match_literals, match_release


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


def list_parts_of(text, root, **variables):
    app = {"__file__": str(root / "app.py"), **variables}
    exec(text, app)
    return list_parts(app["price"], root)


def test_a_variable_that_a_function_names_counts(tmp_path, monkeypatch):
    text = "def price(read): return read('SHOP_RATE')"
    monkeypatch.setenv("SHOP_RATE", "19")
    before = list_parts_of(text, tmp_path)
    monkeypatch.setenv("SHOP_RATE", "21")

    assert before != list_parts_of(text, tmp_path)


def test_a_literal_matches_no_variable_by_chance(monkeypatch):
    monkeypatch.setenv("_", "/bin/celery")
    monkeypatch.setenv("SHOP_HOSTNAME", "differs on every host")

    assert [] == match_literals(["_", "SHOP_HOST"])


def test_django_settings_that_are_imported_in_the_body_count(tmp_path, monkeypatch):
    text = "def price():\n from django.conf import settings\n return settings.RATE"
    monkeypatch.setattr(inspection, "read_django_setting", lambda _: 19)
    before = list_parts_of(text, tmp_path)
    monkeypatch.setattr(inspection, "read_django_setting", lambda _: 21)

    assert before != list_parts_of(text, tmp_path)


def test_a_default_is_not_taken_for_the_state_of_a_thread(tmp_path):
    class State(threading.local):
        rate = 0

    walk = Walk(list_parts, str(tmp_path))
    walk._is_project = lambda _: True

    assert inspection.UNKNOWN is walk._read_step(State(), "rate")


def test_the_code_inside_a_captured_wrapper_counts(tmp_path):
    text = (
        "import functools\ndef make(tax): return lambda: tax()\n"
        "price = make(functools.partial(lambda: {}))"
    )
    parts = [list_parts_of(text.format(rate), tmp_path) for rate in (19, 21)]

    assert parts[0] != parts[1]


def test_an_edit_is_noticed_although_the_clock_was_set_since_the_start():
    times, now = imports.ImportTimes(), imports._read_uptime()
    edited = times._booted_at + now
    times._booted_at -= 10 * imports.MAX_SKEW + 10

    assert times._is_since(edited, now - 60)


def test_the_digest_of_files_that_have_just_changed_is_not_saved(tmp_path, monkeypatch):
    """A second edit could leave their times as they are."""
    (file := tmp_path / "app.py").write_text("RATE = 19")
    monkeypatch.setattr(snapshots, "read_wall_time", lambda: file.stat().st_ctime)

    snapshots._take_snapshot(str(tmp_path), tmp_path)

    assert [file] == [*tmp_path.iterdir()]


def test_an_upgrade_of_meshcache_does_not_count(monkeypatch):
    monkeypatch.setattr(project, "_LIBRARY_FOLDERS", ("", "/site-packages/meshcache/"))

    assert not project.is_installed_file("/site-packages/meshcache/cache.py")
    assert project.is_installed_file("/site-packages/taxes/rates.py")


def test_an_edit_is_noticed_although_it_keeps_the_modification_time(tmp_path):
    (file := tmp_path / "app.py").touch()
    os.utime(file, (1, 1))

    assert 1 < snapshots._read_statuses([str(file)])[str(file)].changed


def test_an_absolute_path_leads_to_its_file(tmp_path):
    (file := tmp_path / "rates.json").touch()

    assert [str(file)] == find_files(str(file), [str(tmp_path)])


def test_an_installed_application_ends_at_its_package(monkeypatch):
    monkeypatch.setattr(project, "is_library_file", lambda _: True)

    assert "/site-packages/shop" == find_root("/site-packages/shop/views.py", "shop")


def test_the_files_that_an_application_writes_are_not_its_release(tmp_path):
    for name in "app.py", "app.log":
        (tmp_path / name).touch()

    assert [str(tmp_path / "app.py")] == list_files(str(tmp_path))


def test_the_reload_of_one_module_ends_a_release():
    release, kept = object.__new__(Release), object()
    release._checked, release._last_import = 1.0, None
    release._imports, release._list_imports = [kept, "old"], lambda: [kept, "new"]

    assert not release.is_current(0.0)


def test_a_table_that_a_function_fills_does_not_count(tmp_path):
    text = "def price(key):\n calls[key] = 1"

    assert list_parts_of(text, tmp_path, calls={}) == list_parts_of(
        text, tmp_path, calls={1: 1}
    )


def test_an_installed_module_that_a_function_uses_counts_as_a_library(tmp_path):
    app = {"__file__": str(tmp_path / "app.py"), "pytest": pytest}
    exec("def price(): return pytest.approx(1)", app)

    found = Walk(app["price"], str(tmp_path)).run(app["price"], {}, ())

    assert "pytest" == found.libraries.get(pytest.__file__)


def test_the_content_of_a_read_only_mapping_counts(tmp_path):
    def list_parts_with(rate):
        rates = MappingProxyType({"de": rate})
        return list_parts_of("def price(key): return rates[key]", tmp_path, rates=rates)

    assert list_parts_with(19) == list_parts_with(19) != list_parts_with(21)


def list_untracked(text, root, **variables):
    """Return the names for which the whole release must count."""
    app = {"__file__": str(root / "app.py"), **variables}
    exec(text, app)
    return [*Walk(app["price"], str(root)).run(app["price"], {}, ()).untracked]


@pytest.mark.parametrize(
    ("depth", "untracked"), [(MAX_DEPTH, []), (MAX_DEPTH + 2, ["rates"])]
)
def test_the_release_counts_for_a_constant_that_is_too_deep(tmp_path, depth, untracked):
    text = f"rates = {'[' * depth}19{']' * depth}\ndef price(): return str(rates)"

    assert untracked == list_untracked(text, tmp_path)


@pytest.mark.parametrize(("field", "untracked"), [("rate", []), ("port", ["options"])])
def test_the_release_counts_for_a_field_that_is_left_out(tmp_path, field, untracked):
    text, options = "def price(): return str(options)", SimpleNamespace(**{field: 19})

    assert untracked == list_untracked(text, tmp_path, options=options)

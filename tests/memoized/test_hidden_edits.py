"""Edits that are easy to overlook give new results too."""

from __future__ import annotations

import os

import pytest

from meshcache.memoized.identity import snapshots
from meshcache.memoized.identity.project import locate_module
from meshcache.memoized.identity.variables import find_in_bytecode

SOURCES = {
    "keyword-only default": "def rate(*, n=19): return n\ndef vat(): return rate()",
    "function attribute": "def rate(): pass\nrate.n = 19\n"
    "def read(f): return f.n\ndef vat(): return read(rate)",
    "closure": "def make(n): return lambda: n\nrate = make(19)\n"
    "def vat(): return rate()",
}


@pytest.mark.parametrize("place", SOURCES)
def test_an_edit_gives_a_new_result(project, place):
    for rate in 19, 21:
        project.write({"billing.py": SOURCES[place]}, "19", str(rate))
        assert [(rate, "load"), (rate, "hit")] == [project.run(), project.run()]


def test_an_edit_that_keeps_the_size_and_modification_time_counts(
    project, node, monkeypatch, until
):
    monkeypatch.setattr(snapshots, "TIMESTAMP_RESOLUTION", -1.0)
    project.node, file = node, project.root / "billing.py"
    files = {file.name: "class R:\n n = 19\ndef vat(): return R().n"}
    project.write(files)
    before = file.stat()
    assert (19, "load") == project.run()

    def deploy():  # As rsync and tar do. File times have a coarse clock.
        project.write(files, "19", "21")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        return file.stat().st_ctime != before.st_ctime

    until(deploy)
    project.write({"README": ""})  # Makes the restart wait for the change time.

    assert (21, "load") == project.run()


def test_configuration_above_a_namespace_package_counts(project, monkeypatch):
    monkeypatch.chdir(project.root)  # As a folder of `sys.path`, it does not count.
    project.write(
        {
            "billing.py": "from store.a.b import vat",
            "store/a/b.py": "def vat():\n"
            " with open('rates.ini') as file: return int(file.read())",
        }
    )
    for rate in 19, 21:
        project.write({"rates.ini": str(rate)})
        assert (rate, "load") == project.run()


def test_a_package_has_the_module_name_that_other_releases_invalidate(project):
    project.write({"store/__init__.py": "", "store/rates.py": ""})
    files = project.root / "store/__init__.py", project.root / "store/rates.py"

    assert ["store", "store.rates"] == [locate_module(file).module for file in files]


def test_environment_variables_are_found_in_modules_without_source():
    code = compile("def f(): return [getenv(n) for n in ('A_B', 'C_D')]", "", "exec")

    assert {"A_B", "C_D"} == find_in_bytecode(code)

"""Installed packages and mounted configuration files count for a function."""

from __future__ import annotations

import json
import sys
from importlib.machinery import PathFinder

import pytest

from meshcache.testing import isolated

pytestmark = pytest.mark.slow

TAXES = "def rate(): return {}\nclass Table:\n def rate(self): return rate()"
DIRECT = "from taxes import Table\ndef vat(): return Table().rate()"
THROUGH_A_CLASS = "import taxes\nclass A:\n n = taxes.rate()\ndef vat(): return A().n"


@pytest.fixture(params=[None, "commit"])
def deployed(request, project):
    """The project, with and without the setting `release`."""
    with isolated(release=request.param) as project.node:
        yield project


@pytest.mark.parametrize(
    ("code", "record"), [(DIRECT, ""), (DIRECT, None), (THROUGH_A_CLASS, "")]
)
def test_a_reinstalled_package_of_the_same_version_counts(deployed, code, record):
    deployed.write({"billing.py": code})
    for rate, origin in (19, "load"), (19, "hit"), (20, "load"):
        deployed.install("taxes", TAXES.format(rate), record=record)
        assert (rate, origin) == deployed.run()


@pytest.mark.parametrize(
    ("requires", "origin"),
    [
        ("Py.Rates>=1", "load"),
        ("py-rates; extra == 'fast'", "load"),
        ("py-rates; extra == 'test'", "hit"),
        ("other", "hit"),
    ],
)
def test_a_library_counts_with_its_requirements_only(project, requires, origin):
    project.write({"billing.py": DIRECT})
    project.install("taxes", TAXES.format(19), requires=requires)
    project.install("rates", "", "1.0")
    project.run()
    project.install("rates", "", "2.0")

    assert (19, origin) == project.run()


@pytest.mark.parametrize("code", [DIRECT, THROUGH_A_CLASS])
def test_equal_installations_of_other_machines_share(project, code):
    project.write({"billing.py": code})
    lines = [
        "taxes/_fast.cpython-{0}.so,sha256={0},1\r\n",
        "taxes/__config__.py,sha256={0},1\r\n",
        "taxes/__pycache__/{0}.pyc,,\r\n",
        "../../bin/taxes.py,sha256={0},1\r\n",
        "taxes/a.py,sha256=a,1\r\n",
        "taxes/b.py,sha256=b,1\n",
    ]
    for machine, origin in ("x86_64", "load"), ("aarch64", "hit"):
        lines.reverse()
        project.install("taxes", TAXES.format(1), record="".join(lines).format(machine))
        assert (1, origin) == project.run()


@pytest.mark.parametrize(
    ("code", "record"), [(DIRECT, ""), (DIRECT, None), (THROUGH_A_CLASS, "")]
)
def test_a_process_that_runs_a_replaced_package_shares_nothing(
    project, caplog, code, record
):
    project.write({"billing.py": code})
    project.install("taxes", TAXES.format(19), record=record)
    old = project.node.cache("c").memoize(project.load().vat)
    project.wait_for_file_clock()
    project.install("taxes", TAXES.format(20), record=record)

    assert 19 == old()
    assert "changed after this process started" in caplog.text
    assert (20, "load") == project.run()


def test_per_worker_lets_different_installations_share(project):
    project.write({"billing.py": "class A: n = 1\ndef vat(): return A().n"})
    with isolated(per_worker=["site-packages"]) as project.node:
        project.run()
        project.install("rates", "")

        assert (1, "hit") == project.run()


READERS = [
    "def vat(): return int(Path('{etc}/shop.toml').read_text())",
    "def vat(): return int(Path('../etc/shop.toml').read_text())",
    "ETC = Path('{etc}')\ndef vat(): return int((ETC / 'shop.toml').read_text())",
    "def vat(): return int(Path('{etc.parent}', 'etc', 'shop.toml').read_text())",
    "def vat(): return int(Path(os.environ['SHOP_FILE']).read_text())",
    "def vat(): return int(Path(os.environ['SHOP_ETC'] + '/shop.toml').read_text())",
]


def check_mounted_file(project, monkeypatch, code):
    etc = project.root.parent / "etc"
    monkeypatch.chdir(project.root)
    monkeypatch.setenv("SHOP_ETC", str(etc))
    monkeypatch.setenv("SHOP_FILE", f"{etc}/shop.toml")
    imports = "import os\nfrom pathlib import Path\n"
    project.write({"billing.py": imports + code.format(etc=etc)})
    for rate, origin in (19, "load"), (19, "hit"), (20, "load"):
        project.write({f"{etc}/shop.toml": str(rate)})
        assert (rate, origin) == project.run()
    assert "shop.toml" in project.identify().counted
    assert "not covered" not in str(project.identify())


@pytest.mark.parametrize("code", READERS)
def test_a_mounted_file_counts(deployed, monkeypatch, code):
    check_mounted_file(deployed, monkeypatch, code)


@pytest.mark.parametrize("path", ["'{etc}/shop.toml'", "os.environ['SHOP_FILE']"])
def test_a_mounted_file_that_a_class_reads_counts(project, monkeypatch, path):
    code = f"class A:\n n = int(Path({path}).read_text())\ndef vat(): return A().n"
    check_mounted_file(project, monkeypatch, code)


def test_a_file_that_changed_after_the_start_is_not_trusted(deployed, caplog):
    file = deployed.root.parent / "shop.toml"
    deployed.write({"billing.py": f"def vat(): return {str(file)!r}"})
    vat = deployed.load().vat
    deployed.wait_for_file_clock()
    file.write_text("new")

    assert () == deployed.identify(vat).counted
    assert "list shop.toml in per_worker" in caplog.text
    with isolated(per_worker=["shop.toml"]) as deployed.node:
        assert "vat()" in deployed.identify(vat).counted


@pytest.mark.parametrize(
    ("path", "named"),
    [("find() + '/shop.toml'", "shop.toml"), ("find()", "any file that vat() opens")],
)
def test_a_file_that_is_not_found_is_reported(project, path, named):
    project.write({"billing.py": f"def vat(find=str): return open({path}).read()"})
    identity = project.identify()

    assert (named,) == identity.uncovered
    assert str(identity).endswith(f"\nnot covered: {named}")
    assert 4 == len(identity)


@pytest.mark.parametrize(
    ("requires", "origin"),
    [
        ("py-rates>=1", "load"),
        ("[fast]\npy_rates", "load"),
        ("[tests]\npy-rates", "hit"),
    ],
)
def test_the_requirements_of_an_egg_info_count(project, requires, origin):
    info = f"{project.site}/Tax_Tables-1.0.egg-info"
    files = {f"{info}/requires.txt": requires, f"{info}/top_level.txt": "taxes\n"}
    files[f"{project.site}/taxes/__init__.py"] = TAXES.format(19)
    project.write({"billing.py": DIRECT, **files})
    project.install("rates", "", "1.0")
    project.run()
    project.install("rates", "", "2.0")

    assert (19, origin) == project.run()


def test_an_editable_install_with_an_import_hook_counts(project, monkeypatch):
    library = project.root.parent / "tax library"

    class Finder:
        @staticmethod
        def find_spec(name, *_):
            return (
                PathFinder.find_spec(name, [str(library)]) if name == "taxes" else None
            )

    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Finder])
    origin = {"url": library.as_uri(), "dir_info": {"editable": True}}
    info = f"{project.site}/taxes-1.dist-info/direct_url.json"
    method = "import taxes\nclass Basket:\n def total(self): return taxes.rate()"
    billing = "from store import Basket\ndef vat(): return Basket().total()"
    project.write({info: json.dumps(origin), "store.py": method, "billing.py": billing})

    for rate in 19, 7:
        project.write({f"{library}/taxes/__init__.py": TAXES.format(rate)})
        assert [(rate, "load"), (rate, "hit")] == [project.run(), project.run()]

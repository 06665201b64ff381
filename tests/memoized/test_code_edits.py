"""Edits and new settings never leave an old result, and restarts keep results."""

from __future__ import annotations

import importlib
import os
import runpy
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

import meshcache
from meshcache.memoized.identity import dependencies

pytestmark = pytest.mark.slow

RATES = {"store/__init__.py": "", "store/rates.py": "VAT = 19\nOTHER = 'winter'"}


def app(above, result, below=""):
    return {"billing.py": f"{above}\ndef vat():\n    return {result}\n{below}\n"}


HOLDER = """class Rate:
    def __init__(self, n): self.n = n
    def get(self): return self.n
"""
WRAPPER = """import functools
def plus(n):
    return lambda f: functools.wraps(f)(lambda: f() + n)
"""
INI = {"rates.ini": "[vat]\nde = 19"}
READ_INI = """import configparser, os
C = configparser.ConfigParser()
C.read(os.path.dirname(__file__) + '/rates.ini')
"""
LAYOUTS = {
    "literal": app("", "19"),
    "defined later": app("", "rate()", "def rate(n=19): return n"),
    "variable key": app(
        "R = {'k': 0, 'de': 19}\ndef rate(k): return R[k]", "rate('de')"
    ),
    "from import": RATES | app("from store.rates import VAT", "VAT"),
    "dotted import": RATES | app("import store.rates", "store.rates.VAT"),
    "star import": RATES | app("from store.rates import *", "VAT"),
    "namespace package": {"store/a/b.py": "VAT = 19"}
    | app("import store.a.b", "store.a.b.VAT"),
    "local import": RATES
    | {"store/tax.py": "from .rates import VAT"}
    | app("def rate():\n from store import tax\n return tax.VAT", "rate()"),
    "computed import": RATES
    | app("import importlib", "importlib.import_module('store.rates').VAT"),
    "sys.modules": RATES
    | app("import sys, store.rates", "sys.modules['store.rates'].VAT"),
    "computed attribute": RATES
    | app("from store import rates", "getattr(rates, 'vat'.upper())"),
    "computed global": app("VAT = 19", "globals()['vat'.upper()]"),
    "module getattr": {
        "store.py": "def __getattr__(name):\n if name == 'VAT': return 19\n"
        " raise AttributeError"
    }
    | app("import store", "store.VAT"),
    "item": app("R = {}\nR['de'] = 19", "R['de']"),
    "filled by a call": app(
        "R = {}\ndef fill(): R.update(de=19)\nfill()", "R.get('de')"
    ),
    "registry": app("R = []\n@R.append\ndef _(): return 19", "R[0]()"),
    "dispatch": app(
        "import functools\n@functools.singledispatch\ndef rate(x): ...\n"
        "rate.register(str, lambda x: 19)",
        "rate('')",
    ),
    "lru_cache": app("import functools\n@functools.cache\ndef r(): return 19", "r()"),
    "partial": app("import functools\nr = functools.partial(int, 19)", "r()"),
    "decorator": app(WRAPPER + "N = 19\n@plus(N)", "0"),
    "hidden function": app(
        "import collections\n@collections.defaultdict\ndef r(): return 19", "r[0]"
    ),
    "instance": app(HOLDER + "R = Rate(19)", "R.get()"),
    "property": app("class R:\n @property\n def n(self): return 19\nr = R()", "r.n"),
    "library object": app(
        "import collections\nR = collections.deque()\nR.append(19)", "R[0]"
    ),
    "enum": app("import enum\nclass R(enum.Enum):\n DE = 19", "R.DE.value"),
    "attribute of an enum": app(
        "import enum\nclass R(enum.Enum):\n DE = 19\n"
        " def __init__(self, n): self.n = n\nr = R.DE",
        "r.n",
    ),
    "dataclass": app(
        "import dataclasses\n@dataclasses.dataclass\nclass R:\n n: int = 19", "R().n"
    ),
    "state": app("R = [19]", "R.append(0) or R[0]"),
    "large": app("R = [0] * 30_000 + [19]", "max(R)"),
    "cycle": app("R = [19]\nR.append(R)", "next(iter(R))"),
    "metaclass": app(
        "class M(type):\n def get(cls): return 19\nclass R(metaclass=M): ...", "R.get()"
    ),
    "plugin": app("class R: ...\nclass S(R):\n n = 19", "R.__subclasses__()[0].n"),
    "config file": INI | app(READ_INI, "C.getint('vat', 'de')"),
    "config section": INI | app(READ_INI + "S = C['vat']", "int(S['de'])"),
    "subclass": {
        "billing.py": "class A:\n @classmethod\n def get(cls): return cls.n\n"
        "class B(A):\n n = 19\nvat = B.get"
    },
    "method of a related object": {
        "store.py": "import gc\nclass Tax:\n def get(self): return 19\ngc.Tax = Tax"
    }
    | app(
        "import gc, store\nclass Order:\n def tax(self): return vars(gc).pop('Tax')()",
        "Order().tax().get()",
    ),
    "order of a dict": app("R = {19: 0, 20: 0}", "next(iter(R))"),
    "get with a default": app("R = {'de': 19}", "R.get('de', 0) + R.get('at', 0)"),
    "closure of a helper": app("def make(n): return lambda: n\nr = make(19)", "r()"),
    "configuration read by a method": {"config/rates.toml": "de = 19"}
    | app(
        "import pathlib, tomllib\nclass R:\n def get(self):\n"
        "  file = pathlib.Path(__file__).with_name('config') / 'rates.toml'\n"
        "  return tomllib.loads(file.read_text())['de']",
        "R().get()",
    ),
    "configuration read by a function": {"rates.toml": "de = 19"}
    | app(
        "import pathlib, tomllib\nF = pathlib.Path(__file__).with_name('rates.toml')",
        "tomllib.loads(F.read_text())['de']",
    ),
    "module named like a test": {"store/ab_test.py": "class R:\n n = 19"}
    | app("from store.ab_test import R", "R().n"),
}
if sys.version_info >= (3, 15):
    LAYOUTS["lazy import"] = RATES | app("lazy import store.rates", "store.rates.VAT")
    LAYOUTS["lazy name"] = RATES | app("lazy from store.rates import VAT", "VAT")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_edit_changes_the_result_and_a_restart_keeps_it(project, layout):
    project.write(LAYOUTS[layout])
    assert [(19, "load"), (19, "hit")] == [project.run(), project.run()]

    project.write(LAYOUTS[layout], "19", "21")
    assert (21, "load") == project.run()


PLAIN = {
    "constant": "store.rates.VAT",
    "helper": "helper()",
    "setting by attribute": "SETTINGS.vat",
    "setting by key": "CONFIG['vat'] + CONFIG.get('absent', 0)",
    "libraries": "log.debug(os.environ.get('UNSET')) or int(Decimal('19'))",
}


@pytest.mark.parametrize("layout", PLAIN)
def test_plain_functions_survive_unrelated_edits(project, layout):
    above = (
        "import functools, logging, os, store.rates\nfrom decimal import Decimal\n"
        "class Settings:\n vat, season = 19, 'winter'\nSETTINGS = Settings()\n"
        "CONFIG = {'vat': 19, 'season': 'winter'}\nlog = logging.getLogger()\n"
        "@functools.cache\ndef helper(): return 19\ndef other(): 'winter'"
    )
    files = RATES | app(above, PLAIN[layout])
    project.write(files)
    project.run()
    project.write(files, "'winter'", "'summer'  ")

    assert (19, "hit") == project.run()
    assert None is project.identify().release


@pytest.mark.parametrize(
    ("file", "counts"),
    [
        *((name, True) for name in ("store/new.py", "src/a/b/new.py", ".env")),
        *((name, True) for name in ("app.yaml", "conf.d/a.ini", "config.json")),
        *((name, False) for name in ("tests/helper.py", "store/test_rates.py")),
        *((name, False) for name in ("store/tests.py", "README.md", "app.log")),
        *((name, False) for name in ("data/state.yaml", "state.json", "env/a.py")),
    ],
)
def test_the_release_has_code_and_configuration_only(project, file, counts):
    project.write(RATES | LAYOUTS["instance"] | {"env/pyvenv.cfg": ""})
    project.run()
    project.write({file: "# new"})

    assert (19, "load" if counts else "hit") == project.run()


def test_the_release_setting_replaces_the_digest(project, make_node):
    outcomes = []
    for release, rate in ("a", "19"), ("a", "20"), ("b", "21"):
        project.node = make_node(release=release, directory=False)
        project.write(LAYOUTS["instance"], "19", rate)
        outcomes.append(project.identify())

    assert ["a", "a", "b"] == [identity.release for identity in outcomes]
    first, same, other = (identity.fingerprint for identity in outcomes)
    assert first == same != other


def test_identity_code_counts_only_the_function_and_its_version(project):
    files = LAYOUTS["instance"]
    project.write(files)
    project.run(identity="code")
    project.write(files, "19", "21")
    assert (19, "hit") == project.run(identity="code")
    assert (21, "load") == project.run(identity="code", version=2)

    project.write(files, "R.get()", "R.get() + 1")
    assert (20, "load") == project.run(identity="code")


def test_a_library_imported_in_the_body_counts_by_the_lock_file(project, monkeypatch):
    monkeypatch.syspath_prepend(project.root / "site-packages")
    files = {"site-packages/store.py": "VAT = 19", "uv.lock": "store 19"}
    files |= app("def rate():\n import store\n return store.VAT", "rate()")
    for rate in 19, 21:
        project.write(files, "19", str(rate))
        assert [(rate, "load"), (rate, "hit")] == [project.run(), project.run()]


def test_identity_release_counts_for_a_plain_function(project):
    project.write(LAYOUTS["literal"])
    project.run(identity="release")
    project.write(RATES)

    assert (19, "load") == project.run(identity="release")


@pytest.mark.parametrize("options", [{"tags": "vat"}, {"ttl": 5}, {"codec": "json"}])
def test_options_that_shape_the_entry_count(project, options):
    project.write(LAYOUTS["literal"])
    project.run()

    assert ["load", "hit"] == [project.run(**options)[1] for _ in range(2)]


def test_the_version_of_a_memoized_helper_counts(project):
    above = "import meshcache\n@meshcache.memoize(version=19)\ndef rate(): ..."
    fingerprints = set()
    for version in "19", "19", "21":
        project.write(app(above, "rate()"), "19", version)
        fingerprints.add(project.identify().fingerprint)

    assert 2 == len(fingerprints)


ARGUMENTS = """import dataclasses
@dataclasses.dataclass(frozen=True)
class Order:
    def tax(self): return 19
def vat(order): return order.tax() if order else 0
def vats(orders): return {order: order.tax() for order in orders}
async def avat(order): return order.tax()
"""


def test_methods_of_arguments_count_without_annotations(project, runner):
    for rate in 19, 21:
        project.write({"billing.py": ARGUMENTS}, "19", str(rate))
        module, cache = project.load(), project.node.cache("c", near_ttl=0)
        order, vat = module.Order(), cache.memoize(module.vat)
        for _ in range(2):
            assert rate == vat(order) == runner.run(cache.memoize(module.avat)(order))
            assert {order: rate} == cache.memoize_many(module.vats)([order])
        assert rate == cache.memoize(ignore="order")(module.vat)(order)
        assert 0 == vat(None)
        # The call with plain data has survived the edit.
        assert (2 if rate == 19 else 1) == vat.cache_info().misses


def test_too_many_helpers_count_by_the_release(project, monkeypatch):
    monkeypatch.setattr(dependencies, "MAX_DEFINITIONS", 2)
    files = app("def a(): return b()\ndef b(): return c()\ndef c(): return 19", "a()")
    project.write(files)
    project.run()
    project.write(files, "19", "21")

    assert [(21, "load"), (21, "hit")] == [project.run(), project.run()]


PARSER = "import argparse\np = argparse.ArgumentParser()\np.add_argument('n')\n"
INPUTS = {
    "variable": app("import os\nN = os.environ['VAT' + '_RATE'.upper()]", "N"),
    "variable in the body": app("import os", "os.getenv('VAT_RATE')"),
    "variable by name": app("import os\nN = 'VAT_RATE'", "os.getenv(N)"),
    "variable in an object": app(
        f"import os\n{HOLDER}R = Rate(os.environ['VAT_RATE'])", "R.get()"
    ),
    "variable with a prefix": app(
        "import os\ndef env(name): return os.environ[f'VAT_{name}']", "env('RATE')"
    ),
    "prefix in a constant": app(
        f"import os\n{HOLDER}P = 'VAT_'\nR = Rate(os.environ[P + 'RATE'])", "R.get()"
    ),
    "class attribute": app("import sys\nclass C:\n n = sys.argv[1]", "C().n"),
    "argv in the body": app("import sys", "sys.argv[1]"),
    "argv imported in the body": app(
        "def n():\n from sys import argv\n return argv[1]", "n()"
    ),
    "argparse": app(PARSER + "A = p.parse_args()", "A.n"),
    "set in main": app(
        f"{PARSER}{HOLDER}def main():\n global R\n a = p.parse_args()\n R = Rate(a.n)",
        "R.get()",
        "main()",
    ),
    "condition": app(
        f"import sys\n{HOLDER}if '19' in sys.argv: R = Rate('19')\n"
        "else: R = Rate('21')",
        "R.get()",
    ),
    "local import": {"store.py": "import os\nN = os.environ['VAT_RATE']"}
    | app("def n():\n import store\n return store.N", "n()"),
    "variable in a library's object": app(
        "import os, string\nT = string.Template(os.environ['VAT_RATE'])", "T.template"
    ),
    "variable read by a method": {"store.py": "import os\nN = os.getenv('VAT_RATE')"}
    | app("import store\nclass R:\n def get(self): return store.N", "R().get()"),
    "argument read by a method": app(
        PARSER + "A = p.parse_args()\nclass R:\n def get(self): return A.n", "R().get()"
    ),
}


def run_with(project, monkeypatch, rate):
    monkeypatch.setenv("VAT_RATE", rate)
    monkeypatch.setattr(sys, "argv", ["billing.py", rate])
    return project.run()


@pytest.mark.parametrize("layout", INPUTS)
def test_the_environment_and_the_command_line_count(project, monkeypatch, layout):
    project.write(INPUTS[layout])
    runs = [run_with(project, monkeypatch, n) for n in ("19", "21", "19")]

    assert [("19", "load"), ("21", "load"), ("19", "hit")] == runs


WORKER_STATE = {
    "counter": app("N = 0\ndef count():\n global N\n N += 1", "count()"),
    "list": app("CALLS = []", "CALLS.append(1)"),
    "dict": app("S = {'n': 0}\ndef count(): S['n'] += 1", "count()"),
    "class": app("class C:\n n = 0\n def count(self): C.n += 1", "C().count()"),
    "attribute": app("def count(): count.n += 1\ncount.n = 0", "count()"),
    "lock": app("import threading\nL = threading.Lock()", "L.locked()"),
    "unused option": app(PARSER + "p.set_defaults(db=1)\nA = p.parse_args()", "A.db"),
    "ignored": app("import sys\nW = sys.argv[1]  # meshcache: ignore", "len(W)"),
    "proxy": app(
        "class P:\n def __getattribute__(self, name): raise SystemExit\np = P()",
        "p is None and p.x",
    ),
    "ignored where it is defined": {
        "store.py": "import uuid\nID = (\n uuid.uuid4()\n)  # meshcache: ignore"
    }
    | app("from store import ID", "ID.version"),
    "unused argument beside an object": app(
        f"import sys\n{HOLDER}ROLE = sys.argv[1]\nR = Rate(1)", "R.get()"
    ),
    "port beside an object": app(
        f"import os\n{HOLDER}PORT = os.environ['PORT']\nR = Rate(1)", "R.get()"
    ),
    "lookup in a dict of any order": app(
        "import sys\nR = dict.fromkeys(sorted('ab', reverse='21' in sys.argv))",
        "R[chr(97)]",
    ),
}


@pytest.mark.parametrize("layout", WORKER_STATE)
def test_workers_share_despite_their_own_state(project, monkeypatch, layout):
    project.write(WORKER_STATE[layout])
    monkeypatch.setenv("PORT", "1")
    run_with(project, monkeypatch, "19")
    monkeypatch.setenv("PORT", "2")
    assert "hit" == run_with(project, monkeypatch, "21")[1]

    used = sys.modules["billing"].vat
    before = project.identify(used)
    used()
    assert before == project.identify(used)


@pytest.mark.parametrize("name", ["ID", "VAT_RATE", "argv"])
def test_names_in_per_worker_do_not_count(project, make_node, monkeypatch, name):
    uses = {"ID": "ID.version", "VAT_RATE": "os.getenv('VAT_RATE')", "argv": "argv"}
    above = "import os, uuid\nfrom sys import argv\nID = uuid.uuid4()"
    project.write(app(above, uses[name]))
    runs = []
    for node in project.node, make_node(per_worker=f"other, {name}", directory=False):
        project.node = node
        runs += (run_with(project, monkeypatch, n)[1] for n in ("19", "21"))

    assert ["load", "load", "load", "hit"] == runs


@pytest.mark.parametrize("layout", ["instance", "configuration read by a method"])
def test_a_process_whose_files_changed_shares_nothing(project, layout, caplog, until):
    project.write(LAYOUTS[layout])
    old = project.load().vat

    def is_noticed():  # File times have a coarse clock.
        project.write(
            {k: v for k, v in LAYOUTS[layout].items() if "19" in v}, "19", "21"
        )
        importlib.reload(sys.modules["billing"])
        return not project.identify(old).counted

    until(is_noticed)
    assert project.identify(old).fingerprint != project.identify(old).fingerprint
    assert "changed after this process started" in caplog.text


@pytest.mark.parametrize("layout", ["defined later", "instance"])
def test_a_reloaded_module_gets_new_results(project, layout):
    project.write(LAYOUTS[layout])
    module, cache = project.load(), project.node.cache("c")
    assert 19 == cache.memoize(module.vat)()
    project.write(LAYOUTS[layout], "19", "21")
    assert 21 == cache.memoize(importlib.reload(module).vat)()


PROMPTS = {
    "helper": "def rate(): return 19\ndef vat(): return rate()",
    "method": "class R:\n def get(self): return 19\nr = R()\ndef vat(): return r.get()",
    "attribute": "class R:\n n = 19\ndef vat(): return R().n",
    "subclass": "class A:\n @classmethod\n def get(cls): return cls.n\n"
    "class B(A):\n n = 19\ndef vat(): return A.__subclasses__()[0].get()",
    "computed global": "N = 19\ndef vat(): return globals()['n'.upper()]",
}


@pytest.mark.parametrize("layout", PROMPTS)
def test_code_at_a_prompt_follows_its_definitions(project, monkeypatch, layout):
    monkeypatch.chdir(project.root)
    misses = []
    for rate in 19, 19, 21:
        module = ModuleType("billing")
        monkeypatch.setitem(sys.modules, "billing", module)
        exec(PROMPTS[layout].replace("19", str(rate)), vars(module))
        vat = project.node.cache("c").memoize(module.vat)
        assert rate == vat()
        misses.append(vat.cache_info().misses)

    assert [1, 0, 1] == misses


def test_classes_of_a_script_that_runpy_runs_count(project):
    for rate in 19, 21:
        project.write(app("class R:\n n = 19", "R().n"), "19", str(rate))
        project.load()
        vat = runpy.run_path(str(project.root / "billing.py"))["vat"]
        assert rate == project.node.cache("c").memoize(vat)()


def test_arguments_of_a_librarys_decorator_count(project, monkeypatch):
    monkeypatch.syspath_prepend(project.root / "site-packages")
    files = {"site-packages/store.py": WRAPPER} | app(
        "import store\n@store.plus(19)", "0"
    )
    for rate in 19, 21:
        project.write(files, "19", str(rate))
        assert [(rate, "load"), (rate, "hit")] == [project.run(), project.run()]


def test_explain_identity_names_what_counts_without_values(project, monkeypatch):
    monkeypatch.setenv("VAT_RATE", "secret")
    above = f"import os\n{HOLDER}KEY = 'secret'\nR = Rate(os.getenv('VAT_RATE'))"
    project.write(app(above, "KEY, R.get()"))
    identity = project.identify()

    assert {"vat()", "KEY", "$VAT_RATE"} <= set(identity.counted)
    assert {"R", "Rate"} == set(identity.reasons)
    assert f"release: {identity.release}, because of" in str(identity)
    assert "secret" not in repr(identity)


def test_an_unknown_identity_is_rejected():
    with pytest.raises(meshcache.ConfigError, match='"auto", "code" or "release"'):
        meshcache.memoize(identity="source")


@pytest.mark.release
@pytest.mark.processes
def test_workers_of_a_real_application_agree():
    script = Path(__file__).with_name("framework_app.py")

    def identify(*arguments, **variables):
        environment = os.environ | {"SHOP_DB": "a", "SHOP_RATE": "19"} | variables
        command = [sys.executable, script, *arguments]
        return subprocess.check_output(command, env=environment, timeout=100).split()

    first = identify(PYTHONHASHSEED="1")
    assert first == identify("warm", PYTHONHASHSEED="2", HOSTNAME="pod-2")
    other = identify(SHOP_DB="b", SHOP_RATE="21")
    assert [False] * 5 == [a == b for a, b in zip(first, other, strict=True)]

"""A fingerprint changes with the function's result, and is otherwise stable."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshcache.memoized import fingerprint, sources

RATES = {"store/__init__.py": "", "store/rates.py": "VAT = 19\nOTHER = 'winter'"}


def app(above, result, below=""):
    return {"billing.py": f"{above}\ndef vat():\n    return {result}\n{below}\n"}


class Project:
    """Source files that are imported anew for each run, as by a new process."""

    def __init__(self, root):
        self.root = root

    def write(self, files, old="", new=""):
        for name, text in files.items():
            (self.root / name).parent.mkdir(exist_ok=True, parents=True)
            (self.root / name).write_text(text.replace(old, new))

    def unload(self):
        for name in list(sys.modules):
            if name.partition(".")[0] in {"billing", "store"}:
                del sys.modules[name]

    def load(self):
        self.unload()
        importlib.invalidate_caches()
        sources._imports.advance()
        return importlib.import_module("billing")

    def run(self):
        function = self.load().vat
        return self.identify(function), function()

    def identify(self, function):
        inner = getattr(function, "__func__", function)
        inner = getattr(inner, "__wrapped__", inner)
        return fingerprint.compute_fingerprint(
            [function], inner, self.root / "billing.py"
        )


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    project = Project(tmp_path)
    yield project
    project.unload()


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
    "argument's class": {
        "billing.py": "import gc\nclass A:\n n = 19\ngc.A = A\n"
        "def vat(a: 'A | None' = None): return (a or vars(gc).pop('A')).n"
    },
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_edit_changes_the_fingerprint_and_a_restart_does_not(project, layout):
    project.write(LAYOUTS[layout])
    before = project.run()
    assert before == project.run()

    project.write(LAYOUTS[layout], "19", "21")
    after = project.run()
    assert (19, 21) == (before[1], after[1])
    assert before[0] != after[0]


def test_unrelated_edits_keep_the_fingerprint(project):
    files = RATES | app("import store.rates\ndef f(): 'winter'", "store.rates.VAT")
    project.write(files)
    before = project.run()
    project.write(files, "'winter'", "'summer'\n\n# A comment.\n")
    assert before == project.run()


def test_too_many_dependencies_widen_to_the_package(project, monkeypatch):
    monkeypatch.setattr(fingerprint, "MAX_DEFINITIONS", 2)
    files = app("def a(): return b()\ndef b(): return c()\ndef c(): return 19", "a()")
    project.write(files)
    before = project.run()
    project.write(files, "19", "21")
    assert before[0] != project.run()[0] == project.run()[0]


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
}


def run_with(project, monkeypatch, rate):
    monkeypatch.setenv("VAT_RATE", rate)
    monkeypatch.setattr(sys, "argv", ["billing.py", rate])
    return project.run()


@pytest.mark.parametrize("layout", INPUTS)
def test_the_environment_and_the_command_line_count(project, monkeypatch, layout):
    project.write(INPUTS[layout])
    first, other, again = (
        run_with(project, monkeypatch, n) for n in ("19", "21", "19")
    )
    assert ("19", "21") == (first[1], other[1])
    assert first[0] == again[0] != other[0]


WORKER_STATE = {
    "counter": app("N = 0\ndef count():\n global N\n N += 1", "count()"),
    "list": app("CALLS = []", "CALLS.append(1)"),
    "dict": app("S = {'n': 0}\ndef count(): S['n'] += 1", "count()"),
    "class": app("class C:\n n = 0\n def count(self): C.n += 1", "C().count()"),
    "attribute": app("def count(): count.n += 1\ncount.n = 0", "count()"),
    "worker id": app("import uuid\nID = uuid.uuid4()\nNAME = f'w{ID}'", "len(NAME)"),
    "id from a helper": app("import os\ndef f(): return os.urandom(8)\nID = f()", "ID"),
    "lock": app("import threading\nL = threading.Lock()", "L.locked()"),
    "unused option": app(PARSER + "p.set_defaults(db=1)\nA = p.parse_args()", "A.db"),
    "ignored": app("import sys\nW = sys.argv[1]  # meshcache: ignore", "len(W)"),
    "proxy": app(
        "class P:\n def __getattribute__(self, name): raise SystemExit\np = P()",
        "p is None and p.x",
    ),
}


@pytest.mark.parametrize("layout", WORKER_STATE)
def test_workers_share_despite_their_own_state(project, monkeypatch, layout):
    project.write(WORKER_STATE[layout])
    first, _ = run_with(project, monkeypatch, "19")
    run_with(project, monkeypatch, "21")
    assert first == project.identify(sys.modules["billing"].vat)


@pytest.mark.parametrize(
    "layout", ["dotted import", "literal", "instance", "local import"]
)
def test_old_code_never_gets_the_fingerprint_of_an_edited_file(project, layout):
    project.write(LAYOUTS[layout])
    old = project.load().vat
    assert 19 == old()
    # File times have a coarse clock.
    while not sources.changed_since_import(project.root / "billing.py", "billing"):
        project.write(LAYOUTS[layout], "19", "21")
    project.write(LAYOUTS[layout], "19", "21")
    assert project.identify(old) != project.run()[0]


def test_a_reloaded_module_gets_new_results(project, node):
    project.write(LAYOUTS["defined later"])
    module, cache = project.load(), node.cache("c")
    assert 19 == cache.memoize(module.vat)()
    project.write(LAYOUTS["defined later"], "19", "21")
    assert 21 == cache.memoize(importlib.reload(module).vat)()


def test_code_at_a_prompt_follows_its_helpers(node):
    for rate in 19, 21:
        scope = {"__name__": "__main__"}
        exec(f"def rate(): return {rate}\ndef vat(): return rate()", scope)
        assert rate == node.cache("c").memoize(scope["vat"])()


@pytest.mark.slow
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

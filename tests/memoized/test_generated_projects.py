"""In generated projects, one edit never leaves a memoized function with an old result.

A project is a chain of modules. Each gets a number from the one before it in one of the
ways in `LINKS`, and adds its own. The undecorated function is the oracle.
"""

from __future__ import annotations

import sys
from itertools import count

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.slow

# Each defines `get()`. `{n}` is its own number, and `{previous}` the module before it.
SOURCES = [
    "def get(): return {n}",
    "import os\nN = int(os.environ['SHOP_RATE'])\ndef get(): return N + {n}",
    "import os\ndef get(): return int(os.getenv('SHOP_RATE')) + {n}",
    "import os\nP = 'SHOP_'\ndef get(): return int(os.environ[P + 'RATE']) + {n}",
    "def get():\n with open('.env') as file: return int(file.read()[5:]) + {n}",
    (
        "import pathlib, tomllib\nF = pathlib.Path('config/shop.toml')\n"
        "C = tomllib.loads(F.read_text())\ndef get(): return C['rate'] + {n}"
    ),
    "import taxes\ndef get(): return taxes.rate() + {n}",
    "from taxes import Table\ndef get(): return Table().rate() + {n}",
    "def get():\n import taxes\n return taxes.rate() + {n}",
    "def get():\n with open('{etc}/shop.ini') as file: return int(file.read()) + {n}",
    (
        "import pathlib\nFILE = pathlib.Path('{etc}/shop.ini')\n"
        "def get(): return int(FILE.read_text()) + {n}"
    ),
]
IMPORTS = [
    "from {previous} import get as below\n",
    "import {previous}\ndef below(): return {previous}.get()\n",
    "def below():\n from {previous} import get\n return get()\n",
    "import importlib as i\ndef below(): return i.import_module('{previous}').get()\n",
    "import {previous} as m\ndef below(): return getattr(m, 'GET'.lower())()\n",
    *["lazy from {previous} import get as below\n"] * (sys.version_info >= (3, 15)),
]
LINKS = [
    "def get(): return below() + {n}",
    "def get(n={n}): return below() + n",
    "N = below() + {n}\ndef get(): return N",
    "D = dict(a=below(), b={n})\ndef get(): return D['a'] + D.get('b')",
    "L = [below, lambda: {n}]\ndef get(): return sum(f() for f in L)",
    "L = [below(), {n}]\ndef get():\n L.append(0)\n return sum(L)",
    "N = None\ndef get():\n global N\n N = N or below() + {n}\n return N",
    "def make(n): return lambda: below() + n\nget = make({n})",
    "import functools\n@functools.cache\ndef get(): return below() + {n}",
    "import functools\nget = functools.partial(lambda n: below() + n, {n})",
    "import collections as c\nQ = c.deque([below(), {n}])\ndef get(): return sum(Q)",
    "import types\nS = types.SimpleNamespace(n=below() + {n})\ndef get(): return S.n",
    "class A:\n n = below() + {n}\ndef get(): return A.n",
    "class A:\n def get(self): return below() + {n}\ndef get(): return A().get()",
    "class A:\n @property\n def n(self): return below() + {n}\nget = lambda: A().n",
    (
        "class A:\n def __init__(self, n): self.n = n\n def get(self): return self.n\n"
        "get = A(below() + {n}).get"
    ),
    "import enum\nclass E(enum.Enum):\n N = below() + {n}\ndef get(): return E.N.value",
]
SETTINGS = "variable", ".env", "config/shop.toml", "taxes", "rates", "mounted"
TAXES = """
import rates
def rate(): return rates.RATE + {}
class Table:
    def rate(self): return rate()
"""

links = st.tuples(st.sampled_from(IMPORTS), st.sampled_from(LINKS)).map("".join)
chains = st.tuples(st.sampled_from(SOURCES), st.lists(links, min_size=1, max_size=4))
versions = count()


def render(modules, numbers, etc):
    files = {
        f"store/m{at}.py": text.format(
            previous=f"store.m{at - 1}", n=numbers[at], etc=etc
        )
        for at, text in enumerate(modules)
    }
    return files | {
        "billing.py": f"from store.m{len(modules) - 1} import get\nvat = lambda: get()",
        f"{etc}/shop.ini": str(numbers["mounted"]),
        ".env": f"RATE={numbers['.env']}",
        "config/shop.toml": f"rate = {numbers['config/shop.toml']}",
    }


@pytest.mark.release
@settings(
    max_examples=4 * settings().max_examples,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(chain=chains, data=st.data())
def test_no_edit_leaves_an_old_result(project, monkeypatch, chain, data):
    monkeypatch.chdir(project.root)
    modules = [chain[0], *chain[1]]
    numbers = dict.fromkeys([*range(len(modules)), *SETTINGS], 1)
    options = {"name": "vat", "version": next(versions)}

    def deploy():
        monkeypatch.setenv("SHOP_RATE", str(numbers["variable"]))
        project.install("rates", f"RATE = {numbers['rates']}")
        project.install("taxes", TAXES.format(numbers["taxes"]), requires="py-rates")
        project.write(render(modules, numbers, project.root.parent / "etc"))
        expected = project.load().vat()
        assert expected == project.run(**options)[0]
        return expected

    deploy()
    numbers[data.draw(st.sampled_from([*numbers]))] = 2
    expected = deploy()
    project.write({"tests/test_vat.py": f"# {options}"})
    assert (expected, "hit") == project.run(**options)

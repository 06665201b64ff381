"""Code, classes and data that change between the cells of a real IPython shell."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHELL = """
import json, os, pathlib, sys
from IPython.core.interactiveshell import InteractiveShell

def edit(old, new, file=pathlib.Path("shop.py"), utime=os.utime):
    later = file.stat().st_mtime + 2
    file.write_text(file.read_text().replace(old, new))
    utime(file, (later, later))

shell = InteractiveShell.instance(user_ns={"edit": edit})
for cell in json.load(sys.stdin):
    shell.run_cell(cell, store_history=True).raise_error()
"""

SHOP = """
import meshcache

def rate():
    return 10

class Tax:
    def add(self, n):
        return n + 20

    @meshcache.memoize(ignore=["self"])
    def method(self, n):
        return n + 500

@meshcache.memoize
def plain(n):
    return n + 30

@meshcache.memoize(key=abs)
async def keyed(n):
    return n + 30

@meshcache.memoize
def helped(n):
    return n * rate()

@meshcache.memoize
def taxed(n):
    return Tax().add(n)

@meshcache.memoize_many
def many(keys):
    return dict.fromkeys(keys, 600)
"""


@pytest.fixture
def run_cells(tmp_path, cluster):
    """Run cells, none of which may raise; return what was logged."""
    pytest.importorskip("IPython")
    folder = tmp_path / "notebook"
    folder.mkdir()
    (folder / "shop.py").write_text(SHOP)
    environ = os.environ | {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
        "IPYTHONDIR": str(tmp_path / "ipython"),
    }

    def run(*cells):
        done = subprocess.run(
            [sys.executable, "-c", SHELL],
            input=json.dumps(["import meshcache", *cells]),
            cwd=folder,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 == done.returncode, done.stdout + done.stderr
        assert "Traceback" not in done.stdout + done.stderr
        return done.stderr

    return run


def test_a_hit_has_the_latest_definition_of_its_class(run_cells):
    row = "import dataclasses\n@dataclasses.dataclass\nclass Row:\n    n: int\n"
    load = "@meshcache.memoize\ndef load(n) -> list[Row]:\n    return [Row(n)]\n"
    check = "assert [load(1) for _ in range(5)] == [[Row(1)]] * 5"
    log = run_cells(
        *(row, load, check, "assert load.cache_info().currsize == 1"),
        *(row + load + check, row, check, "assert load.cache_info().misses == 0"),
        "assert load(2) == load(2) and load.cache_info().misses == 1",
    )

    assert "" == log


def test_a_replaced_global_gives_new_results(run_cells):
    pytest.importorskip("pandas")
    total = "@meshcache.memoize\ndef total():\n    return frame.n.sum() * RATE\n"
    run_cells(
        "import pandas\nframe, RATE = pandas.DataFrame({'n': [1, 2]}), 1",
        *(total, "assert total() == 3"),
        "assert total() == 3 and total.cache_info().misses == 1",
        *("frame = frame * 2", total, "assert total() == 6"),
        *("frame = frame * 2", "assert total() == 12"),
        *("frame['n'] = 1", total, "assert total() == 2"),
        *("RATE = 5", "assert total() == 10"),
    )


WITHIN_A_CELL = """
import dataclasses, shop
RATE, OPTIONS, calls = 1, {"tax": 1}, 0
def helper(n): return n
def price(n):
    global calls
    calls += 1
    return helper(n) * RATE + OPTIONS["tax"] + shop.rate()
one = meshcache.memoize(price)
@meshcache.memoize
async def outer(n): return one(n)
@meshcache.memoize_many
def many(keys): return {n: price(n) for n in keys}
@meshcache.memoize
def evaluate(model): return model.score()
"""
CHECK = """
assert one.peek(1) is meshcache.MISSING
assert [price(1)] * 3 == [one(1), await outer(1), many([1])[1]]
before = calls
for unrelated in range(3):
    one(1), await outer(1), many([1])
assert calls == before
"""
MODEL = """
def weight(): return {0}
@dataclasses.dataclass
class Model:
    def score(self): return weight()
assert {0} == evaluate(Model())
"""


def test_a_change_counts_at_once_within_a_cell(run_cells):
    changes = "RATE = 2", "def helper(n): return 7", "OPTIONS['tax'] = 5"
    changes += ("shop.rate = lambda: 0", "")

    run_cells(
        WITHIN_A_CELL, CHECK + CHECK.join(changes), "".join(map(MODEL.format, "123"))
    )


@pytest.mark.parametrize("mode", ["2", "3"])
def test_autoreload_gives_new_results(run_cells, mode):
    def expect(*results):
        calls = "plain(1), await keyed(1), helped(1), taxed(1), own(1), tax.method(1)"
        return f"for _ in range(4):\n    assert (got := ({calls})) == {results}, got"

    log = run_cells(
        f"%load_ext autoreload\n%autoreload {mode}",
        "import shop\nfrom shop import *\ntax, batch = Tax(), [many]",
        "@meshcache.memoize\ndef own(n):\n    return shop.rate() + n",
        expect(31, 31, 10, 21, 11, 501),
        *("edit('10', '11')", expect(31, 31, 11, 21, 12, 501)),
        *("edit('20', '21')", expect(31, 31, 11, 22, 12, 501)),
        *("edit('30', '31')", expect(32, 32, 11, 22, 12, 501)),
        *("edit('plain(n)', 'plain(n, more=0)')", "assert plain(1, 2) == 32"),
        "assert plain.invalidate(1, 2)",
        *("edit('500', '501')", expect(32, 32, 11, 22, 12, 502)),
        "misses = taxed.cache_info().misses",
        "assert taxed(1) and taxed.cache_info().misses == misses",
        *("edit('600', '601')", "assert shop.many([1]) == {1: 601}"),
        *["batch[0]([1])"] * 2,
    )

    assert 1 == log.count("still has the old code") == log.count("reference to many")


def test_a_module_s_function_sees_the_edits_of_a_notebook_s_class(run_cells):
    strategy = """import dataclasses
@dataclasses.dataclass(frozen=True)
class Strategy:
    def __add__(self, _): return self._signal() + weigh() + FEE
    def _signal(self): return {}
"""
    check = "assert shop.plain(Strategy()) == {}".format
    run_cells(
        *("import shop", "FEE = 1", "def weigh(): return 10", strategy.format(100)),
        *(check(111), "FEE = 2", check(112), "def weigh(): return 20", check(122)),
        *(strategy.format(200), check(222), "unrelated = 1", check(222)),
        "assert shop.plain.cache_info().misses == 4",
    )

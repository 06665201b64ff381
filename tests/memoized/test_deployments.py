"""Memoized functions in real processes: archives, workers, and copies by value."""

from __future__ import annotations

import compileall
import json
import os
import shutil
import subprocess
import sys
import zipapp
from contextlib import ExitStack
from textwrap import dedent

import pytest

import meshcache

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def environment(tmp_path, cluster):
    return os.environ | {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_LINGER": "60",
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
    }


@pytest.fixture
def app(tmp_path):
    folder = tmp_path / "app"
    folder.mkdir()
    return folder


@pytest.fixture
def python(environment, app):
    def run(*arguments, **variables):
        command, env = [sys.executable, "-B", *arguments], environment | variables
        done = subprocess.run(
            command, env=env, cwd=app, capture_output=True, text=True, check=False
        )
        assert not done.stderr
        return done.stdout.strip()

    return run


PRICES = """
import meshcache

@meshcache.memoize
def rate():
    from shop.rates import RATE
    return RATE
"""


@pytest.mark.parametrize(
    "form", ["zip", pytest.param("compiled", marks=pytest.mark.release)]
)
def test_a_release_without_source_files_has_its_own_results(python, app, form):
    def deploy(rate):
        target = app / "build"
        shutil.rmtree(target, ignore_errors=True)
        (target / "shop").mkdir(parents=True)
        (target / "shop/__init__.py").touch()
        (target / "shop/prices.py").write_text(PRICES)
        (target / "shop/rates.py").write_text(f"RATE = {rate}")
        (target / "__main__.py").write_text(
            "from shop.prices import rate\nprint(rate(), rate.cache_info().misses)"
        )
        if form == "zip":
            zipapp.create_archive(target)
            return target.with_suffix(".pyz")
        compileall.compile_dir(target, legacy=True, quiet=1)
        for file in list(target.rglob("*.py")):
            file.unlink()
        return target

    assert ["7 1", "7 0", "19 1"] == [python(deploy(rate)) for rate in (7, 7, 19)]


SETTINGS = """
import functools, meshcache, pydantic_settings

class Settings(pydantic_settings.BaseSettings, env_file=".env"):
    currency: str
    port: int = 80

get_settings = functools.cache(lambda: Settings())

class Invoice:
    def currency(self):
        return get_settings().currency

@meshcache.memoize
def direct():
    return get_settings().currency

@meshcache.memoize
def indirect():
    return Invoice().currency()

print(direct(), indirect(), direct.cache_info().misses + indirect.cache_info().misses)
"""


def test_pydantic_settings_count_except_for_the_port(python, app):
    (app / "shop.py").write_text(SETTINGS)
    (app / ".env").write_text("CURRENCY=EUR")
    assert "EUR EUR 2" == python("shop.py")
    assert "EUR EUR 0" == python("shop.py", PORT="8001")
    assert "CHF CHF 2" == python("shop.py", CURRENCY="CHF")

    (app / ".env").write_text("CURRENCY=USD")
    assert "USD USD 2" == python("shop.py")


WORKER = """
import os, sys, meshcache

TOKEN = f"secret-{os.getpid()}"

@meshcache.memoize
def row():
    return len(TOKEN) > 0

print(row(), flush=True)
sys.stdin.read()
"""


@pytest.mark.release
def test_doctor_and_caches_show_workers_that_do_not_share(
    environment, python, app, until
):
    (app / "worker.py").write_text(WORKER)
    with ExitStack() as stack:
        log = stack.enter_context((app / "log").open("a"))
        for _ in range(2):
            worker = subprocess.Popen(
                [sys.executable, "worker.py"],
                env=environment,
                cwd=app,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
            stack.enter_context(worker).stdout.readline()
        until((app / "log").read_text, 30)
        doctor = json.loads(python("-m", "meshcache", "doctor", "--json"))
        table = python("-m", "meshcache", "caches")
        rows = json.loads(python("-m", "meshcache", "caches", "--json"))

    message = "workers do not share memoize|worker:row: they differ in TOKEN"
    assert message in [problem["message"] for problem in doctor["problems"]]
    assert message in table
    assert ["TOKEN"] == rows["memoize|worker:row"]["split_by"]
    assert "secret-" not in (app / "log").read_text()


SCRIPT = """
import asyncio, dataclasses, pickle, subprocess, sys, cloudpickle, meshcache

@dataclasses.dataclass(frozen=True)
class Shop:
    rate: int

    @meshcache.memoize(key=lambda shop, net: (shop.rate, net))
    def price(self, net):
        print("load", flush=True)
        return net + self.rate

@meshcache.memoize(copy=True, audit=1e-9)
def factorial(n, start=1):
    print("load", flush=True)
    return n * factorial(n - 1) if n else start

@meshcache.memoize_many
def squares(numbers):
    print("load", flush=True)
    return {n: n * n for n in numbers}

@meshcache.memoize
async def double(n):
    print("load", flush=True)
    return 2 * n

def work():
    results = Shop(1).price(2), factorial(2), squares([3]), asyncio.run(double(4))
    print(*results, flush=True)

def send(function, *arguments):
    receiver = f"import pickle, sys; pickle.load(sys.stdin.buffer)(*{arguments})"
    command = [sys.executable, "-c", receiver]
    subprocess.run(command, input=cloudpickle.dumps(function), check=True)

send(work)
work()
send(factorial.invalidate, 2)
send(work)
assert pickle.loads(pickle.dumps(Shop.price)) is Shop.price
"""


@pytest.mark.release
def test_functions_of_a_script_share_results_with_their_cloudpickled_copies(
    python, app
):
    (app / "script.py").write_text(dedent(SCRIPT))
    results = "3 2 {3: 9} 8"

    expected = [*["load"] * 6, results, results, "load", results]
    assert expected == python("script.py").splitlines()


def test_dill_can_follow_the_globals_of_a_memoized_function():
    dill = pytest.importorskip("dill")

    assert dill.detect.globalvars(meshcache.memoize(dedent), recurse=True)

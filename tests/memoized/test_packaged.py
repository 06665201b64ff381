"""A compiled or packaged program never returns the results of its last release."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import types
from importlib.metadata import requires
from pathlib import Path

import pytest

import meshcache
from meshcache.memoized.identity import fingerprint, programs

PROGRAM = """
import asyncio, meshcache, rates

@meshcache.memoize(ttl=3600)
def gross(net):
    return net + net * RATE // 100

@meshcache.memoize(ttl=3600)
def with_class(net):
    return rates.Tax().add(net)

@meshcache.memoize(ttl=3600, identity="code")
async def by_code(net):
    return net + RATE

print(gross(100), with_class(100), asyncio.run(by_code(100)))
print(sum(each.cache_info().misses for each in (gross, with_class, by_code)))
"""
RATES = "class Tax:\n    def add(self, net):\n        return net + RATE\n"

NUITKA = "-m", "nuitka", "--quiet", "--lto=no", "--jobs=1"
# meshcache and its dependencies stay bytecode, or each build would take many minutes.
BUNDLED = (
    "--output-filename=shop",
    *(f"--noinclude-custom-mode={each}:bytecode" for each in ("meshcache", "zmq")),
    "--include-package=meshcache.native",
    "--include-package=zmq.backend",
)
PYINSTALLER = "-m", "PyInstaller", "--log-level=ERROR", "--noconfirm"
BUILDS = {
    "Cython": ("-m", "Cython.Build.Cythonize", "-q", "-3", "-i", "rates.py"),
    "Nuitka module": (*NUITKA, "--mode=module", "--include-module=rates"),
    "Nuitka folder": (*NUITKA, "--mode=standalone", *BUNDLED),
    "Nuitka file": (*NUITKA, "--mode=onefile", "--onefile-no-compression", *BUNDLED),
    "PyInstaller folder": (*PYINSTALLER, "--onedir"),
    "PyInstaller file": (*PYINSTALLER, "--onefile"),
}
PRODUCTS = {
    "Nuitka folder": "shop.dist/*",
    "Nuitka file": "shop",
    "PyInstaller folder": "dist/shop/*",
    "PyInstaller file": "dist/shop",
}
"""What is deployed of a build. The others make extension modules."""


@pytest.fixture(scope="module")
def packagers(tmp_path_factory):
    """The environment of a build, whose Python has only meshcache and the packagers.

    Otherwise they would bundle every framework that meshcache has an integration for.
    """
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("needs Linux and a C compiler")
    folder = tmp_path_factory.mktemp("packagers")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    python, site = folder / "bin" / "python", next(folder.glob("lib/*/site-packages"))
    needed = [each for each in requires("meshcache") if "extra ==" not in each]
    tools = "cython", "nuitka", "patchelf", "pyinstaller", "setuptools"
    pip = sys.executable, "-m", "pip", "--python", python, "install", "--quiet"
    subprocess.run([*pip, "--no-compile", *needed, *tools], check=True)
    shutil.copytree(Path(meshcache.__file__).parent, site / "meshcache")
    environ = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    return environ | {
        "PATH": f"{python.parent}{os.pathsep}{environ['PATH']}",
        "NUITKA_CACHE_DIR": str(folder / "cache"),
        "PYINSTALLER_CONFIG_DIR": str(folder / "cache"),
        **dict.fromkeys(("CFLAGS", "CCFLAGS"), "-O0 -g0"),
    }


def deploy(kind, rate, folder, environ):
    """Build a release, and put it in the place of the last one."""
    build, site = folder / "build", folder / "site"
    build.mkdir(exist_ok=True)
    shutil.rmtree(build / "dist", ignore_errors=True)
    for name, text in ("shop.py", PROGRAM), ("rates.py", RATES):
        (build / name).write_text(text.replace("RATE", str(rate)))
    command = "python", *BUILDS[kind], "shop.py"
    subprocess.run(
        command, cwd=build, env=environ, stdin=subprocess.DEVNULL, check=True
    )
    shutil.rmtree(site, ignore_errors=True)
    site.mkdir()
    for product in build.glob(PRODUCTS.get(kind, "*.so")):
        shutil.move(product, site)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", BUILDS)
def test_the_next_release_has_its_own_results(packagers, tmp_path, cluster, kind):
    (runtime := tmp_path / "runtime").mkdir()
    site = tmp_path / "site"
    environ = packagers | {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_RUNTIME_DIR": str(runtime),
        "MESHCACHE_LINGER": "3600",
        "PYTHONPATH": str(site),
    }
    command = [site / "shop"] if kind in PRODUCTS else ["python", "-c", "import shop"]

    def run():
        done = subprocess.run(
            command,
            cwd=runtime,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert (0, "") == (done.returncode, done.stderr)
        return done.stdout.split()

    for rate in (20, 25):
        deploy(kind, rate, tmp_path, packagers)
        results = [str(100 + rate)] * 3

        assert [*results, "3"] == run()
        assert [*results, "0"] == run()


APP = {"billing.py": "def vat(): return 19"}


@pytest.fixture
def executable(project, monkeypatch, tmp_path):
    """The file of a program that PyInstaller seems to have made."""
    file = tmp_path / "shop"
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(file))
    monkeypatch.setattr(programs, "_RUNNING", file)
    monkeypatch.setattr(
        fingerprint, "digest_executable", programs.digest_executable.__wrapped__
    )
    project.write(APP)
    return file


def test_the_executable_is_a_part_of_the_release(project, executable):
    outcomes = []
    for content in (b"first", b"first", b"second"):
        executable.write_bytes(content)
        outcomes.append(project.run()[1])

    assert ["load", "hit", "load"] == outcomes


def test_an_unreadable_executable_shares_nothing_and_says_so(
    project, executable, caplog
):
    assert [(19, "load")] * 2 == [project.run(), project.run()]
    assert "executable cannot be read" in caplog.text
    assert "set release=" in caplog.text


def test_a_module_from_memory_shares_nothing_and_says_so(project, monkeypatch, caplog):
    def run(rate):
        module = types.ModuleType("billing")
        module.__file__ = str(project.root / "billing.py")
        monkeypatch.setitem(sys.modules, "billing", module)
        exec(
            f"{RATES}def vat(): return Tax().add(0)".replace("RATE", rate), vars(module)
        )
        return meshcache.memoize(module.vat)()

    assert [19, 21] == [run("19"), run("21")]
    assert "billing.py cannot be read; set release=" in caplog.text

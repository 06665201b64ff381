"""A project whose files can be edited and imported again, as by a new process."""

from __future__ import annotations

import hashlib
import importlib
import shutil
import sys
import time

import pytest

from meshcache.memoized.identity.release import forget_releases
from meshcache.testing import isolated


class Project:
    """The modules `billing` and `store`, and a node that outlives their restarts."""

    def __init__(self, root, node):
        self.root = root
        self.site = root.parent / "site-packages"
        self.node = node
        self._changed = 0.0

    def write(self, files, old="", new=""):
        for name, text in files.items():
            file = self.root / name
            file.parent.mkdir(exist_ok=True, parents=True)
            file.write_text(text.replace(old, new))
            self._changed = file.stat().st_ctime

    def install(self, name, code, version="0.1.0", *, requires="", record=""):
        """Install a package as pip does; without a RECORD if *record* is None."""
        for earlier in self.site.glob(f"py_{name}-*"):
            shutil.rmtree(earlier)
        info = f"{self.site}/py_{name}-{version}.dist-info"
        files = {
            f"{self.site}/{name}/__init__.py": code,
            f"{info}/METADATA": f"Name: py-{name}\nRequires-Dist: {requires}\n",
        }
        if record is not None:
            digest = hashlib.sha256(code.encode()).hexdigest()
            files[f"{info}/RECORD"] = f"{record}{name}/__init__.py,sha256={digest},1\n"
        self.write(files)

    def wait_for_file_clock(self):
        """Return once a written file gets a later time than the present."""
        now, probe = time.time(), self.root.parent / "clock"
        probe.touch()
        while probe.stat().st_ctime <= now:
            probe.touch()

    def unload(self):
        for name in list(sys.modules):
            if name.partition(".")[0] in {"billing", "store", "taxes", "rates"}:
                del sys.modules[name]

    def load(self):
        self.unload()
        importlib.invalidate_caches()
        time.sleep(max(0.0, self._changed - time.time()))
        forget_releases()
        return importlib.import_module("billing")

    def run(self, **options):
        """Call `billing.vat` after a restart; return the result, and its origin."""
        vat = self.node.cache("c").memoize(**options)(self.load().vat)
        return vat(), "load" if vat.cache_info().misses else "hit"

    def identify(self, function=None):
        vat = self.node.cache("c").memoize(function or self.load().vat)
        return vat.explain_identity()


@pytest.fixture
def project(tmp_path, monkeypatch):
    root = tmp_path / "project"
    root.mkdir()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(root)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    with isolated() as node:
        project = Project(root, node)
        yield project
    project.unload()

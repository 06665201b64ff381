"""Edits that are easy to overlook give new results too."""

from __future__ import annotations

import os

import pytest

from meshcache.memoized.identity import snapshots

SOURCES = {
    "keyword-only default": "def rate(*, n=19): return n\ndef vat(): return rate()",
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

"""Guards against old values that only a rare size or order of events needs."""

from __future__ import annotations

from meshcache.operations.remote import copies
from tests.engine.calls import KEYS, OLD, call, start


def test_a_write_drops_more_copies_than_fit_in_one_request(world, monkeypatch):
    monkeypatch.setattr(copies, "MAX_DROP_RECORDS", 4)
    mesh, new = start(world), dict.fromkeys(KEYS, "new")
    call(mesh, "host-0", "aset_many", OLD)
    assert OLD == call(mesh, "host-1", "aget_many", KEYS)
    call(mesh, "host-0", "aset_many", new)

    assert new == call(mesh, "host-1", "aget_many", KEYS)

"""A reader ends its copies when their owner can no longer say what has changed."""

from __future__ import annotations

import pytest

from meshcache.operations.remote.copies import read_copy
from tests.engine.calls import start

pytestmark = pytest.mark.slow


def test_a_renewal_that_starts_over_ends_the_earlier_copies(world):
    mesh = start(world)
    key, other = mesh.key_on("host-0"), mesh.key_on("host-0", 1000)

    async def has_copy(seat):
        return read_copy(mesh.runtime(seat), key, mesh.hash(key)) is not None

    mesh.do(0, mesh.write, key, b"old")
    mesh.do(1, mesh.read, key)
    assert mesh.do(1, has_copy)

    mesh.places["host-0"].store.readers.start_epoch()
    mesh.do(1, mesh.read, other)

    assert not mesh.do(1, has_copy)

"""A reader ends its copies when their owner can no longer say what has changed."""

from __future__ import annotations

import pytest

from meshcache.operations.remote.copies import CopyRequest, read_copy
from meshcache.store.coherence.tables import COPY_LEASE_SECONDS
from meshcache.wire.requests import HIT, RENEWED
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


@pytest.mark.parametrize(
    ("records", "is_kept"),
    [(b"", True), pytest.param(b"cut", False, marks=pytest.mark.release)],
)
def test_a_copy_needs_a_whole_renewal_and_ends_with_it(world, records, is_kept):
    mesh = start(world)
    key, store = mesh.key_on("host-0"), mesh.places["host-1"].store
    row = store.coherence.find_row(mesh.places["host-0"].store.shared.host)
    mesh.do(1, mesh.read, key)

    async def keep(seat):
        request, located = CopyRequest(mesh.runtime(seat), row), (key, mesh.hash(key))
        stamp = store.copies.make_stamp(mesh.hash(key))
        request.unwrap([(RENEWED, records, 0, 0, 0.0)])
        request.keep(located, (HIT, b"value", 99, 1, 60.0), stamp)
        assert not is_kept or stamp.until <= mesh._now(seat) + COPY_LEASE_SECONDS
        return read_copy(mesh.runtime(seat), *located) is not None

    assert is_kept == mesh.do(1, keep)

"""An owner may end its reply to a batch of writes early, as the compiled one does."""

from __future__ import annotations

from itertools import islice

import pytest

from meshcache.engine.requests.immediate import RequestHandler
from meshcache.wire.requests import WRITE
from tests.engine.invalidation.test_outbox import KEYS, call, count_old

pytestmark = pytest.mark.slow


def test_a_batch_is_not_sent_again_after_every_taken_lock(world, monkeypatch):
    write = RequestHandler._write

    def write_first(handler, route, request, now):
        first = request._replace(strings=request.strings[:2])
        return islice(write(handler, route, first, now), 1)

    monkeypatch.setattr(RequestHandler, "_write", write_first)
    mesh = world()
    mesh.start(2, 2)

    assert [] == call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"), mode="raise")
    assert 2 == mesh.requests[WRITE]
    assert len(KEYS) == count_old(mesh, 1)

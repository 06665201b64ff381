"""uWSGI's options are read as uWSGI reads them."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from meshcache.lifecycle.servers import uwsgi
from meshcache.lifecycle.shutdown import RECYCLED, UNEXPLAINED


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (b"50", RECYCLED),
        (b"50 ; against leaks", RECYCLED),
        ([b"9000", b"50 # against leaks"], RECYCLED),
        (b"51 ; against leaks", UNEXPLAINED),
        (b"0 ; never", UNEXPLAINED),
        (b"many", UNEXPLAINED),
    ],
)
def test_only_the_leading_digits_of_max_requests_count(monkeypatch, written, expected):
    workers = [{"delta_requests": 50, "status": b"idle"}] * 2
    module = SimpleNamespace(
        opt={"max-requests": written},
        numproc=2,
        worker_id=lambda: 1,
        workers=lambda: workers,
    )
    monkeypatch.setitem(sys.modules, "uwsgi", module)

    assert expected == uwsgi.read_notice().expects

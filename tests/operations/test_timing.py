"""A slow call is logged under the subject of its longest wait."""

from __future__ import annotations

from meshcache.clock import LocalDelay
from meshcache.engine import ops
from meshcache.operations.timing import CallTimer, Subject
from meshcache.runtime.metrics.calls import CallLog


def test_a_short_wait_for_a_record_does_not_name_the_call(solo):
    runtime = solo.cache("shop").region.bind()
    timer = CallTimer(runtime)
    for cache, seconds in [("record", 0.003), ("shop", 1.0), ("record", 0.003)]:
        timer.subject = Subject("load", cache)
        timer.add(LocalDelay(seconds), None, seconds)

    timer.finish()

    assert ["shop"] == [call["cache"] for call in runtime.calls.list_slow()]


def test_a_wait_for_the_own_engine_s_guess_of_a_backup_blames_no_host(
    solo, caplog, monkeypatch
):
    runtime = solo.cache("shop").region.bind()
    monkeypatch.setattr(runtime, "calls", CallLog())
    timer = CallTimer(runtime)
    timer.subject = Subject("set", "shop")
    timer.add(ops.GuessBackups((1,)), ops.BackupHosts([[]]), 1.1)

    timer.finish()

    assert ["local"] == [call["waited_for"] for call in runtime.calls.list_slow()]
    assert "waited" not in caplog.text

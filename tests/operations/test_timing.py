"""A slow call is logged under the subject of its longest wait."""

from __future__ import annotations

from meshcache.clock import LocalDelay
from meshcache.operations.timing import CallTimer, Subject


def test_a_short_wait_for_a_record_does_not_name_the_call(solo):
    runtime = solo.cache("shop").region.bind()
    timer = CallTimer(runtime)
    for cache, seconds in [("record", 0.003), ("shop", 1.0), ("record", 0.003)]:
        timer.subject = Subject("load", cache)
        timer.add(LocalDelay(seconds), None, seconds)

    timer.finish()

    assert ["shop"] == [call["cache"] for call in runtime.calls.list_slow()]

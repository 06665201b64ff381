"""An exception in the call that starts a node leaves no half of it running."""

import threading
from random import Random

import pytest

from meshcache import Node
from tests.interrupts import interrupt, trace_points

FILES = (
    "lifecycle/lifecycle.py",
    "lifecycle/member.py",
    "lifecycle/discovery.py",
    "lifecycle/maintenance.py",
    "stores.py",
)


class TimeLimit(BaseException):
    pass


def count_threads():
    names = {"meshcache-io", "meshcache-maintenance"}
    return sum(thread.name in names for thread in threading.enumerate())


@pytest.mark.slow
@pytest.mark.timeout(900)
# Python drops an exception that arrives while the garbage collector runs a callback.
@pytest.mark.filterwarnings("ignore:Exception ignored.*WeakSet")
@pytest.mark.parametrize("sample", [10, pytest.param(1000, marks=pytest.mark.release)])
def test_the_next_call_works_and_a_stop_leaves_nothing(tmp_path, until, sample):
    def create(name):
        return Node(cluster=name, runtime_dir=tmp_path, max_bytes="2MB", linger=0)

    threads, first = count_threads(), create("first")
    points = [
        p for p in trace_points(first.start) if p.code.co_filename.endswith(FILES)
    ]
    first.stop()
    Random(1).shuffle(points)
    leaks = []
    for number, point in enumerate(points[:sample]):
        node = create(f"c{number}")
        interrupt(node.start, point, TimeLimit)

        assert 1 == node.cache("c").incr("calls"), point
        node.stop()
        until(lambda: count_threads() <= threads)
        leaks += [point for _ in tmp_path.glob(f"*/c{number}.*/shared")]

    assert 100 < len(points)
    assert [] == leaks

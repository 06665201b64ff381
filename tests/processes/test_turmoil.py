"""What a host's store promises while its processes are killed and stopped.

In short; `turmoil.py` says how to do it for as long as one likes.
"""

from __future__ import annotations

import pytest

from tests.processes.turmoil import turmoil

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]


def test_killing_a_process_loses_no_value_and_leaves_no_lock_held():
    found = turmoil(kills=40)

    assert [] == found["first faults"]
    assert found["segments emptied"] <= 40


@pytest.mark.release
def test_no_process_waits_long_for_a_paused_one():
    # Each of them stands still until all others have done so much.
    found = turmoil(stops=12, meanwhile=200)

    assert [] == found["first faults"]


@pytest.mark.release
@pytest.mark.timeout(400)  # A resize can wait for seconds to free old segments.
def test_continuous_resizing_loses_no_write():
    found = turmoil(sizes=30)

    assert [] == found["first faults"]

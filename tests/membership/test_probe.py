from __future__ import annotations

from meshcache.membership.detector import IndirectProbe, Probe
from meshcache.model import NodeId

IDS = [NodeId(bytes([i]) * 16) for i in range(8)]


def probe() -> Probe:
    made = Probe(7, IDS[0], 1, indirect_at=10.5, ends_at=11.0)
    made.helpers += IDS[1:4]
    return made


def test_a_nack_counts_once_and_only_from_a_helper():
    asked = probe()

    assert [True, False, False] == [asked.nack(i) for i in (IDS[1], IDS[1], IDS[6])]


def test_a_helper_sends_a_nack_at_four_fifths_of_its_timeout():
    assert 10.4 == IndirectProbe("way", 1, IDS[0], now=10.0, budget=0.5).deadline

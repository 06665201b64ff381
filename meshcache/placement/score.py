"""Rendezvous hashing (highest random weight).

Thaler and Ravishankar, "Using name-based mappings to increase hit rates" (1998). Every
node has a fixed score for every partition, and the highest wins. So a partition moves
only when its highest-scoring node joins or leaves.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

score: Final = xxh3_64_intdigest
"""`score(node_id, partition)`: xxh3-64 of the id, seeded with the partition.

There is no wrapper, because a join calls it 16,384 times. Scores are part of the
protocol; tests/placement/test_table.py has the golden table.
"""

"""Sets of partitions, compared with Python's sets."""

from __future__ import annotations

import random
from array import array

from meshcache.engine.partitions.sets import States
from meshcache.hashing import PARTITIONS
from meshcache.sets import NONE, both, members, without
from meshcache.store.partitions import PartitionEvent, State, apply_event, state_of

WAYS = {
    State.AWAY: (),
    State.HELD: (PartitionEvent.OPEN,),
    State.ARRIVING: (PartitionEvent.RECEIVE,),
    State.LEAVING: (PartitionEvent.OPEN, PartitionEvent.GIVE),
    State.BACKUP: (PartitionEvent.COPY,),
    State.PRECOPY: (PartitionEvent.PRECOPY,),
}


def word_of(state: State, floor: int) -> int:
    word = 2**64 - 1
    for event in WAYS[state]:
        word = apply_event(word, event, floor)
    assert state is state_of(word)
    return word


def test_set_operations_match_python_sets():
    rng = random.Random(1)
    some, others = ({p for p in range(PARTITIONS) if rng.random() < 0.3} for _ in "ab")
    mine, theirs = (bytes(p in s for p in range(PARTITIONS)) for s in (some, others))

    assert sorted(some) == members(mine)
    assert sorted(some & others) == members(both(mine, theirs))
    assert sorted(some - others) == members(without(mine, theirs))
    assert [] == members(NONE)


def test_states_match_the_partition_words():
    rng = random.Random(2)
    states = rng.choices(list(State), k=PARTITIONS)
    floors = array("Q", [word_of(s, rng.getrandbits(61)) for s in states])
    found = States(floors.tobytes())

    def having(*wanted: State) -> list[int]:
        return [p for p, state in enumerate(states) if state in wanted]

    assert having(State.ARRIVING) == members(found.arriving)
    assert having(State.LEAVING) == members(found.leaving)
    elsewhere = State.AWAY, State.LEAVING, State.BACKUP, State.PRECOPY
    assert having(*elsewhere) == members(found.closed)
    assert having(State.HELD) == members(found.held)
    assert having(State.BACKUP) == members(found.backups)

"""The states of a partition, and their encoding in its word."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.hashing import PARTITIONS
from meshcache.store.layout import CLOSED, LEAVING_BIT
from meshcache.store.partitions import (
    TRANSITIONS,
    PartitionEvent,
    State,
    apply_event,
    floor_of,
    pack,
    state_of,
    unpack,
    with_floor,
)

VERSION = 1_700_000_000_000 << 16


def word_in(state: State, floor: int = VERSION) -> int:
    """Return the word of a partition that has come into *state*."""
    if state is State.AWAY:
        return CLOSED
    if state is State.LEAVING:
        return apply_event(word_in(State.HELD, floor), PartitionEvent.GIVE)
    events = {
        State.HELD: PartitionEvent.OPEN,
        State.ARRIVING: PartitionEvent.RECEIVE,
        State.BACKUP: PartitionEvent.COPY,
        State.PRECOPY: PartitionEvent.PRECOPY,
    }
    return apply_event(CLOSED, events[state], floor)


@pytest.mark.parametrize("state", State)
@pytest.mark.parametrize("event", PartitionEvent)
def test_only_the_listed_state_transitions_are_allowed(state, event):
    word = word_in(state)
    if (state, event) in TRANSITIONS:
        assert TRANSITIONS[state, event] == state_of(apply_event(word, event, VERSION))
    else:
        with pytest.raises(KeyError):
            apply_event(word, event)


@pytest.mark.parametrize("state", State)
def test_changing_the_floor_keeps_the_state(state):
    assert state is state_of(with_floor(word_in(state), VERSION + 100))


@pytest.mark.parametrize("state", set(State) - {State.AWAY})
def test_state_changes_preserve_the_floor(state):
    assert VERSION == floor_of(word_in(state, VERSION))
    assert VERSION + 2 == floor_of(word_in(state, VERSION + 1))


def test_the_floor_of_a_remote_partition_hides_every_version():
    closed = {state for state in State if word_in(state) >= LEAVING_BIT}

    assert set(State) - {State.HELD, State.ARRIVING} == closed


@given(st.sets(st.integers(0, PARTITIONS - 1)))
def test_a_set_of_partitions_survives_packing(partitions):
    assert sorted(partitions) == unpack(pack(partitions))

"""Each rule finds its violation, and each exception excuses no more than it must."""

from __future__ import annotations

import itertools
import math

import pytest

from tests.fleet.calls import identify_values, make_value
from tests.fleet.history import (
    Call,
    Census,
    Death,
    Fault,
    History,
    Hold,
    Journal,
    Outage,
    Usage,
    Value,
    read_history,
)
from tests.fleet.rules import check

KEY = 4
WRITER, SIBLING, READER, OWNER = "h0w0", "h0w1", "h1w2", "h2w4"
ON_ANOTHER = "old value after set on another host"
ON_THE_SAME = "old value after set on the writer's host"
FAILED = "write failed without an outage"
numbers = itertools.count()


def call(kind, start, worker=WRITER, outcome="ok", *, key=KEY, **fields):
    fields = {"end": start + 0.01, "outcome": outcome, "owners": ["h2"]} | fields
    return Call(f"c{next(numbers)}", worker, kind, "plain", [key], start, **fields)


def read(start, worker=READER, source=None, loaded_at=0.0):
    value = Value(KEY, source.id) if source else Value(KEY, None, loaded_at)
    return call("get", start, worker, result=[value])


def find(*calls, ignoring=(FAILED,), **fields):
    """Return the rules that a history violates."""
    calls = sorted([read(0.1), *calls], key=lambda each: each.start)
    history = History(calls=calls, **{"end": 100.0} | fields)
    return {rule for rule, _ in check(history)} - {*ignoring}


def outage(kind, worker=OWNER, start=10.0, end=15.0):
    return {"outages": [Outage(kind, worker, start, end)]}


def split(dead=(OWNER, "h2w5")):
    return {
        "faults": [Fault("freeze", 10, 20, [WRITER, READER, OWNER, "h2w5"])],
        "outages": [Outage("paused", worker, 10, 18) for worker in dead],
        "deaths": [Death(15, worker) for worker in dead],
    }


# --- values ----------------------------------------------------------------------


@pytest.mark.parametrize(
    "kind",
    ["set", "set_many", "delete", "delete_many", "invalidate", "invalidate_tags"],
)
def test_an_old_value_is_found_a_millisecond_after_a_write(kind):
    rule = f"old value after {kind} on another host"

    assert {rule} == find(call(kind, 1), read(1.011))
    assert set() == find(call(kind, 1), read(1.009))
    assert set() == find(call(kind, 1, key=KEY + 1), read(2))


def test_tags_and_clears_cover_other_keys():
    assert find(call("invalidate_tags", 1, key=KEY + 3), read(2))
    assert find(call("clear", 1, key=0), read(2))


def test_a_pattern_covers_its_group_and_only_a_tag_reaches_an_outer_result():
    outer = call("nested", 2, READER, result=[Value(KEY, None, 0.0)])

    assert find(call("delete_pattern", 1, key=KEY + 3), read(2))
    assert not find(call("delete_pattern", 1, key=KEY + 1), read(2))
    assert find(call("invalidate_tags", 1), outer)
    assert not find(call("delete_pattern", 1), call("delete", 1), outer)


def test_an_edit_ends_the_stored_value_and_a_removal_also_the_edited_one():
    stored, edit = call("set", 1), call("incr", 2)
    edited = call("read", 4, result=[Value(KEY, stored.id, None, is_edited=True)])

    assert find(stored, edit, read(4, source=stored))
    assert not find(stored, edit, edited)
    assert find(stored, edit, call("touch(0)", 3), edited)
    assert not find(stored, call("add", 2, outcome="refused"), read(4, source=stored))


def test_a_write_wins_over_a_load_that_began_earlier():
    assert {ON_THE_SAME} == find(call("set", 1), read(2, SIBLING, loaded_at=0.999))
    assert set() == find(call("set", 1), read(2, SIBLING, loaded_at=1.001))


def test_overlapping_writes_may_take_effect_in_either_order():
    first = call("set", 1)

    assert set() == find(first, call("set", 1.005), read(2, source=first))
    assert {ON_ANOTHER} == find(first, call("set", 1.02), read(2, source=first))


def test_a_write_that_timed_out_must_not_overtake_the_next():
    late = call("set", 1, outcome="PeerTimeout")

    assert {ON_ANOTHER} == find(late, call("set", 1.02), read(2, source=late))


def test_a_cancelled_write_overtakes_only_other_processes_while_it_runs():
    late = call("set", 1, outcome="cancelled", left=1.01, end=1.1)

    assert set() == find(late, call("set", 1.05, READER), read(3, OWNER, late))
    assert find(late, call("set", 1.11, READER), read(3, OWNER, late))
    assert find(late, call("set", 1.05), read(3, OWNER, late))


def test_a_cancelled_write_may_fail_only_in_an_outage():
    calls = call("set", 11, outcome="cancelled"), read(11.02)
    faults = [Fault("pause", 10, 20, [])]

    assert {ON_ANOTHER} == find(*calls, faults=faults)
    assert set() == find(*calls, faults=faults, **outage("paused"))


def test_a_cancelled_save_may_lose_its_key_only_in_an_outage():
    calls = call("save", 11, outcome="cancelled"), call("find_saved", 12, result=False)
    faults = [Fault("pause", 10, 20, [])]

    assert {"saved key lost"} == find(*calls, faults=faults)
    assert set() == find(*calls, faults=faults, **outage("paused"))
    assert set() == find(calls[1])


def test_a_cancelled_store_must_not_undo_a_much_later_delete():
    late = call("set", 11, outcome="cancelled", left=11.2, end=15.1)
    calls = late, call("delete", 14, READER, end=15), read(30, OWNER, late)
    faults = [Fault("freeze", 10, 20, [])]

    assert find(*calls, faults=faults, **outage("paused"))
    assert not find(*calls, faults=faults, **outage("paused", WRITER))


def test_only_a_cancelled_store_may_be_dropped_in_an_outage():
    fields = {"faults": [Fault("freeze", 10, 20, [])], **outage("paused")}

    assert not find(call("set", 11, outcome="cancelled"), read(30), **fields)
    assert find(call("delete", 11, outcome="cancelled"), read(30), **fields)


def test_a_dropped_save_must_not_delete_its_key():
    calls = call("save", 5), call("save", 11, outcome="cancelled")
    fields = {"faults": [Fault("freeze", 10, 20, [])], **outage("paused")}
    missed = call("find_saved", 21, result=False)

    assert {"saved key lost"} == find(*calls, missed, replicas=1, **fields)


def test_a_stuck_worker_must_fail_no_set_of_another_host():
    fields = {"faults": [Fault("gil", 10, 20, [])], **outage("stuck")}

    assert find(call("set", 11, outcome="PeerTimeout"), **fields)
    assert not find(call("set", 11, OWNER, outcome="PeerTimeout"), **fields)


def test_a_write_that_was_not_done_must_not_be_read():
    refused = call("set", 1, outcome="PeerUnavailable")

    assert {"a write was done after all"} == find(refused, read(2, source=refused))


def test_torn_values_and_those_of_other_keys_are_found():
    whole = make_value("plain", 1, "c1")
    found = {1: whole, 2: whole, 3: (*make_value("plain", 3)[:4], ""), 4: "x", 5: None}

    values = identify_values("plain", found)

    assert [Value(1, "c1"), Value(2), Value(3), Value(4)] == values
    assert {"foreign or torn value"} == find(call("get", 1, result=values[1:]))


def test_a_run_without_hits_does_not_pass():
    assert ["no value was read"] == [rule for rule, _ in check(History())]


# --- exceptions ------------------------------------------------------------------


@pytest.mark.parametrize(
    "failed",
    [
        call("delete", 11, outcome="PeerTimeout"),
        call("set_many", 11, result=[KEY]),
    ],
)
def test_a_failed_write_counts_at_once_on_its_host_and_later_on_others(failed):
    faults = [Fault("pause", 10, 20, [])]

    assert find(failed, read(11.02, SIBLING), faults=faults)
    assert not find(failed, read(22.9), faults=faults)
    assert find(failed, read(23.1), faults=faults)
    assert find(failed, read(14.1))


def test_an_outbox_is_lost_only_with_its_own_host():
    calls = call("delete", 9, outcome="PeerTimeout"), read(50)

    assert not find(*calls, **outage("crashed", WRITER))
    assert find(*calls, **outage("crashed", WRITER, start=13))
    assert find(*calls, **outage("killed", WRITER))
    assert find(*calls, **outage("crashed", OWNER))


@pytest.mark.parametrize("kind", ["paused", "crashed", "closed"])
def test_one_failing_host_excuses_no_old_value(kind):
    assert find(call("set", 9.99), read(11), **outage(kind), replicas=1)
    assert find(call("set", 9.99), read(50), **outage(kind), replicas=1)


def test_with_backups_only_a_host_that_is_cut_off_is_a_split():
    calls = call("set", 12), read(13, OWNER)
    cut = outage("cut") | {"faults": [Fault("flap", 10, 20, [])], "replicas": 1}

    assert not find(*calls, **cut)
    assert find(call("set", 12), read(13), **cut)
    assert find(call("set", 16), read(17, OWNER), **split(), replicas=1)


def test_a_split_excuses_only_the_other_side_until_the_merge():
    assert not find(call("set", 16), read(17, OWNER), **split())
    assert not find(call("set", 16, OWNER), read(17), **split())
    assert not find(call("set", 16), read(19), **split())
    assert not find(
        call("set", 12, outcome="PeerTimeout"), read(19, SIBLING), **split()
    )
    assert find(call("set", 12), read(19, SIBLING), **split())
    assert find(call("set", 16), read(17), **split())
    assert find(call("set", 16), read(21, OWNER), **split())
    assert find(call("set", 5), read(17, OWNER), **split())
    assert find(call("set", 16), read(17, OWNER), **split(dead=[OWNER]))


def test_only_a_touch_or_an_edit_carries_an_old_value_beyond_the_merge():
    calls = call("delete", 16), read(30)

    assert find(*calls, **split())
    assert find(*calls, call("touch", 21, OWNER), **split())
    assert not find(*calls, call("touch", 18.5, OWNER), **split())


# --- counters, add and locks -----------------------------------------------------


def count(*results):
    return [call("count", 1 + at, result=result) for at, result in enumerate(results)]


def test_each_increment_counts_once():
    assert set() == find(*count(1, 2, 3))
    assert {"increment lost"} == find(*count(1, 2, 2))
    assert {"increment lost"} == find(*count(2, 3, 1))
    assert {"increment counted twice"} == find(*count(1, 3))
    assert set() == find(*count(1, 3), call("count", 1.5, outcome="PeerTimeout"))
    assert find(*count(1, 3), call("count", 1.5, outcome="PeerUnavailable"))


def test_with_backups_a_cut_excuses_a_lost_increment_only_among_two_hosts():
    calls = call("count", 12, result=1), call("count", 13, OWNER, result=1)
    cut = outage("cut") | {"faults": [Fault("flap", 10, 20, [])], "replicas": 1}
    assert {"increment lost"} == find(*calls, **cut)

    cut["outages"] += outage("halved")["outages"]
    assert set() == find(*calls, **cut)


@pytest.mark.parametrize(
    ("at", "judge", "found"),
    [
        (14, OWNER, {"increment lost"}),
        (17, OWNER, set()),
        (17, READER, {"increment lost"}),
    ],
)
def test_a_cut_excuses_a_lost_increment_after_the_host_s_own_verdict(at, judge, found):
    calls = call("count", 12, result=1), call("count", at, OWNER, result=1)
    cut = {"outages": [Outage("cut", OWNER, 10, 30)], "replicas": 1}
    cut["deaths"] = [Death(16, WRITER, judge)]

    assert found == find(*calls, **cut, faults=[Fault("flap", 10, 35, [])])


def test_an_increment_that_returns_during_a_split_may_count_before_it():
    assert not find(*count(1, 3), call("count", 9, end=16, result=2), **split())
    assert find(*count(1, 3), call("count", 16, result=2), **split())


def test_a_counter_may_restart_only_at_a_crash_a_split_or_an_eviction():
    calls = call("count", 1, result=1), call("count", 30, result=1)

    assert not find(*calls, **outage("crashed"))
    assert not find(*calls, **split())
    assert not find(*calls, is_full=True)
    assert find(*calls, **outage("crashed"), replicas=1)
    assert find(*calls, **outage("killed"))
    assert find(*calls, **outage("paused"))
    assert find(*calls, call("count", 31, result=1), **outage("crashed"))


@pytest.mark.parametrize(
    ("kind", "rule"),
    [("add_once", "add has two winners"), ("swap", "if_version has two winners")],
)
def test_a_conditional_write_has_one_winner(kind, rule):
    assert set() == find(call(kind, 1, result=True), call(kind, 2, result=False))
    assert {rule} == find(call(kind, 1, result=True), call(kind, 2, result=True))


def hold(start, end, token, outcome="ok"):
    return call("hold", start, outcome=outcome, end=end, held=Hold(start, end, token))


def test_a_lock_has_one_holder_until_it_expires():
    assert set() == find(hold(1, 2, 7), hold(2.1, 3, 8))
    assert {"lock has two holders"} == find(hold(1, 2, 7), hold(1.9, 3, 8))
    assert {"token did not grow"} == find(hold(1, 2, 7), hold(2.1, 3, 7))
    assert {"lock lost"} == find(hold(1, 2, 7, "LockNotHeld"))
    assert set() == find(hold(1, 9, 7, "LockNotHeld"), hold(6, 7, 8))


# --- data and resources ----------------------------------------------------------


def lose(*missing):
    owners = ["h2"] * 100 + ["h1"] * 100
    return {"censuses": [Census(1, [*range(200)], owners), Census(20, missing, owners)]}


def test_untouched_keys_are_lost_only_with_their_only_copy():
    assert set() == find(**lose())
    assert {"untouched keys lost"} == find(**lose(0))
    assert not find(**lose(*range(100)), **outage("crashed"))
    assert find(**lose(100), **outage("crashed"))
    assert find(**lose(0), **outage("crashed"), replicas=1)
    assert not find(**lose(0), is_full=True)
    assert not find(**lose(0, 1), **outage("paused"))
    assert find(**lose(0, 1, 2), **outage("paused"))
    assert find(**lose(0), **outage("paused"), replicas=1)


def test_a_key_that_exists_is_missed_only_while_a_host_is_away():
    miss = call("untouched", 12, result=[0])

    assert {"missed a key that exists"} == find(miss, **lose())
    assert find(miss, **lose(), **outage("paused"))
    assert find(miss, **lose(), **outage("killed"))
    assert find(miss, **lose(), **outage("crashed", end=11))
    assert not find(miss, **lose(), **outage("crashed"))
    assert not find(miss, **lose(), **split())
    assert find(miss, **lose(), **outage("crashed"), replicas=1)
    assert find(miss, **lose(), **split(), replicas=1)
    assert not find(miss, **lose(), is_full=True)


@pytest.mark.parametrize(
    "failed",
    [call("count", 11, outcome="PeerTimeout"), call("set_many", 11, result=[KEY])],
)
def test_a_write_may_fail_only_in_a_fault_with_an_outage(failed):
    fields = {"faults": [Fault("any", 10, 20, [])], "ignoring": ()}

    assert {FAILED} == find(failed, **fields)
    assert {FAILED} == find(failed, **fields, **outage("killed", start=30, end=31))
    assert set() == find(failed, **fields, **outage("killed"))


def test_a_call_may_hang_only_while_its_worker_is_paused_or_dead():
    slow, endless = call("delete", 9, end=24), call("delete", 9, end=math.inf)

    assert {"call outlasted its bound"} == find(slow) == find(endless)
    assert not find(slow, **outage("paused", WRITER))
    assert find(slow, **outage("paused", OWNER))
    assert not find(endless, **outage("killed", WRITER))


@pytest.mark.parametrize(
    ("resource", "amount"),
    [("threads", 20), ("descriptors", 150), ("kilobytes", 70_000)],
)
def test_lasting_growth_is_found_also_in_a_new_worker(resource, amount):
    first = Usage(0, WRITER, 11, 85, 40_000)
    grown = [
        first._replace(time=t, worker=READER, **{resource: amount}) for t in (1, 2)
    ]

    assert {f"growth of {resource}"} == find(usage=[first, *grown])
    assert set() == find(usage=[first, grown[0], first._replace(time=2, worker=READER)])


def test_the_journal_of_a_killed_worker_is_read(tmp_path):
    journal = Journal(tmp_path, WRITER)
    journal.write("run", 1, False, 9.0)
    journal.write("node", WRITER, "abc", 77)
    journal.write("begin", "a", WRITER, "set", "plain", [1], 1.0)
    journal.write("end", "a", 2.0, "ok", None, [77])
    journal.write("begin", "b", WRITER, "set", "plain", [1], 3.0)
    journal.write("end", "b", 9.1, "ok", None, [77])  # After the run's end.
    with (tmp_path / f"{WRITER}.journal").open("a") as file:
        file.write('["end", "b", 4.')

    calls = read_history(tmp_path).calls

    assert [("ok", ["h0"]), ("killed", [])] == [(c.outcome, c.owners) for c in calls]

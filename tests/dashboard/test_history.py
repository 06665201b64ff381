"""The dashboard's history of a cluster."""

from __future__ import annotations

from base64 import b64decode

import pytest

from meshcache.dashboard.history import COUNTED, RETENTION, MetricHistory
from meshcache.hashing import PARTITIONS
from meshcache.model import Member, NodeId, State
from meshcache.placement.placement import Placement
from meshcache.runtime.metrics.hosts import encode_dead

NOTHING = dict.fromkeys(("near", "host", "peer", "fill", "local", "miss"), 0)


def member(number, store=1, state=State.ALIVE):
    node_id = NodeId(bytes([number]) * 16)
    return Member(node_id, 50 * 10**9, 0, state, f"h:{number}", "h:0", "vm", 64, store)


def told(member, at=0.0, reads=0, loads=0, hottest=()):
    stats = {"reads": NOTHING | {"near": reads}, "loads": loads, "store": {}}
    report = {"process": "web 1", "at": at, "stats": stats, "hottest": hottest}
    return {member.node_id: report | {"arriving": "", "leaving": ""}}


def hot(key, reads):
    return {"cache": "c", "hash": key, "key": key, "partition": 7, "reads": reads}


def all_of(history, **options):
    return history.since(0, "", **{"names": True} | options)


ANN, BOB = member(1), member(2, store=2)


@pytest.fixture
def table():
    return Placement().update([ANN, BOB])


def test_rates_come_from_two_reports_and_the_members_clock(table):
    history = MetricHistory()
    history.add(100.0, [ANN], table, told(ANN, 7.0, reads=500, loads=7))
    history.add(102.0, [ANN], table, told(ANN, 9.0, reads=700, loads=8))
    # This one was late.
    history.add(104.5, [ANN], table, told(ANN, 11.0, reads=900, loads=9))

    moments = [
        dict(zip(("at", *COUNTED), moment, strict=True))
        for moment in all_of(history)["moments"]
    ]
    assert [102.0, 104.5] == [moment["at"] for moment in moments]
    assert [(100.0, 0.5)] * 2 == [(each["near"], each["loads"]) for each in moments]


def test_a_member_that_misses_a_report_keeps_its_rates(table):
    history = MetricHistory()
    history.add(100.0, [ANN], table, told(ANN))
    history.add(101.0, [ANN], table, told(ANN, 1.0, reads=50))
    history.add(102.0, [ANN], table, {})
    history.add(103.0, [ANN], table, told(ANN, 3.0, reads=150))

    assert [50, 50, 50] == [moment[1] for moment in all_of(history)["moments"]]


def test_a_member_that_stays_silent_has_no_rates(table):
    history = MetricHistory()
    history.add(100.0, [ANN], table, told(ANN))
    history.add(101.0, [ANN], table, told(ANN, 1.0, reads=50))
    history.add(102.0, [ANN], table, {})
    history.add(107.0, [ANN], table, {})

    assert [50, 50, 0] == [moment[1] for moment in all_of(history)["moments"]]
    assert all_of(history)["members"][0]["is_silent"]


def test_a_pause_of_the_dashboard_is_no_silence_of_the_members(table):
    history = MetricHistory()
    history.add(100.0, [ANN], table, told(ANN))
    history.add(101.0, [ANN], table, told(ANN, 1.0, reads=50))
    history.add(121.0, [ANN], table, {})
    history.add(122.0, [ANN], table, told(ANN, 22.0, reads=1100))

    assert [50, 50, 50] == [moment[1] for moment in all_of(history)["moments"]]


@pytest.mark.parametrize(("age", "count"), [(12, 1), (RETENTION + 1, 0)])
def test_a_recent_death_from_before_the_first_poll_is_shown(table, age, count):
    history, reports = MetricHistory(), told(ANN)
    facts = {"deaths": {BOB.node_id.hex(): age}, "dead": [encode_dead(BOB)]}
    reports[ANN.node_id]["environment"] = facts

    history.add(1000.0, [ANN], table, reports)

    rows = all_of(history)["members"][1:]
    shown = [(row["name"], row["host"], row["changes"][-1]) for row in rows]
    assert [("process at h:2", "vm at h:2", (988, "dead"))] * count == shown


@pytest.mark.parametrize(("process", "count"), [("meshcache 7", 0), ("celery 7", 1)])
def test_another_dashboard_is_no_member(table, process, count):
    history, observer = MetricHistory(), ANN._replace(weight=0)
    reports = told(observer)
    reports[ANN.node_id]["process"] = process

    history.add(100.0, [observer], table, reports)

    assert count == len(all_of(history)["members"])


def tell_slow_calls(*calls):
    usual = {"seconds": 0.6, "host": "vm at h:9", "host_id": BOB.host_id.hex()}
    slow = [usual | {"hash": f"{place}"} | call for place, call in enumerate(calls)]
    return {node_id: each | {"slow": slow} for node_id, each in told(ANN).items()}


@pytest.mark.parametrize(("name", "label"), [("vm", "vm at h:2"), ("web", "web")])
def test_a_host_has_one_label_in_members_slow_calls_and_delays(table, name, label):
    history, reports = (
        MetricHistory(),
        tell_slow_calls({"age": 1, "waited_for": "owner"}),
    )
    workers = [each._replace(host=name) for each in (member(10, store=2), BOB)]

    history.add(100.0, [ANN, *workers], table, reports)

    shown, home = all_of(history), BOB.host_id.hex()
    assert {label} == {row["host"] for row in shown["members"] if row["home"] == home}
    assert [label] == [call["host"] for call in shown["slow"]]
    assert shown["delays"][home].startswith(f"{label} has kept")


def test_a_slow_call_outlasts_its_killed_worker_for_the_displayed_period(table):
    history, reports = (
        MetricHistory(),
        tell_slow_calls({"age": 1, "waited_for": "load"}),
    )
    for now in 99.0, 100.0:
        history.add(now, [ANN, BOB], table, reports)

    history.add(110.0, [BOB], table, told(BOB))
    assert [11] == [call["age"] for call in all_of(history)["slow"]]
    history.add(100.0 + RETENTION, [BOB], table, told(BOB))
    assert [] == all_of(history)["slow"]


@pytest.mark.parametrize(("own", "others"), [(120, 0), (1, 120)])
def test_a_death_is_dated_by_the_member_that_knew_first(table, own, others):
    history, reports = MetricHistory(), told(ANN)
    reports[ANN.node_id]["environment"] = {"deaths": {BOB.node_id.hex(): others}}
    members = [ANN, BOB._replace(state=State.DEAD)]

    history.add(200.0, members, table, reports, {BOB.node_id: own})

    assert [(50, "alive"), (80, "dead")] == all_of(history)["members"][1]["changes"]


def test_a_move_during_a_pause_of_the_dashboard_gets_no_time(table):
    history = MetricHistory()
    history.add(100.0, [ANN, BOB], table, {})
    history.add(200.0, [ANN], Placement().update([ANN]), {})

    assert all_of(history)["moved"] is None


def test_sessions_show_no_figure_that_only_their_cache_counts(table):
    history, reports = MetricHistory(), told(ANN)
    reports[ANN.node_id]["caches"] = {"(sessions)": {"entries": 7}}
    history.add(100.0, [ANN], table, reports)

    row = all_of(history)["caches"]["(sessions)"]
    assert (7, 0, None) == (row["entries"], row["evictions"], row["misses"])


def test_a_host_that_cannot_be_reached_is_a_warning(table):
    history, reports = MetricHistory(), told(ANN)
    reports[ANN.node_id]["environment"] = {"unreachable": ["web-2"]}
    history.add(100.0, [ANN], table, reports)

    assert ["a member cannot reach web-2"] == all_of(history)["warnings"]


def test_a_page_receives_only_new_data(table):
    history = MetricHistory()
    for second in range(5):
        history.add(100.0 + second, [ANN], table, told(ANN))
    first = all_of(history)

    later = history.since(103.0, first["table"]["epoch"], names=False)

    assert [104.0] == [moment[0] for moment in later["moments"]]
    assert {"epoch"} == set(later["table"])
    assert 2 * PARTITIONS == len(b64decode(first["table"]["owners"]))


def test_member_states_are_kept_for_the_displayed_period(table):
    history = MetricHistory()
    dead = BOB._replace(state=State.DEAD)
    history.add(100.0, [ANN, BOB], table, {})
    history.add(101.0, [ANN, BOB._replace(state=State.SUSPECT)], table, {})
    history.add(102.0, [ANN, dead], table, {})
    rows = all_of(history)["members"]

    assert ["alive", "dead"] == [row["state"] for row in rows]
    assert [(50.0, "alive"), (101.0, "suspect"), (102.0, "dead")] == rows[1]["changes"]

    history.add(103.0, [ANN], table, {})
    assert 2 == len(all_of(history)["members"])
    history.add(103.0 + RETENTION, [ANN], table, {})
    assert 1 == len(all_of(history)["members"])


def test_a_member_that_vanishes_is_shown_as_dead(table):
    history = MetricHistory()
    history.add(100.0, [ANN, BOB], table, told(BOB))
    history.add(101.0, [ANN], table, {})

    assert "dead" == all_of(history)["members"][1]["state"]


def test_keys_are_summed_over_members_and_named_only_if_asked_for(table):
    history = MetricHistory()
    reports = told(ANN, hottest=[hot("x", 50), hot("y", 60)])
    history.add(100.0, [ANN, BOB], table, reports | told(BOB, hottest=[hot("x", 40)]))

    assert ["x", "y"] == [key["key"] for key in all_of(history)["hottest"]]
    hidden = all_of(history, names=False)["hottest"]
    assert ["x", "y"] == [key["hash"] for key in hidden]
    assert not any("key" in key for key in hidden)


def test_partitions_that_changed_hosts_are_counted(table):
    history = MetricHistory()
    history.add(100.0, [ANN, BOB], table, {})
    assert all_of(history)["moved"] is None

    history.add(101.0, [ANN], Placement().update([ANN]), {})

    at, moved = all_of(history)["moved"]
    assert 101.0 == at
    assert PARTITIONS * 0.45 < moved < PARTITIONS * 0.55


def test_departed_observers_are_hidden_but_drained_nodes_are_not(table):
    history, observer = MetricHistory(), ANN._replace(weight=0)
    history.add(100.0, [observer, BOB], table, told(observer))
    assert 2 == len(all_of(history)["members"])

    gone = [m._replace(weight=0, state=State.LEFT) for m in (observer, BOB)]
    history.add(101.0, gone, table, {})

    assert [BOB.node_id.hex()] == [row["id"] for row in all_of(history)["members"]]


def test_cache_figures_count_each_host_once(table):
    history, sibling, old_release = MetricHistory(), member(3), member(4)
    members, reports = [ANN, sibling, BOB, old_release], told(old_release, 9)
    for each, at, loads in (ANN, 2, 11), (sibling, 1, 10), (BOB, 1, 100):
        reports |= told(each, at)
        reports[each.node_id]["caches"] = {"c": {"loads": loads}}
    history.add(100.0, members, table, reports)
    history.add(101.0, members, table, {})

    assert 111 == all_of(history)["caches"]["c"]["loads"]


def test_backups_are_complete_only_while_every_host_says_so(table):
    def poll(*unprotected):
        reports = {}
        for each, count in zip([ANN, BOB], unprotected, strict=False):
            (report,) = told(each).values()
            engine = {"partitions_served": 8192, "partitions_unprotected": count}
            report["stats"]["engine"], report["environment"] = engine, {"replicas": 1}
            reports[each.node_id] = report
        history.add(1.0, [ANN, BOB], table, reports)
        return all_of(history)["backups"]

    history = MetricHistory()
    history.add(0.0, [ANN, BOB], table, told(ANN) | told(BOB))

    assert all_of(history)["backups"] is None
    assert "25.0% of the partitions lack a complete backup" == poll(0, 4096)["text"]
    polls = poll(0, 0), poll(0), poll(0)
    assert [0, 0, 0.5] == [each["share"] for each in polls]


def test_a_burst_of_slow_calls_hides_no_other_cause(table):
    burst = [{"age": n, "waited_for": "owner", "host_id": "bb"} for n in range(48)]
    earlier = {"age": 60, "waited_for": "load", "host_id": "bb"}
    reports = tell_slow_calls(earlier, *burst)
    history = MetricHistory()

    history.add(100.0, [ANN], table, reports)

    assert [*range(29), 60] == [call["age"] for call in all_of(history)["slow"]]

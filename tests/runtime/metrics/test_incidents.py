"""Each incident logs one warning, and normal operation logs none."""

from __future__ import annotations

from meshcache.model import Member, State
from meshcache.runtime.metrics.incidents import IncidentLog
from meshcache.store.counters import Counted
from meshcache.store.layout import Words


def test_only_the_death_of_a_hosts_last_process_is_logged(caplog):
    log = IncidentLog()
    workers = [
        Member(bytes([n]) * 16, 1, 0, State.ALIVE, "a:1", "a:2", f"h{store}", 1, store)
        for n, store in enumerate([1, 2, 3, 3])
    ]
    own_host_id = workers[0].host_id
    for worker in workers:
        log.check_member(worker, own_host_id)
    for worker, state in zip(
        workers, [State.DEAD, State.LEFT, State.DEAD], strict=False
    ):
        log.check_member(worker._replace(state=state), own_host_id)
    assert not caplog.records

    for _ in range(2):
        log.check_member(workers[3]._replace(state=State.DEAD), own_host_id)
    assert 1 == len(caplog.records) == caplog.text.count("'h3'")


def test_each_loss_of_all_other_hosts_is_logged_once(caplog):
    log = IncidentLog()

    for is_cut_off in (False, True, True, False, True):
        log.check_cut_off(is_cut_off=is_cut_off)

    assert 2 == caplog.text.count("refuses incr")


def test_a_host_warns_once_when_it_begins_to_serve_alone(caplog):
    log = IncidentLog()

    for now, gauge in enumerate([0, 1, 1, 0]):
        log.check_counters({"engine": {"serving_alone": gauge}}, now)

    assert 1 == caplog.text.count("serves alone")


def test_repeated_discards_are_one_incident(make_node, caplog):
    node = make_node()
    assert {"outbox_overruns", "outbox_overflows"} <= node.stats()["engine"].keys()
    for _ in range(3):
        node._runtime.store.headers[0][Words.COUNTERS + Counted.RESETS] += 1
        node.stats()

    assert 1 == caplog.text.count("discarded cached entries")


def test_backups_that_never_catch_up_are_reported_once(caplog):
    incidents = IncidentLog()
    for second in range(60):
        engine = {"backups_restarted": second, "backup_lag_ms": 1000 * second}
        incidents.check_counters({"engine": engine}, second)
        assert (second > 30) == caplog.text.count("backups keep starting again")


def test_each_limit_on_the_number_of_hosts_is_logged_once(caplog):
    caplog.set_level("INFO")
    log = IncidentLog()

    for n in range(2, 1200):
        worker = Member(n.to_bytes(16), 1, 0, State.ALIVE, "a:1", "a:2", "h", 1, n // 2)
        log.check_member(worker, None)

    logged = [(record.levelname, record.args[0]) for record in caplog.records]
    assert [("INFO", 49), ("WARNING", 257), ("WARNING", 512)] == logged

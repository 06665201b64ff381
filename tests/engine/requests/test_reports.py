"""A node builds its report outside the engine, once for all concurrent requests."""

from __future__ import annotations

import pytest

from meshcache.engine.effects import Complete, MakeReport
from meshcache.engine.ops import GetReports, ReportMade, Reports
from meshcache.engine.requests.reports import MAX_WAITERS
from meshcache.wire.messages import GetReport, Refused, Report
from meshcache.wire.outgoing import Reply


def ask(seat, world, number=1):
    question = GetReport(number, seat.machine.me.epoch)
    return seat.machine.receive(question, b"route", world._now(seat))


def wanted(effects):
    return sum(isinstance(effect, MakeReport) for effect in effects)


def test_concurrent_requests_share_one_report(world):
    ours = world()
    ours.start(1, hosts=1)
    (seat,) = ours.simulator.running()

    asked = [*ask(seat, ours, 1), *ask(seat, ours, 2)]
    told = seat.machine.request(None, ReportMade(b"{}"), ours._now(seat))

    assert 1 == wanted(asked)
    answers = [effect.message for effect in told if isinstance(effect, Reply)]
    assert [Report(1, b"{}"), Report(2, b"{}")] == answers


def test_a_lost_report_does_not_block_the_next(world):
    ours = world()
    ours.start(1, hosts=1)
    (seat,) = ours.simulator.running()
    for number in range(MAX_WAITERS):
        ask(seat, ours, number)

    ours.simulator.advance(ours.config.request_timeout)

    assert 1 == wanted(ask(seat, ours))


def test_report_requests_over_the_limit_are_refused(world):
    ours = world()
    ours.start(1, hosts=1)
    (seat,) = ours.simulator.running()
    for number in range(MAX_WAITERS):
        ask(seat, ours, number)

    (refused,) = ask(seat, ours, 99)

    assert isinstance(refused.message, Refused)


@pytest.mark.slow
def test_a_node_that_is_slow_to_report_is_omitted_but_not_avoided(world):
    ours = world()
    ours.start(2, hosts=2)
    here, there = ours.simulator.running()
    ours._apply(here, here.machine.request("all", GetReports(), ours._now(here)))
    ours._apply(here, here.machine.request(None, ReportMade(b"1"), ours._now(here)))
    outcomes = []
    take = ours.simulator._on_effect

    def watch(seat, effect, now):
        if isinstance(effect, Complete) and effect.ticket == "all":
            outcomes.append(effect.outcome)
        take(seat, effect, now)

    ours.simulator._on_effect = watch
    ours.simulator.advance_until(lambda: bool(outcomes), within=5.0)

    assert [Reports(((here.machine.me.node_id, b"1"),))] == outcomes
    peer = here.machine.cluster.peers.get(there.machine.me.node_id)
    assert peer.usable

"""No allowed setting lets a host be replaced while it still trusts its entries."""

from __future__ import annotations

from dataclasses import fields

import pytest
from hypothesis import example, given
from hypothesis import settings as limit
from hypothesis import strategies as st

from meshcache import forks
from meshcache.clock import time_of
from meshcache.config import Config, timers
from meshcache.config.membership import Membership
from meshcache.config.setting import Setting
from meshcache.engine.cluster.hosts import CONTACT_SECONDS, MAX_DETECTION_TIME
from meshcache.engine.cluster.liveness import MAX_BUSY_SECONDS
from meshcache.engine.cluster.withdrawal import FIRST_ABSENCE
from meshcache.engine.context import HEARTBEAT_INTERVAL
from meshcache.hashing import PARTITIONS
from meshcache.membership.settings import Settings
from meshcache.operations.remote.writes import LIFETIME
from meshcache.store.coherence.tables import COPY_LEASE_SECONDS
from meshcache.store.recovery.lineage import GAP_MARGIN
from meshcache.store.recovery.outbox import MIN_DETECTION_TIME
from tests.engine.calls import KEYS, OLD, bind, call, settle

RANGES = {spec.name: Setting.of(spec) for spec in fields(Config)}
LOWEST = {spec.name: RANGES[spec.name].low for spec in fields(Membership)}
QUICK = {"probe_interval": 0.1, "probe_timeout": 0.05, "suspicion_alpha": 1}


@st.composite
def draw_settings(draw):
    values = {}
    for spec in fields(Membership):
        ends = RANGES[spec.name].low, RANGES[spec.name].high
        between = st.integers if spec.type == "int" else st.floats
        values[spec.name] = draw(st.sampled_from(ends) | between(*ends))
    values["probe_timeout"] = min(
        values["probe_timeout"], 0.99 * values["probe_interval"]
    )
    return Settings(**values)


@pytest.mark.slow
@limit(max_examples=200)
@given(draw_settings(), st.integers(1, RANGES["max_members"].high))
@example(Settings(**LOWEST), 1)
def test_the_inequalities_hold_for_all_settings(settings, members):
    earliest = min(*settings.suspicion_bounds(members), settings.suspicion_unlinked)

    assert earliest > max(timers.TRUST_SECONDS, COPY_LEASE_SECONDS, CONTACT_SECONDS)
    assert earliest >= MIN_DETECTION_TIME
    assert settings.refutation_time >= timers.CONFIRMATION_SECONDS
    assert settings.detection_time > settings.suspicion_bounds(10)[1]


def test_the_constant_timers_are_in_order():
    longest_write = LIFETIME * RANGES["request_timeout"].high
    verdict_time = Settings.of(Config()).verdict_time

    assert HEARTBEAT_INTERVAL < timers.TRUST_SECONDS <= timers.EARLIEST_VERDICT
    assert max(COPY_LEASE_SECONDS, CONTACT_SECONDS) < timers.EARLIEST_VERDICT
    assert timers.MAX_BACKUP_DELAY < timers.EARLIEST_VERDICT
    assert verdict_time + timers.MAX_CLAIM_DELAY < timers.PATIENT_TIMEOUT
    assert timers.DOUBT_SECONDS < FIRST_ABSENCE
    assert max(longest_write, MAX_DETECTION_TIME) <= round(time_of(GAP_MARGIN) / 1e9)


def test_each_wait_of_a_start_or_a_stop_outlasts_what_it_waits_for():
    t, config = timers, Config()
    handover = t.REPLACEMENT_TIMEOUT + t.HANDOVER_STALL_TIMEOUT + t.SWITCH_SECONDS
    new_host = t.START_DELAY + t.FIRST_PROCESS_HEAD_START + config.request_timeout

    assert t.BOOTSTRAP_TIMEOUT + t.OWNER_TIMEOUT < t.RESTART_TIMEOUT < t.SERVER_PATIENCE
    assert t.PATIENT_TIMEOUT <= config.outage_timeout
    assert t.REBUILD_SECONDS + t.START_TIMEOUT < t.SERVER_PATIENCE
    assert t.START_TIMEOUT + config.request_timeout < forks.MAX_DELAY
    assert new_host < t.REPLACEMENT_TIMEOUT
    assert t.REPLACEMENT_TIMEOUT + t.STOP_TIMEOUT < t.SERVER_PATIENCE
    assert handover + t.CLOSE_TIMEOUT < t.STOP_TIMEOUT
    assert t.MIN_SUSPICION_SECONDS < t.HANDOVER_STALL_TIMEOUT < t.STANDBY_SECONDS


def test_the_verdict_on_a_busy_host_comes_within_the_allowance_for_a_death():
    """It comes after `outage_timeout`, so ordinary writes must not need its Python."""
    verdict = Settings.of(Config()).suspicion_bounds(10)[0] + MAX_BUSY_SECONDS

    assert Config().outage_timeout < verdict
    assert verdict < min(MAX_DETECTION_TIME, timers.MIN_DETECTION_ALLOWANCE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        (3, QUICK),
        (4, QUICK | {"suspicion_beta": 1}),
        pytest.param(
            3,
            QUICK | {"replicas": 1, "request_timeout": 0.05},
            marks=pytest.mark.release,
        ),
    ],
)
def test_a_host_that_wakes_just_after_its_verdict_reads_no_old_value(
    world, hosts, settings
):
    mesh = world(**settings)
    mesh.start(hosts, hosts)
    call(mesh, "host-0", "aset_many", OLD)
    others = mesh.places.keys() - {"host-2"}

    def is_replaced():
        return sum(map(mesh.held, others)) == PARTITIONS

    mesh.simulator.pause(2, 8.0)
    mesh.simulator.advance_until(is_replaced, within=7.0, every=0.05)
    assert [] == call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS, "new"))
    # Its callers run before its engine does.
    reads = [mesh.begin(2, bind(mesh, "aget", key)) for key in KEYS]
    mesh.simulator.advance_until(lambda: all(reads), within=30.0)

    assert ["old"] not in reads
    settle(mesh)

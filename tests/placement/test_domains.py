"""Zones and machines: the setting, what members announce, and the failure domains."""

from __future__ import annotations

from uuid import uuid4

import pytest

from meshcache.config import Config
from meshcache.errors import ConfigError
from meshcache.model import Member, State, make_location, make_node_id
from meshcache.placement.choices import find_domain


def make_members(zones, machines):
    """Return a member for each letter of *zones*, where "-" is none."""
    places = enumerate(zip(zones, machines, strict=True))
    locations = {n: make_location(z.strip("-"), m.encode()) for n, (z, m) in places}
    ids = {n: make_node_id(uuid4().bytes, location=at) for n, at in locations.items()}
    return [Member(ids[n], 1, 0, State.ALIVE, f"h:{n}", "d", "", 1, n) for n in ids]


@pytest.mark.parametrize(
    ("zones", "machines", "domain"),
    [
        ("aab", "xyz", {0, 1}),
        ("aab", "xxx", {0, 1}),
        ("aaa", "xxy", {0, 1}),
        ("aaa", "xxx", {0}),
        ("---", "xyz", {0}),
        ("---", "xxz", {0, 1}),
        ("--a", "xyz", {0}),
        ("aa--", "xyxz", {0, 1, 2}),
    ],
)
def test_a_domain_is_the_zone_and_machine_while_a_host_is_left(zones, machines, domain):
    locations = {m.store: m.location for m in make_members(zones, machines)}

    assert find_domain(locations, 0) == domain


def test_each_host_is_its_own_domain_while_a_location_is_unknown():
    locations = {m.store: m.location for m in make_members("aab", "xyz")}

    assert find_domain(locations | {2: 0}, 0) == {0}


@pytest.mark.parametrize(
    ("given", "zone"),
    [
        ("eu-1a", "eu-1a"),
        (" EU-1A\r\n", "eu-1a"),
        ("", ""),
        (None, ""),
        ("Köln 2", "köln 2"),
    ],
)
def test_a_zone_is_read_as_people_type_it(given, zone):
    assert Config(zone=given).zone == zone
    assert Config.load({"MESHCACHE_ZONE": given or ""}).zone == zone


@pytest.mark.parametrize(
    "zone", ["a" * 65, "a\x1b[2J", "a\nb", "$(ZONE)", '"a"', "\udc80"]
)
def test_an_invalid_zone_is_refused(zone):
    with pytest.raises(ConfigError, match="MESHCACHE_ZONE"):
        Config.load({"MESHCACHE_ZONE": zone})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zones", "machines", "replicas", "shares"),
    [
        ("aaab", "wxyz", 1, ["75%"]),
        ("----", "xxxz", 1, ["75%"]),
        ("aaab", "wxyz", 0, []),
        ("aab", "xyz", 1, []),
        ("aaaa", "wxyz", 1, []),
    ],
)
def test_a_zone_whose_backups_crowd_the_rest_is_reported(
    zones, machines, replicas, shares
):
    checks = pytest.importorskip("meshcache.cli.checks")
    reports = [{"environment": {"replicas": replicas}}]

    found = checks.check_zones(make_members(zones, machines), reports)
    assert [problem.message.split(" has ")[1][:3] for problem in found] == shares

"""A stopping host says so when its handover is at risk."""

from __future__ import annotations

import pytest

from meshcache.lifecycle import member

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("reason", [None, "is quick", "has backups", "other server"])
def test_a_slow_handover_warns_before_apache_kills_it(
    make_node, monkeypatch, caplog, reason
):
    monkeypatch.setattr(member, "is_mod_wsgi", lambda: reason != "other server")
    monkeypatch.setattr(member, "APACHE_WARNING_DELAY", 60 * (reason == "is quick"))
    apart = {"host_lane": False, "replicas": int(reason == "has backups")}
    first, second = make_node(**apart), make_node(**apart)
    for node in first, second:
        node.wait_ready(peers=1)
    values = dict.fromkeys(range(200), "kept")
    first.cache("c").set_many(values)

    first.stop()

    assert (reason is None) == caplog.text.count("Apache allows 3 s")
    assert values == second.cache("c").get_many(values)

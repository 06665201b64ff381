"""Entries with many tags cross hosts and releases."""

from __future__ import annotations

import pytest

from tests.releases import test_upgrade
from tests.releases.test_upgrade import CHECKOUT, settle

pytestmark = test_upgrade.pytestmark
previous, start = test_upgrade.previous, test_upgrade.start

TAGS = "[f't{number}' for number in range(1000)]"
READ = "[sorted(set(read(name)), key=str) for name in ('set', 'tagged', 'cleared')]"


def write_wide(application):
    """Replace plain values by wide ones, in each way of writing."""
    application("write('set', 'plain'), write('cleared', 'plain'), write('kept', 1)")
    application(f"write('set', 'wide', tags={TAGS})")
    application(
        f"caches['cleared'].set_many(dict.fromkeys(range(60), 'wide'), tags={TAGS})"
    )
    load = f"caches['tagged'].get_or_load(key, lambda: 'wide', tags={TAGS})"
    assert ["wide"] * 60 == application(f"[{load} for key in range(60)]")


def invalidate(application):
    application("[each.invalidate_tags('t999') for each in caches.values()]")


@pytest.mark.release
def test_wide_entries_survive_a_handover_and_a_lost_host(start, previous):
    options = {"own_host": True, "replicas": 1}
    first, second = start(CHECKOUT, **options), start(previous, **options)
    settle(first, second)
    write_wide(first)
    third = start(CHECKOUT, **options)
    settle(first, second, third)
    second.stop()
    settle(first, third)

    first.process.kill()

    third.expect(READ, [["wide"]] * 3, 60)
    settle(third)
    invalidate(third)
    assert [[None]] * 3 == third(READ)

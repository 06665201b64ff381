"""The stories cover every operation, and the visitors notice every kind of harm."""

from __future__ import annotations

import time

import pytest

from tests.days.day import describe_cache_times
from tests.days.machines import PageError
from tests.days.operations import STEPS
from tests.days.stories import CHOICES, generate_story, parse_story
from tests.days.visitors import Record, Visitor

SEEDS = range(1, 61)


def test_a_story_can_be_repeated_from_its_seed_or_its_text():
    for seed in SEEDS:
        assert generate_story(seed) == parse_story(str(generate_story(seed)))


def test_sixty_days_contain_every_step():
    names = {step.name for seed in SEEDS for step in generate_story(seed).steps}
    assert STEPS.keys() == names


@pytest.mark.parametrize(
    "name", ["signal_gap_ms", "start_gap_ms", "start_order", "import_seconds"]
)
def test_sixty_days_give_several_hosts_every_timing(name):
    setups = [generate_story(seed).setup for seed in SEEDS]
    found = {getattr(each, name) for each in setups if each.hosts > 1}
    assert set(CHOICES[name]) == found


def test_the_report_has_the_time_inside_cache_calls():
    record = Record()
    record.add_cache_times("page", {"cache_time": [0.25, "count"]}, {"result": None})
    record.add_cache_times("job", {"error": "late", "cache_time": [2, "log_out"]})

    expected = "2.25 s in 2 cache calls, 1 over 0.5 s; longest 2.00 s (job log_out)"
    assert expected == describe_cache_times(record.cache_times[0])


class Shop:
    """The site's pages on dictionaries. It confirms the page *ignored* and skips it."""

    def __init__(self, ignored=None):
        self.sessions, self.prices, self.counters = {}, {}, {}
        self.ignored, self.logins = ignored, 0

    def call(self, name, *arguments):
        return 1 if name == self.ignored else getattr(self, name)(*arguments)

    def log_in(self, count):
        keys = [str(self.logins + number) for number in range(count)]
        self.logins += count
        self.sessions |= dict.fromkeys(keys, 1)
        return keys

    def log_out(self, keys):
        self.sessions = {key: 1 for key in self.sessions if key not in keys}

    def read_sessions(self, _keys):
        return self.sessions

    def store_prices(self, _name, keys, price, _tag):
        self.prices |= dict.fromkeys(keys, price)

    def read_prices(self, _name, _keys):
        return self.prices

    def delete_prices(self, _name, keys):
        self.prices = {k: price for k, price in self.prices.items() if k not in keys}

    def invalidate_tag(self, name, tag):
        self.delete_prices(name, [key for key in self.prices if key.startswith(tag)])

    def clear_prices(self, _name):
        self.prices = {}

    def create_counter(self, key):
        self.counters[key] = 0
        return True

    def count(self, key):
        if key not in self.counters:
            raise PageError("no such key")
        self.counters[key] += 1
        return self.counters[key]


def browse(shop, record, meanwhile=lambda: None):
    visitor = Visitor("ann", record, seed=1)
    visitor.fill(shop.call)
    meanwhile()
    visitor.audit(shop.call)
    for _ in range(300):
        visitor.visit(shop.call)
    return " ".join(text for _, text in record.harms)


def test_a_correct_site_harms_nobody():
    assert "" == browse(Shop(), Record())


@pytest.mark.parametrize(
    "page", ["log_out", "delete_prices", "invalidate_tag", "clear_prices"]
)
def test_a_lost_removal_is_harm_even_where_loss_is_allowed(page):
    record = Record()
    record.lossy_until = float("inf")
    assert f"STALE after {page}" in browse(Shop(ignored=page), record)


def test_a_lost_increment_is_harm():
    assert "a counter was 0 instead of 1" in browse(Shop(ignored="count"), Record())


@pytest.mark.parametrize("is_allowed", [False, True])
@pytest.mark.parametrize("kind", ["sessions", "prices", "counters"])
def test_a_lost_entry_is_harm_unless_it_is_allowed(kind, is_allowed):
    shop, record = Shop(), Record()

    def lose_entries():
        getattr(shop, kind).clear()
        if is_allowed:
            record.lossy_until = time.monotonic()

    assert is_allowed == (not browse(shop, record, lose_entries))

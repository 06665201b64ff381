"""What an operator sees of real failures, on a desktop and on a phone at once."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest
from click.testing import CliRunner

from meshcache.cli import main
from meshcache.membership.machine import Swim
from tests.dashboard.shops import run_worker
from tests.processes.conftest import Agents

expect = pytest.importorskip("playwright.sync_api").expect

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCREENS = {"width": 1280, "height": 900}, {"width": 360, "height": 740}
PATIENCE_MS = 40_000
NO_BACKUPS = "nothing has a backup, because there is only one host"


@pytest.fixture
def agents(tmp_path, monkeypatch):
    """Child processes, whose cluster is that of the commands."""
    found = Agents(tmp_path)
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHCACHE_CLUSTER", found.cluster)
    yield found
    found.close()


@pytest.fixture
def open_pages(browser):
    """Open an address on each screen, and fail if a script raises."""
    errors = []
    with ExitStack() as stack:

        def show(url):
            pages = [stack.enter_context(browser.new_page(viewport=s)) for s in SCREENS]
            for page in pages:
                page.on("pageerror", errors.append)
                page.goto(url)
                page.wait_for_selector("#members tr")
            return pages

        yield show
    assert [] == errors


@contextmanager
def run_dashboard(port=0):
    """Yield the process of `meshcache dashboard`, and its address."""
    line = [sys.executable, "-m", "meshcache", "dashboard", "--bind", str(port)]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, re.search(r"http://\S+", process.stdout.readline())[0]
        finally:
            process.kill()


def expect_status(pages, text, kind):
    for page in pages:
        expect(page.locator("#news")).to_contain_text(text, timeout=PATIENCE_MS)
        expect(page.locator("#news")).to_have_class(kind, timeout=PATIENCE_MS)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def ask_about_backups(agent):
    """Return what `status`, `doctor` and the metrics say."""
    status = CliRunner().invoke(main, ["status"]).stdout
    doctor = json.loads(CliRunner().invoke(main, ["doctor", "--json"]).stdout)
    return (
        re.findall(r"Backups: (.*)\.", status),
        [each["message"] for each in doctor["problems"] if each["check"] == "backups"],
        agent.ask("stats")["engine"]["partitions_unprotected"],
    )


@pytest.mark.parametrize(
    "is_real", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_death_becomes_old_news_but_the_lack_of_backups_does_not(  # noqa: PLR0917
    agents, make_node, serve, open_pages, monkeypatch, until, is_real
):
    (survivor,) = agents.start(1)
    observer = make_node(cluster=agents.cluster, observer=True, host_lane=False)
    with serve(observer) as url:
        pages = open_pages(url)
        expect_status(pages, re.compile("^2 members on 1 host$"), "")
        assert ([], [], 0) == ask_about_backups(survivor)

        (victim,) = agents.spawn()
        victim.ask("start", host_lane=False)
        expect_status(pages, "every partition has a complete backup", "")
        victim.kill()
        expect_status(pages, f"died in the last minute; {NO_BACKUPS}", "bad")

    if is_real:
        time.sleep(120)
    else:
        get_time = Swim.get_state_time
        monkeypatch.setattr(Swim, "get_state_time", lambda *a: get_time(*a) - 120)
    with serve(observer) as url:
        pages = open_pages(url)
        for page in pages:
            assert f"2 members on 1 host; {NO_BACKUPS}" == page.inner_text("#news")
            assert "warn" == page.get_attribute("#news", "class")
            assert "2 min ago" in page.inner_text("#members .gone")
        # A command leaves out a member whose report is late.
        expected = [NO_BACKUPS], [NO_BACKUPS], 16384
        until(lambda: expected == ask_about_backups(survivor), 30)

        survivor.kill()
        expect_status(pages, "No host is running; 2 members on", "bad")


def test_a_wait_for_a_load_is_listed_above_the_calls_of_an_earlier_pause(
    agents, make_node, serve, open_pages, until
):
    waiter, loader, sibling = agents.start(3, hosts=2, request_timeout=5)
    for agent in waiter, sibling:
        agent.ask("call", "by_caller", 0)
    with loader.stopped():
        waiter.tell("load", "by_caller", [*range(100, 140)], 40)
        sibling.tell("load", "by_caller", [*range(200, 240)], 40)
        time.sleep(0.6)
    waiter.answer()
    sibling.answer()
    # The waiter's host owns the key, so that only the loader is on the other one.
    far = loader.ask("about")
    owners = ((k, waiter.ask("owner_of", "slow", k, 1)) for k in range(300, 400))
    key = next(key for key, owner in owners if owner != far["node_id"])
    loader.tell("call", "slow", key, 1)
    until(lambda: agents.loads()[str(key)])
    waiter.ask("call", "slow", key, 1)

    with serve(make_node(cluster=agents.cluster, observer=True)) as url:
        for page in open_pages(url):
            newest = page.locator("#slow tr").first
            shown = re.compile(
                rf"^slow.*load.* at {far['address']}.*(now|s ago)", re.DOTALL
            )
            expect(newest).to_have_text(shown, use_inner_text=True)
            assert 30 == page.locator("#slow tr").count()
            assert re.match(r"Showing 30 of \d+ slow", page.inner_text("#slow-note"))
    assert "newest first" in CliRunner().invoke(main, ["status", "--slow"]).stderr


@pytest.mark.release
def test_the_first_wait_of_a_stopped_worker_is_shown_through_a_later_pause(
    agents, open_pages, until
):
    waiter, loader, *siblings = agents.start(5, hosts=2, request_timeout=5)
    far = loader.ask("about")
    callers = [*siblings[::2]]
    owners = {k: callers[0].ask("owner_of", "slow", k, 2) for k in range(300, 340)}
    near = {each.ask("about")["node_id"] for each in (waiter, *callers)}
    key = next(key for key, owner in owners.items() if owner in near)
    loader.tell("call", "slow", key, 2)
    until(lambda: agents.loads()[str(key)])
    waiter.ask("call", "slow", key, 2)
    waiter.ask("stop")
    for caller in callers:
        caller.ask("call", "by_caller", 0)
    with loader.stopped(), siblings[1].stopped():
        for first, caller in zip((100, 200), callers, strict=True):
            caller.tell("load", "by_caller", [*range(first, first + 60)], 60)
        time.sleep(0.6)
    for caller in callers:
        caller.answer()

    with run_dashboard() as (_, url):
        for page in open_pages(url):
            expect(page.locator("#slow tr")).to_have_count(30, timeout=PATIENCE_MS)
            wait = page.locator("#slow tr", has=page.locator("[title$='|slow']"))
            expect(wait.filter(has_text="load")).to_have_count(1)
            label = wait.filter(has_text="load").locator("td:nth-child(4) small")
            assert far["address"].partition(":")[0] in label.inner_text()
            assert label.inner_text().partition(",")[0] in page.inner_text("#hosts")


@pytest.mark.release
def test_a_dashboard_shows_a_death_from_before_its_start_but_no_other_dashboard(
    agents, open_pages, until
):
    survivor, victim = agents.start(2, hosts=2)
    address = victim.ask("about")["address"]
    victim.kill()
    until(lambda: 1 == len(survivor.ask("about")["alive"]), 30)
    time.sleep(12)  # Gossip about the death has ended by then.

    with run_dashboard(), run_dashboard() as (_, url):
        pages = open_pages(url)
        death = rf"^1 member on 1 host; 1 member on \S+ at {address} died in the last"
        expect_status(pages, re.compile(death), "bad")
        for page in pages:
            assert f"process at {address}" in page.inner_text("#members .gone")


@pytest.mark.release
def test_a_late_dashboard_blames_the_busy_table(agents, tmp_path, open_pages):
    pytest.importorskip("django")
    with run_worker(tmp_path, "web-1") as worker:
        worker("create")
        worker("trade 6")

        with run_dashboard() as (_, url):
            for page in open_pages(url):
                losses = page.locator("#losses tr")
                expected = re.compile(r"shop:offer.*shop_stock\s*360$")
                expect(losses).to_have_text([expected], timeout=PATIENCE_MS)
                notices = page.locator("#tables tr", has_text="shop_notice")
                expect(notices.locator("td").last).to_have_text("6")


def test_a_dashboard_that_hangs_or_restarts_leaves_no_page_looking_live(
    agents, open_pages
):
    agents.start(1)
    with run_dashboard() as (process, url):
        pages = open_pages(url)
        expect_status(pages, "1 member on 1 host", "")

        process.send_signal(signal.SIGSTOP)
        expect_status(pages, "not responding; retrying. These figures are from", "bad")
        for page in pages:
            page.keyboard.press("t")  # This draws the page again.
            assert "not responding" in page.inner_text("#news")
            expect(page.locator("section").first).to_have_css("filter", "grayscale(1)")
            expect(page.locator("#when")).to_have_text(re.compile(r"until \d+ s ago"))

        process.send_signal(signal.SIGCONT)
        expect_status(pages, "1 member on 1 host", "")

    with run_dashboard(re.search(r":(\d+)/", url)[1]):
        expect_status(pages, "This address is no longer valid", "bad")

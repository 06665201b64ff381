"""The page in a real browser: rendering, keyboard use and small screens."""

from __future__ import annotations

import shutil

import pytest

from meshcache.runtime.metrics.calls import SlowCall

playwright = pytest.importorskip("playwright.sync_api")

pytestmark = pytest.mark.slow

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")

RECORD_STATUS_LINES = """
    window.said = new Set();
    const note = () => said.add(document.querySelector("#news")?.textContent);
    new MutationObserver(note).observe(document, { subtree: true, childList: true });
"""


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip("no browser on this machine: apt-get install chromium")
    with playwright.sync_playwright() as run:
        chromium = run.chromium.launch(executable_path=CHROMIUM)
        yield chromium
        chromium.close()


@pytest.fixture
def open_page(browser, pair, serve):
    """Open the dashboard of two hosts, and fail if the browser complains."""
    complaints = []
    with serve(pair[0]) as url:

        def show(**options):
            page = browser.new_page(**options)
            page.on("console", lambda message: complaints.append(message.text))
            page.on("pageerror", lambda error: complaints.append(str(error)))
            page.set_default_timeout(10_000)
            page.goto(url)
            page.wait_for_selector("#members tr")
            return page

        yield show
        for context in browser.contexts:
            context.close()
    assert [] == complaints


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_page_shows_the_members_in_the_system_theme(open_page, pair, scheme):
    page = open_page(color_scheme=scheme)

    rows = page.locator("#members button").all()
    assert {node.me.node_id.hex() for node in pair} == {
        row.get_attribute("data-key") for row in rows
    }
    assert page.inner_text("#news").startswith("2 members on 2 hosts")
    assert scheme == page.evaluate("document.documentElement.dataset.theme")


def test_the_page_shows_no_status_before_the_first_poll(browser, full_solo, serve):
    page = browser.new_page()
    page.add_init_script(RECORD_STATUS_LINES)
    with serve(full_solo) as url:
        page.goto(url)
        page.wait_for_selector("#members tr")
        said = page.evaluate("[...window.said].filter(Boolean)")
        page.close()

    assert ["Looking for the cluster", "1 member on 1 host"] == said


def test_the_page_works_with_the_keyboard(open_page, until):
    page = open_page()
    until(lambda: page.evaluate("state.moments.length") > 2)

    page.keyboard.press("t")
    assert "dark" == page.evaluate("document.documentElement.dataset.theme")
    page.keyboard.press("p")
    assert "true" == page.get_attribute("#pause", "aria-pressed")

    page.focus("#reads")
    page.keyboard.press("ArrowLeft")
    assert 1 == page.locator("#reads .cross").count()
    page.keyboard.press("Escape")
    assert 0 == page.locator("#reads .cross").count()

    page.focus("#hosts button")
    page.keyboard.press("Enter")
    assert "true" == page.get_attribute("#hosts button", "aria-pressed")
    assert page.evaluate("document.activeElement.closest('#hosts') !== null")


def test_the_status_names_the_host_of_dead_workers(open_page):
    status = open_page().evaluate("""() => {
        const death = { state: "dead", host: "web-7", changes: [[state.now, "dead"]] };
        const members = state.members;
        state.members = [...members, ...members.map(m => ({ ...m, ...death }))];
        drawSummary();
        state.members = members;
        return document.querySelector("#news").textContent;
    }""")

    assert "; 2 members on web-7 died in the last minute" in status


@pytest.mark.release
def test_the_status_says_whether_the_backups_are_complete(
    browser, serve, make_standing
):
    host = {"host_lane": False, "replicas": 1}
    first, second = make_standing(host, host)
    with serve(first) as url, browser.new_page() as page:
        page.goto(url)
        news = playwright.expect(page.locator("#news"))
        news.to_contain_text("every partition has a complete backup", timeout=30_000)
        second.stop()
        news.to_contain_text("100.0% of the partitions lack", timeout=30_000)


def test_the_page_fits_a_phone(open_page):
    page = open_page(viewport={"width": 360, "height": 740})

    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_members_are_grouped_by_host(open_page):
    rows = open_page().locator("#members tr")

    assert ["group", "", "group", ""] == rows.evaluate_all(
        "r => r.map(e => e.className)"
    )


def test_caches_are_summed_over_hosts_and_sortable(open_page, pair):
    for first, node in enumerate(pair):
        for key in range(first, 10, 2):
            node.cache("<b>cold</b>").get_or_load(key, int)
            node.cache("warm").get_or_load(first, int)
    page = open_page()
    names, ratios, loads = (
        playwright.expect(page.locator(f"#caches td:nth-child({n})")) for n in (1, 2, 7)
    )

    page.click("#columns [data-key=loads]")
    loads.to_have_text(["10", "2"])
    names.to_have_text(["<b>cold</b>", "warm"])
    page.keyboard.press("Enter")
    ratios.to_have_text(["80.0 %", "0.0 %"])
    assert "Loads" == page.inner_text("[aria-sort=ascending]")


@pytest.mark.parametrize("width", [360, 1400])
def test_the_reads_chart_ends_above_its_legend_when_first_drawn(open_page, width):
    page = open_page(viewport={"width": width, "height": 900})

    assert page.evaluate("""() => {
        $("tiers").replaceChildren();  // As before the first poll.
        draw();
        const bottom = $("reads").lastChild.getBoundingClientRect().bottom;
        return bottom <= $("tiers").getBoundingClientRect().top;
    }""")


def test_changes_and_slow_calls_fit_a_phone_with_a_long_name(open_page, pair):
    cache, slow = pair[0].cache("<i>" + "x" * 120), pair[1].me
    cache.delete_many(range(77))
    call = 0.9, "set", cache.name, None, "reader", "<web-2>", slow.host_id.hex()
    cache.region.bind().calls.add_slow(SlowCall(*call))
    page = open_page(viewport={"width": 360, "height": 740})

    row = page.locator("#changes tr", has_text=cache.name)
    playwright.expect(row.locator("td").nth(4)).to_have_text("77")
    playwright.expect(page.locator("#delays")).to_contain_text("<web-2> has kept 1")
    assert "kept others waiting" in page.inner_text("#news")
    assert cache.name in page.inner_text("#slow")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

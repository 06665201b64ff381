"""The page in a real browser: rendering, keyboard use and small screens."""

from __future__ import annotations

import socket
from threading import Thread

import pytest

from meshcache.dashboard.asgi import Dashboard
from meshcache.runtime.metrics.calls import SlowCall

playwright = pytest.importorskip("playwright.sync_api")

pytestmark = pytest.mark.slow

RECORD_STATUS_LINES = """
    window.said = new Set();
    const note = () => said.add(document.querySelector("#news")?.textContent);
    new MutationObserver(note).observe(document, { subtree: true, childList: true });
"""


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
    page.keyboard.press("P")
    assert "true" == page.get_attribute("#pause", "aria-pressed")
    assert page.inner_text("#news").startswith("Paused. These figures are from")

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
    playwright.expect(page.locator("#delays")).to_contain_text(
        f"{slow.address} has kept 1"
    )
    assert "kept others waiting" in page.inner_text("#news")
    assert cache.name in page.inner_text("#slow")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_a_selected_hash_stays_selected_while_calls_arrive(open_page, pair, name):
    def add_call(digest, seconds):
        call = SlowCall(seconds, "read", name, digest, "local", None, None)
        pair[0].cache(name).region.bind().calls.add_slow(call)
        playwright.expect(page.locator("#slow code").first).to_have_text(digest)

    page = open_page()
    add_call("6406c514bc877d32", 0.2)
    page.locator("#slow code").first.dblclick()
    add_call("00000000000000aa", 0.3)

    assert "6406c514bc877d32" == page.evaluate("getSelection().toString()").strip()


def test_a_tap_on_the_chart_selects_a_time_until_a_tap_elsewhere(open_page, until):
    page = open_page(viewport={"width": 360, "height": 740}, has_touch=True)
    until(lambda: page.evaluate("state.moments.length") > 2)

    page.tap("#reads", position={"x": 60, "y": 60})
    polled = page.evaluate("state.polled")
    page.wait_for_selector("#reads .cross", state="attached")
    until(lambda: page.evaluate("state.polled") > polled)

    assert 1 == page.locator("#reads .cross").count()
    assert "s ago" in page.inner_text("#tiles")
    page.tap("#cluster")
    assert 0 == page.locator("#reads .cross").count()


def test_long_names_that_differ_at_their_ends_look_different(open_page, pair, name):
    for end in "ab":
        pair[0].cache(name + "x" * 200 + end).get(1)
    page = open_page(viewport={"width": 360, "height": 740})

    names = page.locator("#caches td:first-child div", has_text=name)
    playwright.expect(names).to_have_count(2)
    assert 2 == len({*names.all_inner_texts()})
    assert names.evaluate_all("all => all.every(e => e.scrollHeight <= e.clientHeight)")


def test_a_cache_without_reads_is_last_by_hit_ratio(open_page, pair):
    pair[0].cache("unread").set(1, 1)
    pair[0].cache("read").get(1)
    page = open_page()

    for _ in "descending", "ascending":
        page.click("#columns [data-key=ratio]")
        ratios = page.locator("#caches td:nth-child(2)")
        playwright.expect(ratios.last).to_have_text("\N{EN DASH}")
        playwright.expect(ratios.first).to_contain_text("%")


def test_an_address_with_a_password_shows_the_data(browser, full_solo):
    uvicorn = pytest.importorskip("uvicorn")
    app = Dashboard(lambda: full_solo, token="tea")
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    thread = Thread(target=server.run, args=([listener],))
    thread.start()
    try:
        with browser.new_page() as page:
            page.goto(f"http://user:tea@127.0.0.1:{port}/")
            playwright.expect(page.locator("#news")).to_have_text("1 member on 1 host")
    finally:
        app._pages._watch.stop()
        server.should_exit = True
        thread.join()

"""The commands, the page and the metrics name the write that ends a shop's results."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

import meshcache
from meshcache.cli import main
from tests.conftest import _standing_nodes, new_cluster
from tests.dashboard.shops import run_worker

pytest.importorskip("django")

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CARD, PAGE = "memoize|shop:product_card", "memoize|shop:category_page"


@pytest.fixture(scope="module")
def observer(tmp_path_factory):
    """A node on the first of two hosts. The second has sold twice, and renamed once."""
    folder = tmp_path_factory.mktemp("shop")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("MESHCACHE_RUNTIME_DIR", str(folder))
        patch.setenv("MESHCACHE_CLUSTER", new_cluster())
        reader = stack.enter_context(run_worker(folder, "web-1"))
        writer = stack.enter_context(run_worker(folder, "web-2"))
        writer("create")
        writer("join 0")
        reader("join 1")
        writer("join 1")
        for write in "sell", "sell", "rename":
            reader("browse 0")
            writer(write)
        reader("browse 0")
        place = str(folder / "web-1")
        with meshcache.Node(observer=True, arena_dir=place) as node, _standing_nodes():
            yield node.wait_ready()


def invoke(*line):
    result = CliRunner().invoke(main, line, catch_exceptions=False)
    assert 0 == result.exit_code, result.output
    return result.output


@pytest.mark.usefixtures("observer")
def test_the_command_names_the_table_and_the_functions_that_it_empties():
    found = json.loads(invoke("invalidations", "--json"))
    text = invoke("invalidations", "card")

    losses = [(x["function"], x["name"], x["results"]) for x in found["losses"]]
    expected = [
        (CARD, "shop_stock", 20),
        (PAGE, "shop_stock", 2),
        (CARD, "shop_product", 1),
        (PAGE, CARD, 1),
    ]
    assert expected == [loss for loss in losses if loss[2]]
    assert [
        # A listed table is recorded early, so the commit that fills it counts too.
        {"table": "shop_product", "invalidations": 2, "functions": [PAGE, CARD]},
        {"table": "shop_stock", "invalidations": 2, "functions": [PAGE, CARD]},
    ] == found["tables"]
    assert [{"function": PAGE, "scopes": ["language"]}] == found["scopes"]
    assert re.search(r"product_card +20 +a write to the table shop_stock", text)
    assert "secret" not in text + json.dumps(found)


@pytest.mark.usefixtures("observer")
def test_caches_counts_the_lost_results_and_points_to_their_cause():
    rows = json.loads(invoke("caches", "--json"))

    assert {CARD, PAGE} == rows.keys()
    assert 3 == rows[PAGE]["invalidations"]
    assert "shop_stock. `meshcache invalidations` lists" in invoke("caches")


@pytest.mark.usefixtures("observer")
def test_explain_shows_all_that_would_end_an_entry():
    card = json.loads(invoke("explain", "--json", "--literal", CARD, "(3,)"))
    page = json.loads(invoke("explain", "--json", "--literal", PAGE, "(0,)"))

    assert ["shop_product", "shop_stock"] == card["tables"] == page["tables"]
    assert ["Product (by arguments)"] == card["models"]
    assert ([], ["language"]) == (card["scopes"], page["scopes"])
    assert f"{CARD}|1 (3,)" in page["calls"]
    assert [] == card["tags"] == page["tags"]


def test_the_metrics_of_a_host_have_its_losses_and_scopes(observer):
    prometheus = pytest.importorskip("prometheus_client")
    from meshcache.exporters.prometheus import MeshCacheCollector

    registry = prometheus.CollectorRegistry()
    registry.register(MeshCacheCollector(lambda: observer))
    read = registry.get_sample_value
    card = {"cache": "memoize", "function": "shop:product_card"}
    page = {"cache": "memoize", "function": "shop:category_page"}

    cause = {"kind": "table", "source": "shop_stock"}
    assert 20 == read("meshcache_cache_lost_results_total", card | cause)
    assert 1 == read("meshcache_cache_scopes", page | {"scope": "language"})
    # The other host has written.
    assert 0 == read("meshcache_table_invalidations_total", {"table": "shop_stock"})


@pytest.mark.parametrize("width", [360, 1280])
def test_the_page_names_the_table(observer, browser, serve, width):
    viewport = {"width": width, "height": 740}
    with serve(observer) as url, browser.new_page(viewport=viewport) as page:
        page.goto(url)
        loss = page.inner_text("#losses tr").split()
        table = page.inner_text("#tables tr:last-child").split()

        assert ("shop:product_card", "shop_stock", "20") == (loss[0], *loss[-2:])
        assert ("shop_stock", "2") == (table[0], table[-1])
        assert "memoize|" not in page.inner_text("#tables")
        assert "language" in page.inner_text("#scopes")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

"""The exporter and the alert rules, checked by Prometheus itself."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

import pytest

pytest.importorskip("prometheus_client")
pytest.importorskip("gunicorn")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not shutil.which("promtool"), reason="apt-get install prometheus"
    ),
]

HERE = Path(__file__).parent
RULES = HERE.parents[1] / "demos" / "prometheus" / "alerts.yml"


def test_alerts_fire_and_use_exported_metrics(full_solo):
    from meshcache.exporters.prometheus import MeshCacheCollector

    full_solo.cache("c").get(1)
    families = MeshCacheCollector(lambda: full_solo).collect()
    exported = {sample.name for family in families for sample in family.samples}

    assert set(re.findall(r"meshcache_\w+", RULES.read_text())) <= exported
    for verb, path in ("check", RULES), ("test", RULES.with_stem("alerts_test")):
        subprocess.run([shutil.which("promtool"), verb, "rules", path], check=True)


def fetch(port, path):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read()


@pytest.fixture
def ports(tmp_path, cluster, free_port):
    """Start gunicorn, and a Prometheus that scrapes it."""
    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:

        def start(*command, **options):
            process = stack.enter_context(
                subprocess.Popen(command, cwd=tmp_path, **options)
            )
            stack.callback(process.terminate)

        web, api, fd = listener.getsockname()[1], free_port(), listener.fileno()
        job = {"job_name": "shop", "scrape_interval": "500ms"}
        job["static_configs"] = [{"targets": [f"127.0.0.1:{web}"]}]
        (tmp_path / "config.yml").write_text(json.dumps({"scrape_configs": [job]}))
        start(
            *("prometheus", "--config.file=config.yml", "--storage.tsdb.path=data"),
            f"--web.listen-address=127.0.0.1:{api}",
        )
        settings = {"MESHCACHE_CLUSTER": cluster, "MESHCACHE_RUNTIME_DIR": tmp_path}
        settings["MESHCACHE_LINGER"] = "600"  # The default; the suite turns it off.
        start(
            *(sys.executable, "-m", "gunicorn", "--workers=4", f"--bind=fd://{fd}"),
            *("--max-requests=50", "--preload", f"--chdir={HERE}", "scraped_app:app"),
            pass_fds=[fd],
            env=os.environ | settings,
        )
        yield web, api


@pytest.mark.release
def test_totals_match_the_requests_while_workers_are_replaced(ports, until):
    web, api = ports

    def query(expression):
        time.sleep(0.1)
        try:
            answer = json.loads(fetch(api, f"/api/v1/query?query={quote(expression)}"))
        except (ConnectionRefusedError, ValueError):  # It is still starting.
            return []
        return [float(each["value"][1]) for each in answer["data"]["result"]]

    def latest(metric):
        return query(f"sum(last_over_time(meshcache_{metric}[1h]))")

    workers = set()
    with ThreadPoolExecutor(4) as pool:
        for total in range(100, 700, 100):
            workers.update(pool.map(lambda n: fetch(web, f"/{n % 20}"), range(100)))
            until(lambda total=total: latest("reads_total") == [total], 60)

    assert len(workers) >= 12
    price = '_total{cache="shop",function="price"}'
    until(
        lambda: (
            sum(latest(f"cache_hits{price}") + latest(f"cache_misses{price}")) == 600
        )
    )
    assert [20] == latest(f"cache_loads{price}")
    everything = quote('{__name__=~"meshcache_.*_total"}[1h]')
    history = json.loads(fetch(api, f"/api/v1/query?query={everything}"))["data"][
        "result"
    ]
    assert len(history) > 100
    for series in history:
        values = [float(value) for _, value in series["values"]]
        assert sorted(values) == values, series["metric"]

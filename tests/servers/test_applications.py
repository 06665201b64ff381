"""Real applications give the same answers on meshcache as on Redis.

Each runs on two hosts of two gunicorn workers. Between the two runs only the backend's
name and the `MESHCACHE_*` variables change. The hosts are on loopback, each with its
own runtime directory and store.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

requests = pytest.importorskip("requests")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.processes,
    pytest.mark.timeout(900),
]

APPLICATIONS = Path(__file__).parent / "applications"
PATIENCE = 120
GUNICORN = f"gunicorn --workers 2 --preload --timeout {PATIENCE}"
VISITORS = 10
CRAWLED_PAGES = 400
"""Of 60 kB each: half as much again as the two stores of 8 MB hold."""


class Host:
    """One gunicorn server."""

    def __init__(self, shop, application, port, environ, until) -> None:
        self._shop, self._environ, self._until = shop, environ, until
        self._command = f"{GUNICORN} --bind 127.0.0.1:{port} {application}"
        self.url = f"http://127.0.0.1:{port}"

    def start(self) -> None:
        self.server = self._shop.start(self._command.split(), **self._environ)

    def stop(self) -> None:
        assert [] == self.server.stop()

    def reload(self) -> None:
        old = set(self.server.processes()) - {self.server.pid}
        self.server.signal(signal.SIGHUP)
        self._until(lambda: old.isdisjoint(self.server.processes()), PATIENCE)

    def request(self, path, method="GET", **options):
        """Send a request, and wait for the server if it is starting."""
        end = time.monotonic() + PATIENCE
        # Cache keys include the site's name, which a load balancer would pass on.
        options |= {"headers": {"Host": "localhost"}, "allow_redirects": False}
        while True:
            try:
                answer = requests.request(
                    method, self.url + path, timeout=PATIENCE, **options
                )
            except requests.ConnectionError:
                assert time.monotonic() < end, "the server did not start"
                time.sleep(0.1)
            else:
                assert answer.status_code < 500, self._shop.trouble()
                return answer


@pytest.fixture
def deploy(shop, free_port, until):
    """Start two hosts and a Redis server, which meshcache's hosts do not use."""

    def start(application, backend, **environ):
        port, meshes = free_port(), [f"127.0.0.1:{free_port()}" for _ in range(2)]
        environ |= {"CACHE_BACKEND": backend, "REDIS_URL": f"redis://127.0.0.1:{port}"}
        if "meshcache" not in backend:
            redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port)]
            shop.start([*redis, "--save", ""])
        hosts = []
        for mesh in meshes:
            folder = shop.place / mesh.partition(":")[2]
            folder.mkdir(0o700)
            cluster = {
                "MESHCACHE_RUNTIME_DIR": str(folder),
                "MESHCACHE_BIND": mesh,
                "MESHCACHE_SEEDS": ",".join(meshes),
                "MESHCACHE_LINGER": "10m",  # The default, outside tests.
                "MESHCACHE_SECRET": "a secret for this test",
                "MESHCACHE_REQUEST_TIMEOUT": "5s",  # For busy machines.
            }
            hosts.append(Host(shop, application, free_port(), environ | cluster, until))
            hosts[-1].start()
        return hosts

    shutil.copytree(APPLICATIONS, shop.at, dirs_exist_ok=True)
    return start


def restart_together(hosts) -> None:
    for host in hosts:
        host.server.signal(signal.SIGTERM)
    for host in hosts:
        host.stop()
    for host in hosts:
        host.start()


# --- Wagtail ---------------------------------------------------------------------

MD5_HASHER = "django.contrib.auth.hashers.MD5PasswordHasher"  # For quick logins.
CREATE_EDITOR = (
    "from django.contrib.auth.models import User;"
    "User.objects.create_superuser('ada', password='tea')"
)


@pytest.fixture(scope="module")
def wagtail_project(tmp_path_factory) -> Path:
    """A new Wagtail project with its database and one editor."""
    pytest.importorskip("wagtailcache")
    folder = tmp_path_factory.mktemp("wagtail")
    start = "from wagtail.bin.wagtail import main; main()"
    subprocess.run([sys.executable, "-c", start, "start", "mysite", folder], check=True)
    with (folder / "mysite/settings/dev.py").open("a") as settings:
        print(f"PASSWORD_HASHERS = [{MD5_HASHER!r}]", file=settings)
    for command in (["migrate", "-v0"], ["shell", "-c", CREATE_EDITOR]):
        subprocess.run([sys.executable, "manage.py", *command], cwd=folder, check=True)
    return folder


def post_form(host, path, cookies, **fields):
    token = "t" * 32
    cookies, fields["csrfmiddlewaretoken"] = cookies | {"csrftoken": token}, token
    answer = host.request(path, "POST", data=fields, cookies=cookies)
    assert 302 == answer.status_code, answer.text
    return answer


def log_in(host) -> dict[str, str]:
    answer = post_form(host, "/admin/login/", {}, username="ada", password="tea")
    return {
        "sessionid": re.findall(r"sessionid=(\w+)", answer.headers["set-cookie"])[0]
    }


def count_logged_in(host, sessions) -> int:
    answers = [host.request("/admin/api/main/pages/", cookies=s) for s in sessions]
    return sum(answer.status_code == 200 for answer in answers)


def read_home(host) -> tuple[str, str]:
    """Return the page's title and the time at which it was rendered."""
    title, rendered, _ = host.request("/").text.split("\n", 2)
    return title, rendered


def publish(host, session, title) -> None:
    forms = {"comments-TOTAL_FORMS": 0, "comments-INITIAL_FORMS": 0}
    fields = {"title": title, "slug": "home", "action-publish": "yes", **forms}
    post_form(host, "/admin/pages/3/edit/", session, **fields)
    assert 302 == host.request("/admin/cache/clearcache", cookies=session).status_code


def visit_wagtail(until, one, two) -> Iterator[tuple[str, object]]:
    """Use the site, and yield what its visitors see."""
    hosts = one, two
    assert {"Home"} == {read_home(host)[0] for host in hosts}
    gone, *sessions = (log_in(hosts[n % 2]) for n in range(VISITORS + 1))

    def count_sessions():
        return [count_logged_in(host, sessions) for host in hosts]

    def observe(page):
        return count_sessions(), [read_home(host) == page for host in hosts]

    yield "logged in", observe(read_home(one))
    assert 1 == count_logged_in(two, [gone])
    post_form(one, "/admin/logout/", gone)
    yield "logged out", count_logged_in(two, [gone])

    for number in range(CRAWLED_PAGES):
        assert hosts[number % 2].request(f"/?page={number}").text.startswith("Home")
    yield "crawl", count_sessions()

    publish(one, sessions[0], "News")
    page = read_home(two)
    yield "publish", (page[0], observe(page))

    # The next host goes down once this one serves a session again.
    for host in hosts:
        host.reload()
        until(lambda host=host: count_logged_in(host, sessions[:1]), PATIENCE)
    yield "reload", observe(page)

    for host in hosts:
        host.stop()
        host.start()
        until(lambda host=host: count_logged_in(host, sessions[:1]), PATIENCE)
    yield "restart in turn", observe(page)

    # A host's entries are available again once it has used the cache.
    restart_together(hosts)
    until(lambda: count_sessions() == [VISITORS] * 2, PATIENCE)
    titles = [read_home(host)[0] for host in hosts]
    yield "restart together", (titles, [count_logged_in(h, [gone]) for h in hosts])


@pytest.mark.parametrize(
    "backend",
    [
        "django.core.cache.backends.redis.RedisCache",
        "meshcache.integrations.django.MeshCache",
    ],
    ids=["redis", "meshcache"],
)
def test_wagtail_keeps_sessions_and_pages(
    wagtail_project, shop, deploy, until, backend
):
    shutil.copytree(wagtail_project, shop.at, dirs_exist_ok=True)
    settings = {"DJANGO_SETTINGS_MODULE": "site_settings", "MESHCACHE_MAX_BYTES": "8MB"}
    everyone = [VISITORS] * 2
    kept = everyone, [True, True]

    assert {
        "logged in": kept,
        "logged out": 0,
        "crawl": everyone,
        "publish": ("News", kept),
        "reload": kept,
        "restart in turn": kept,
        "restart together": (["News", "News"], [0, 0]),
    } == dict(visit_wagtail(until, *deploy("mysite.wsgi", backend, **settings)))
    assert "" == shop.trouble()


# --- Flask-Caching ---------------------------------------------------------------

SIZES = 10, 1000, 100_000
OVERSIZED = 400_000
"""Rows whose frame takes 10 MB, which is over the default limit for one value."""


def visit_reports(shop, one, two) -> Iterator[tuple[str, object, int]]:
    """Use the application, and yield its answers and the queries that they took."""
    hosts, counted = (one, two), shop.count("queries")

    def observe(*paths):
        nonlocal counted
        answers = [host.request(path).json() for host in hosts * 2 for path in paths]
        before, counted = counted, shop.count("queries")
        return answers, counted - before

    sales = [f"/sales/{rows}" for rows in SIZES]
    observe("/draft")
    yield "first", *observe(*sales)
    one.request("/draft", "POST")
    yield "draft", *observe("/draft")
    two.request("/draft", "DELETE")
    yield "other cache cleared", *observe("/draft", *sales)
    one.request("/latest")
    one.request("/price/3", "POST")
    time.sleep(1.1)  # The TTL of /latest.
    yield "expired", two.request("/latest").json(), 0
    counted = shop.count("queries")
    yield "invalidated", *observe(*sales)
    for host in hosts:
        host.reload()
        host.request("/draft")  # A health check, before the next host goes down.
    yield "reload", *observe(*sales)
    yield "oversized", observe(f"/sales/{OVERSIZED}")[0], 0


def test_flask_caching_application_gets_the_same_frames(shop, deploy):
    pytest.importorskip("flask_caching")
    pytest.importorskip("pandas")
    runs = []
    for backend in ("RedisCache", "meshcache.integrations.cachelib.MeshCache"):
        (shop.at / "price").write_text("2")
        hosts = deploy("reports:app", backend)
        runs.append(list(visit_reports(shop, *hosts)))
        for host in hosts:
            host.stop()

    assert runs[0] == runs[1]
    assert [3, 1, 0, 0, 3, 0, 0] == [queries for *_, queries in runs[1]]
    assert "max_value_bytes" in (shop.at / "server.log").read_text()
    assert "" == shop.trouble()

"""Apache with mod_wsgi, from Debian's packages, keeps sessions like other servers."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import stat
import sys
import sysconfig
import tempfile
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

import meshcache

APACHE, MODULES = Path("/usr/sbin/apache2"), Path("/usr/lib/apache2/modules")
MOD_WSGI = MODULES / "mod_wsgi.so-{}.{}".format(*sys.version_info)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(300),
    pytest.mark.skipif(
        not (APACHE.exists() and MOD_WSGI.exists()),
        reason="needs apache2-bin, and libapache2-mod-wsgi-py3 for this Python",
    ),
]

VISITORS, PATIENCE, NOBODY = 40, 60, 65534
LIBRARIES = (
    "*zmq* msgpack xxhash cryptography *cffi* django asgiref sqlparse typing_ext*"
)
CONFIGURATION = """
ServerName 127.0.0.1
ServerRoot {home}
DefaultRuntimeDir {home}
PidFile {home}/pid
ErrorLog {log}
Listen 127.0.0.1:{port}
User #{nobody}
Group #{nobody}
LoadModule mpm_event_module {modules}/mod_mpm_event.so
LoadModule authz_core_module {modules}/mod_authz_core.so
LoadModule wsgi_module {mod_wsgi}
StartServers 1
MinSpareThreads 1
WSGISocketPrefix {home}/socket
WSGIRestrictEmbedded On
WSGIDaemonProcess shop processes={processes} home={home} python-path={path}
"""
SITE = "WSGIScriptAlias {} {} process-group=shop application-group={}\n"
EXTRA_PAGES = """
import meshcache, os, sys, time

def application(environ, start_response, site=application):
    if environ["PATH_INFO"] == "/export":
        print("exporting", file=sys.stderr, flush=True)
        time.sleep(60)
    if environ["PATH_INFO"] == "/fill":
        meshcache.Cache("pages").set_many({n: os.urandom(20_000) for n in range(2500)})
    return site(environ, start_response)
"""
SMALL_SITE = """
import json, meshcache

def application(environ, start_response):
    answer = "imported"
    if environ["PATH_INFO"] == "/count":
        try:
            answer = meshcache.Cache("visits").get_or_load("all", lambda: 1)
        except ImportError as error:
            answer = str(error)
    start_response("200 OK", [])
    return [json.dumps(answer).encode()]
"""
NOTICE_SITE = f"""{SMALL_SITE}
import atexit
from meshcache.lifecycle.servers.notices import read_notice

meshcache.start()
atexit.register(lambda: print("deadline:", read_notice().deadline, flush=True))
"""


def is_public(path: Path) -> bool:
    return all(each.stat().st_mode & stat.S_IXOTH for each in (path, *path.parents))


@pytest.fixture(scope="module")
def public():
    """A folder that Apache's user can enter, and its path for the packages.

    Apache never serves as root, whose files another user may be unable to read.
    """
    package = Path(meshcache.__file__).parent
    libraries = Path(sysconfig.get_path("platlib"))
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).chmod(0o755)
        if os.geteuid() or (is_public(package) and is_public(libraries)):
            yield folder, f"{package.parent}:{libraries}"
            return
        needed = [path for each in LIBRARIES.split() for path in libraries.glob(each)]
        for path in (package, *needed):
            (shutil.copytree if path.is_dir() else shutil.copy)(
                path, folder / path.name
            )
        yield folder, name


class Host:
    """An Apache with daemon processes, and with shared memory of its own."""

    def __init__(self, shop, public, port, sites, *, processes=1, **environ):
        self.port, (folder, path) = port, public
        (home := folder / f"host-{port}").mkdir()
        (place := home / "run").mkdir(0o700)
        if not os.geteuid():
            os.chown(place, NOBODY, NOBODY)
        text = CONFIGURATION.format(
            home=home,
            log=shop.at / "server.log",
            port=port,
            processes=processes,
            path=path,
            nobody=NOBODY,
            modules=MODULES,
            mod_wsgi=MOD_WSGI,
        )
        for number, (url, source, interpreter) in enumerate(sites):
            (script := home / f"site{number}.py").write_text(source)
            text += SITE.format(url, script, interpreter)
        (home / "conf").write_text(text)
        self.server = shop.start(
            [str(APACHE), "-f", str(home / "conf"), "-DFOREGROUND"],
            MESHCACHE_RUNTIME_DIR=str(place),
            APACHE_PID_FILE=str(home / "pid"),
            PYTHONPATH="",
            **environ,
        )

    def get(self, page, browser=None):
        url = f"http://127.0.0.1:{self.port}/{page}"
        with (
            suppress(OSError, HTTPException),
            (browser or build_opener()).open(url, timeout=PATIENCE) as response,
        ):
            return json.load(response)

    def count_logged_in(self, browsers):
        """Stop at the first visitor without a session, as each may wait for long."""
        for number, browser in enumerate(browsers):
            if (self.get("look", browser) or {}).get("visits") != 1:
                return number
        return len(browsers)


@pytest.fixture
def two_hosts(shop, public, free_port, until):
    """Two hosts of a Django site, and the browsers of its visitors."""
    pytest.importorskip("django")
    sites = [
        ("/", (shop.at / "session_site.py").read_text() + EXTRA_PAGES, "%{GLOBAL}")
    ]
    seeds = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    shop.environ |= {
        "MESHCACHE_SEEDS": ",".join(seeds),
        "MESHCACHE_SECRET": "a secret of this test only",
        "MESHCACHE_LINGER": "10m",  # The other tests turn it off.
        "MESHCACHE_REPLICAS": "0",  # Backups would hide a handover that fails.
    }
    hosts = [
        Host(shop, public, free_port(), sites, processes=2, MESHCACHE_BIND=s)
        for s in seeds
    ]
    until(lambda: [host.get("ready") for host in hosts] == [{}, {}], PATIENCE)
    browsers = [build_opener(HTTPCookieProcessor()) for _ in range(VISITORS)]
    for browser in browsers:
        hosts[0].get("visit", browser)
    until(lambda: hosts[1].count_logged_in(browsers) == VISITORS, PATIENCE)
    return hosts, browsers


def test_sessions_survive_a_graceful_reload_of_all_hosts(shop, two_hosts, until):
    hosts, browsers = two_hosts
    daemons = {host: host.get("look")["by"] for host in hosts}

    for host in hosts:
        host.server.signal(signal.SIGUSR1)
    until(lambda: all(daemons[h] not in h.server.processes() for h in hosts), PATIENCE)
    until(lambda: [host.get("health") for host in hosts] == [{}, {}], PATIENCE)

    # No request has made the second host use its cache.
    kept = hosts[0].count_logged_in(browsers)
    assert VISITORS == kept, (shop.at / "server.log").read_text()


@pytest.mark.parametrize("is_reload", [False, True])
def test_only_a_stop_cuts_a_handover_short(shop, public, free_port, until, is_reload):
    host = Host(shop, public, free_port(), [("/", NOTICE_SITE, "%{GLOBAL}")])
    until(lambda: host.get(""), PATIENCE)
    log = shop.at / "server.log"

    host.server.signal(signal.SIGUSR1 if is_reload else signal.SIGTERM)

    until(lambda: "deadline: " in log.read_text(), PATIENCE)
    assert is_reload == ("deadline: inf" in log.read_text())


def test_a_host_says_beforehand_that_its_cache_needs_backups(shop, two_hosts, until):
    ((host, _), _), log = two_hosts, shop.at / "server.log"
    assert "Keep backups" not in log.read_text()

    host.get("fill")

    until(lambda: "Keep backups" in log.read_text(), PATIENCE)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_stopping_host_hands_its_sessions_over(shop, two_hosts, until, is_busy):
    (staying, stopping), browsers = two_hosts
    if is_busy:
        with socket.create_connection(("127.0.0.1", stopping.port)) as request:
            request.sendall(b"GET /export HTTP/1.1\r\nHost: shop\r\n\r\n")
            until(lambda: "exporting" in (shop.at / "server.log").read_text(), PATIENCE)

    assert [] == stopping.server.stop()

    kept = staying.count_logged_in(browsers)
    assert VISITORS == kept, (shop.at / "server.log").read_text()


@pytest.fixture
def start_two_sites(shop, public, free_port, until):
    def start(**environ):
        # Not %{GLOBAL}: a thread that has served another interpreter would stay there.
        sites = [(f"/{name}", SMALL_SITE, name) for name in ("first", "second")]
        host = Host(shop, public, free_port(), sites, **environ)
        until(lambda: host.get("first/"), PATIENCE)
        assert ["imported"] * 2 == [host.get("first/"), host.get("second/")]
        return host

    return start


def test_one_site_of_a_process_gets_a_node_and_the_other_is_told_what_to_set(
    start_two_sites, free_port
):
    host = start_two_sites(
        MESHCACHE_SECRET="a secret of this test only",
        MESHCACHE_BIND=f"127.0.0.1:{free_port()}",
    )

    assert 1 == host.get("second/count")
    assert "application-group=%{GLOBAL}" in host.get("first/count")


def test_two_sites_of_a_process_run_with_the_cache_disabled(start_two_sites):
    host = start_two_sites(MESHCACHE_DISABLE="1")

    assert [1, 1] == [host.get("first/count"), host.get("second/count")]

"""The dashboard's access rules and HTTP responses."""

from __future__ import annotations

import re
from base64 import b64encode
from pathlib import Path

import pytest

from meshcache import ConfigError
from meshcache.dashboard.asgi import Dashboard
from meshcache.dashboard.pages import Pages, Watch, is_local

HERE = {"host": "localhost:7950"}


@pytest.fixture
def pages():
    def never():
        raise AssertionError("a node was asked for")

    return Pages(Watch(never), names=False, public=False)


def ask(pages, path="/", *, method="GET", headers=HERE, client="127.0.0.1"):
    path, _, query = path.partition("?")
    return pages.answer(method, path, query, headers, client)


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1:80", "[::1]:7950"])
@pytest.mark.parametrize("client", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def test_loopback_request_is_recognised_as_local(client, host):
    assert is_local(client, {"host": host})


@pytest.mark.parametrize(
    ("client", "headers"),
    [
        ("10.0.0.7", HERE),
        (None, HERE),
        ("127.0.0.1", {}),
        # A page elsewhere whose name was made to point here.
        ("127.0.0.1", {"host": "evil.example:7950"}),
        ("127.0.0.1", HERE | {"x-forwarded-for": "10.0.0.7"}),
    ],
)
def test_a_remote_request_is_refused_with_a_remedy(pages, client, headers):
    assert not is_local(client, headers)
    answer = ask(pages, headers=headers, client=client)

    assert 403 == answer.status
    assert b"ssh -L" in answer.body


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
def test_the_dashboard_is_read_only(pages, method):
    assert 405 == ask(pages, method=method).status


def test_an_unknown_path_is_not_found(pages):
    assert 404 == ask(pages, "/favicon.ico").status
    assert 400 == ask(pages, "/data?after=soon").status


def test_content_security_policy_allows_only_the_page_and_its_data(pages):
    answer = ask(pages)
    rules = answer.headers["Content-Security-Policy"]

    assert 200 == answer.status
    assert rules.startswith("default-src 'none'; connect-src 'self'; ")
    assert "unsafe" not in rules
    assert not re.search(rb"(src|href)=\"(?!data:)", answer.body)
    assert len(answer.body) < 50_000


def ask_mounted(runner, dashboard, authorization=b"", path="/cache/"):
    """Send a request as a proxy on this machine forwards it."""
    sent = []

    async def send(message):
        sent.append(message)

    scope = {
        "type": "http",
        "method": "GET",
        "root_path": "/cache",
        "path": path,
        "query_string": b"after=soon",
        "headers": [(b"host", b"localhost"), (b"Authorization", authorization)],
        "client": ("127.0.0.1", 1234),
    }
    runner.run(dashboard(scope, None, send))
    return sent[0] | sent[1]


def test_dashboard_works_under_any_path_prefix(runner):
    dashboard = Dashboard(public=True)

    assert ask_mounted(runner, dashboard)["body"].startswith(b"<!doctype html>")
    # Litestar strips the mount point and appends a slash.
    assert b"after=" in ask_mounted(runner, dashboard, path="/data/")["body"]


def test_a_mounted_dashboard_does_not_trust_loopback(runner):
    answer = ask_mounted(runner, Dashboard())

    assert 403 == answer["status"]
    assert b"token=" in answer["body"]


@pytest.mark.parametrize(
    ("authorization", "status"),
    [
        (b"Bearer s3:cret", 200),
        (b"basic " + b64encode(b"anyone:s3:cret"), 200),
        (b"Basic " + b64encode(b"s3:cret"), 401),
        (b"Bearer s3", 401),
        (b"Basic \xff=a", 401),
        (b"", 401),
    ],
)
def test_a_token_is_a_bearer_token_or_a_password(runner, authorization, status):
    answer = ask_mounted(runner, Dashboard(token="s3:cret"), authorization)

    assert status == answer["status"]
    assert (status == 401) == (b"www-authenticate" in dict(answer["headers"]))


@pytest.mark.parametrize(("allowed", "status"), [(True, 200), (False, 403)])
def test_a_callback_authorizes_requests(runner, allowed, status):
    async def authorize(scope):
        return allowed

    for callback in (authorize, lambda scope: allowed):
        assert status == ask_mounted(runner, Dashboard(authorize=callback))["status"]


@pytest.mark.parametrize(
    "options", [{"token": ""}, {"token": "t", "public": True}, {"authorize": True}]
)
def test_unclear_access_options_are_refused(options):
    with pytest.raises(ConfigError):
        Dashboard(**options)


# --- colours ---------------------------------------------------------------------

PAGE = (Path(__file__).parents[2] / "meshcache" / "dashboard" / "page.html").read_text()
THEMES = {
    "light": re.search(r":root \{(.*?)\}", PAGE, re.DOTALL)[1],
    "dark": re.search(r":root\[data-theme=\"dark\"\] \{(.*?)\}", PAGE, re.DOTALL)[1],
}


def luminance(colour):
    """Return the relative luminance, as WCAG 2.2 has it."""
    channels = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    linear = [
        c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in channels
    ]
    return sum(w * c for w, c in zip((0.2126, 0.7152, 0.0722), linear, strict=True))


def contrast(one, other):
    light, dark = sorted((luminance(one), luminance(other)), reverse=True)
    return (light + 0.05) / (dark + 0.05)


@pytest.mark.parametrize("theme", THEMES)
def test_colours_have_enough_contrast(theme):
    colours = dict(re.findall(r"--(\w+): (#\w{6});", THEMES[theme]))
    papers = colours.pop("paper"), colours.pop("card")
    del colours["line"]  # It only decorates.
    text = {"ink", "quiet", "focus"}

    assert 17 < len(colours)
    for name, colour in colours.items():
        for paper in papers if name in text else papers[1:]:
            needed = 4.5 if name in text else 3.0
            assert contrast(colour, paper) >= needed, (name, colour, paper)

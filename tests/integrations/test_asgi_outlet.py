"""The response cache judges a page as it leaves, and leaves other routes alone."""

import asyncio
import gzip
import html
import itertools
from contextvars import ContextVar
from typing import Annotated

import pytest

import meshcache
from meshcache.testing import isolated, time_travel

pytest.importorskip("fastapi")
pytest.importorskip("httpx")
pytest.importorskip("itsdangerous")
pytest.importorskip("jinja2")
pytest.importorskip("litestar")

import httpx
import litestar
from fastapi import APIRouter, Cookie, Depends, FastAPI, Header, Request, Response
from fastapi.security import APIKeyHeader
from litestar.response import Template
from litestar.template.config import TemplateConfig
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.routing import Match, Route

from meshcache.integrations.asgi import ResponseCache, cached
from meshcache.integrations.responses.pages import PageStore
from tests.integrations.litestar_names import JinjaTemplateEngine

pytestmark = pytest.mark.slow

visitor = ContextVar("visitor")


@pytest.fixture(autouse=True)
def _node():
    with isolated():
        yield


@pytest.fixture
def ask(runner):
    async def send(app, path, method, headers, root_path):
        transport = httpx.ASGITransport(app, root_path=root_path)
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as web:
            return await web.request(method, path, headers=headers)

    def ask(app, path="/", method="GET", root_path="", **headers):
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return runner.run(send(app, path, method, named, root_path))

    return ask


def is_hit(response):
    return "; hit" in response.headers["cache-status"]


def mark_with(headers, *, only=lambda response: True):
    async def dispatch(request, call_next):
        visitor.set(request.headers["user-agent"])
        response = await call_next(request)
        if only(response):
            response.headers.update(headers)
        return response

    return Middleware(BaseHTTPMiddleware, dispatch=dispatch)


def make_app(*middleware, **options):
    app = FastAPI(middleware=middleware)

    @app.get("/")
    @cached(60, **options)
    async def page():
        return visitor.get("all")

    return app


# --- middleware ----------------------------------------------------------------------


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("framework", [FastAPI, Starlette])
@pytest.mark.parametrize(
    "other",
    [
        Middleware(SessionMiddleware, secret_key="test"),
        Middleware(GZipMiddleware, minimum_size=1),
        Middleware(CORSMiddleware, allow_origins=["http://a"]),
        mark_with({"X-Request-Id": "7"}),
    ],
    ids=["sessions", "gzip", "cors", "request id"],
)
def test_ordinary_middleware_costs_no_hit(ask, other, framework, order):
    routes = [Route("/", cached(60)(lambda _: Response("tea")))]
    build = other.cls
    app = framework(
        routes=routes, middleware=[other, Middleware(ResponseCache)][::order]
    )

    hits = [is_hit(ask(app, origin="http://a", user_agent=name)) for name in "abc"]

    assert [False, True, True] == hits
    assert other.cls is build


@pytest.mark.parametrize("has_lifespan", [False, True])
def test_litestar_stores_its_first_page_after_its_lifespan(ask, runner, has_lifespan):
    @litestar.get("/")
    @cached(60)
    async def page() -> str:
        return "tea"

    stack = [lambda app: GZipMiddleware(app, minimum_size=1), ResponseCache]
    app = litestar.Litestar([page], middleware=stack, logging_config=None)

    async def start():
        async with app.lifespan():
            pass

    if has_lifespan:
        runner.run(start())

    assert [False, has_lifespan, True] == [is_hit(ask(app)) for _ in range(3)]


@pytest.mark.parametrize("options", [{}, {"public": True}])
@pytest.mark.parametrize(
    ("mark", "detail"),
    [
        ({"Set-Cookie": "a=1"}, "set-cookie"),
        ({"Cache-Control": "private"}, "private"),
        ({"Cache-Control": "no-store"}, "no-store"),
    ],
)
def test_a_mark_of_a_middleware_counts_unless_the_endpoint_opts_in(
    ask, caplog, options, mark, detail
):
    app = make_app(mark_with(mark), Middleware(ResponseCache), max_age=9, **options)

    first, second = (ask(app, user_agent=name) for name in "ab")

    assert ("a" if options else "b") == second.json()
    assert (not options) == (f"detail={detail}" in first.headers["cache-status"])
    assert (not options) == caplog.text.count(f"a middleware adds {detail}")
    assert not second.headers.get("cache-control", "").startswith("max-age")


POLICY = "Content-Security-Policy"


def make_app_with_nonces(render, header=POLICY, headers=None, **options):
    """A middleware sends a new nonce each time, which *render* gets."""
    numbers = itertools.count(1000)

    async def dispatch(request, call_next):
        visitor.set(f"a+b/nonce{next(numbers)}==")
        response = await call_next(request)
        response.headers[header] = f"script-src 'self' 'nonce-{visitor.get()}'"
        return response

    outer = Middleware(BaseHTTPMiddleware, dispatch=dispatch)
    app = FastAPI(middleware=[outer, Middleware(ResponseCache, stale=600)])

    @app.get("/")
    @cached(60, **options)
    async def page():
        return Response(render(visitor.get()), headers=headers)

    return app


@pytest.mark.parametrize("options", [{}, {"public": True}])
@pytest.mark.parametrize("header", [POLICY, f"{POLICY}-Report-Only"])
def test_a_page_with_the_nonce_of_a_middleware_is_not_stored(
    ask, caplog, header, options
):
    app = make_app_with_nonces(lambda n: n.replace("+", "&#43;"), header, **options)

    answers = [ask(app) for _ in range(3)]

    assert all(html.unescape(a.text) in a.headers[header] for a in answers)
    assert "detail=nonce" in answers[-1].headers["cache-status"]
    assert 1 == caplog.text.count("the nonce of a Content-Security-Policy")


def test_a_nonce_that_the_page_does_not_contain_costs_no_hit(ask):
    app = make_app_with_nonces(lambda _: "no script needs a nonce")

    answers = [ask(app) for _ in range(3)]

    assert [False, True, True] == list(map(is_hit, answers))
    assert 3 == len({answer.headers[POLICY] for answer in answers})


@pytest.mark.parametrize(
    ("kind", "is_stored"),
    [
        ("application/json", True),
        ("text/css", True),
        ("Text/HTML; charset=utf-8", False),
        ("image/svg+xml", False),
        ("", False),
    ],
)
def test_a_compressed_page_is_stored_if_its_type_has_no_nonces(ask, kind, is_stored):
    headers = {"Content-Encoding": "gzip", "Content-Type": kind}
    app = make_app_with_nonces(lambda _: gzip.compress(b"{}"), headers=headers)

    assert [False, is_stored] == [is_hit(ask(app)) for _ in range(2)]


@pytest.mark.parametrize(
    ("body", "is_stored"),
    [
        ("""<meta name="description" content="How 'nonce-abc' works">""", True),
        (f"""<meta name="{POLICY}" content="How 'nonce-abc' works">""", True),
        (f"""<META content="script-src &#39;nonce-a" http-equiv = {POLICY}>""", False),
    ],
)
def test_only_a_meta_tag_with_a_policy_has_a_nonce(ask, body, is_stored):
    app = make_app_with_nonces(lambda _: body)

    assert [False, is_stored] == [is_hit(ask(app)) for _ in range(2)]


def test_a_background_refresh_that_begins_to_use_the_nonce_is_not_stored(ask, until):
    used = []
    app = make_app_with_nonces(lambda nonce: nonce if used else "plain")
    with time_travel() as time:
        ask(app)
        time.advance(61)
        used.append(True)

        until(lambda: ask(app).text != "plain")
        answer = ask(app)

    assert answer.text in answer.headers[POLICY]


@pytest.mark.parametrize("is_in_body", [False, True])
def test_a_page_with_its_own_nonce_is_not_stored(ask, is_in_body):
    app, numbers = FastAPI(middleware=[Middleware(ResponseCache)]), itertools.count()

    @app.get("/")
    @cached(60, public=True)
    async def page():
        policy = f"script-src 'nonce-{next(numbers)}'"
        if is_in_body:
            return Response(f'<meta http-equiv="{POLICY}" content="{policy}">')
        return Response(policy, headers={POLICY: policy})

    assert 3 == len({ask(app).text for _ in range(3)})


def test_a_revalidation_does_not_hide_the_vary_of_a_middleware(ask):
    mark = mark_with({"Vary": "User-Agent"}, only=lambda r: r.status_code == 200)
    app = make_app(mark, Middleware(ResponseCache))
    etag = ask(app, user_agent="a").headers["etag"]
    meshcache.Cache("responses").clear()

    again = ask(app, user_agent="a", if_none_match=etag)

    assert (304, b"") == (again.status_code, again.content)
    assert "b" == ask(app, user_agent="b").json()


def test_a_background_refresh_is_not_stored_if_its_request_is_marked(ask, until):
    marks = {}
    app = make_app(mark_with(marks), Middleware(ResponseCache, stale=600))
    with time_travel() as time:
        ask(app, user_agent="all")
        time.advance(61)
        marks["Set-Cookie"] = "basket=1"

        assert "all" == ask(app, user_agent="a").json()
        until(lambda: ask(app, user_agent="b").json() != "all")

        assert ["c", "d"] == [ask(app, user_agent=name).json() for name in "cd"]


@pytest.mark.parametrize("is_parent_cached", [False, True])
@pytest.mark.parametrize("marks", [{}, {"Set-Cookie": "a=1"}])
def test_a_mounted_page_is_shared_only_if_its_parent_is_seen(
    ask, caplog, marks, is_parent_cached
):
    parent = FastAPI(
        middleware=[mark_with(marks), *[Middleware(ResponseCache)] * is_parent_cached]
    )
    parent.mount("/shop", make_app(Middleware(ResponseCache)))

    ask(parent, "/shop/", user_agent="a")
    second = ask(parent, "/shop/", user_agent="b")

    assert ("a" if is_parent_cached and not marks else "b") == second.json()
    assert 1 == len(second.headers.get_list("cache-status"))
    assert (not is_parent_cached) == caplog.text.count("is mounted in")


def test_the_classes_of_the_frameworks_stay_as_they_are(ask):
    ask(make_app(mark_with({}), Middleware(ResponseCache)))

    for framework in Starlette, FastAPI, litestar.Litestar:
        assert (
            "meshcache" not in framework.__call__.__code__.co_filename.split("/")[-4:]
        )


def test_a_hook_of_litestar_counts_like_a_middleware(ask):
    numbers = iter(range(9))

    async def set_cookie(message, scope):
        if message["type"] == "http.response.start":
            message["headers"] = [*message["headers"], (b"set-cookie", b"a=1")]

    @litestar.get("/")
    @cached(60)
    async def page() -> int:
        return next(numbers)

    app = litestar.Litestar(
        [page],
        middleware=[ResponseCache],
        before_send=[set_cookie],
        logging_config=None,
    )

    answers = [ask(app) for _ in range(3)]

    assert [0, 1, 2] == [each.json() for each in answers]
    assert "detail=set-cookie" in answers[-1].headers["cache-status"]


def test_a_template_of_litestar_is_a_guard(ask, tmp_path, caplog):
    (tmp_path / "page.html").write_text("{{ request.headers['user-agent'] }}")

    @litestar.get("/")
    @cached(60)
    async def page() -> Template:
        return Template("page.html")

    config = TemplateConfig(directory=tmp_path, engine=JinjaTemplateEngine)
    app = litestar.Litestar(
        [page], middleware=[ResponseCache], template_config=config, logging_config=None
    )

    assert ["a", "b"] == [ask(app, user_agent=name).text for name in "ab"]
    assert 1 == caplog.text.count("its template gets the request; pass public=True")


def test_a_middleware_that_raises_after_the_endpoint_frees_the_waiters(runner):
    failures = [ZeroDivisionError]

    async def dispatch(request, call_next):
        response = await call_next(request)
        if failures:
            raise failures.pop()
        return response

    failing = Middleware(BaseHTTPMiddleware, dispatch=dispatch)
    app = make_app(failing, Middleware(ResponseCache))

    async def visit():
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as web:
            async with asyncio.timeout(10):
                return await asyncio.gather(web.get("/"), web.get("/"))

    assert [200, 500] == sorted(each.status_code for each in runner.run(visit()))


# --- what a page varies with ---------------------------------------------------------


def test_browsers_are_told_of_the_headers_that_the_request_lacks(ask):
    app = FastAPI(middleware=[Middleware(ResponseCache)])
    guard = Depends(APIKeyHeader(name="X-Key", auto_error=False))

    @app.get("/", dependencies=[guard])
    @cached(600, max_age=5, public=True)
    async def page(request: Request, zone: Annotated[str, Header()] = ""):
        return zone, request.headers.get("X-Tenant")

    with time_travel() as time:
        ask(app)
        time.advance(100)
        headers = ask(app).headers

    assert {"x-key", "x-tenant", "zone"} <= set(headers["vary"].split(", "))
    assert ("private, max-age=5", None) == (
        headers["cache-control"],
        headers.get("age"),
    )


def test_only_the_declared_cookie_is_part_of_the_key(ask):
    app = FastAPI(middleware=[Middleware(ResponseCache)])

    async def read_language(language: Annotated[str, Cookie()]):
        return language

    @app.get("/")
    @cached(60, key=lambda: "ada")
    async def page(language: Annotated[str, Depends(read_language)]):
        return language

    cookies = "language=de; ad=1", "ad=2; language=de", "language=fr; ad=1"
    answers = [ask(app, cookie=each) for each in cookies]

    assert ["de", "de", "fr"] == [each.json() for each in answers]
    assert [False, True, False] == [*map(is_hit, answers)]


async def read_visitor_session(request: Request):
    return request.session.get("language")


async def read_client_session(request: Request):
    return request.app.state.session


@pytest.mark.parametrize(
    ("read", "is_shared"), [(read_visitor_session, False), (read_client_session, True)]
)
def test_a_dependency_that_reads_the_session_makes_cookies_count(ask, read, is_shared):
    sessions = Middleware(SessionMiddleware, secret_key="test")
    app = FastAPI(middleware=[sessions, Middleware(ResponseCache)])
    app.state.session = "an HTTP client"

    @app.get("/")
    @cached(60, key=lambda: "ada")
    async def page(found: Annotated[object, Depends(read)]):
        return found

    assert [False, is_shared] == [is_hit(ask(app, cookie=f"a={n}")) for n in "12"]


def test_a_repeated_header_differs_from_its_joined_values(runner):
    app = FastAPI(middleware=[Middleware(ResponseCache)])

    @app.get("/")
    @cached(60)
    async def page(zone: Annotated[str, Header()]):
        return zone

    async def visit(*values):
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as web:
            return (await web.get("/", headers=[("zone", v) for v in values])).json()

    assert ["a,b", "a"] == [runner.run(visit("a,b")), runner.run(visit("a", "b"))]


# --- other routes --------------------------------------------------------------------


@pytest.mark.parametrize("root_path", ["", "/api"])
@pytest.mark.parametrize(
    ("method", "path", "asks"),
    [
        ("GET", "/tea/green", True),
        ("PUT", "/tea/green", True),
        ("GET", "/files/a/b", True),
        ("GET", "/shop/", True),
        ("GET", "/tea/mine", False),
        ("PUT", "/tea/mine", False),
        ("GET", "/files/7", False),
        ("POST", "/tea/green/order", False),
        ("GET", "/health", False),
        ("GET", "/files/static/a", False),
    ],
)
def test_only_the_url_of_a_cached_route_asks_the_cluster(
    ask, monkeypatch, *, method, path, asks, root_path
):
    app, router, calls = (
        FastAPI(middleware=[Middleware(ResponseCache)]),
        APIRouter(),
        [],
    )

    async def record(*_):
        calls.append(1)

    monkeypatch.setattr(PageStore, "take_snapshot", record)
    monkeypatch.setattr(PageStore, "invalidate_url", record)
    for template in "/tea/mine", "/files/{number:int}", "/health":
        app.get(template)(lambda: 1)
    router.get("/{name}")(cached(60)(lambda: 1))
    router.put("/{name}")(lambda: 1)
    router.post("/{name}/order")(lambda: 1)
    app.include_router(router, prefix="/tea")
    app.mount("/files/static", Response("file"))
    app.get("/files/{name:path}")(cached(60)(lambda: 1))
    app.mount("/shop", make_app())

    assert 200 == ask(app, root_path + path, method, root_path).status_code
    assert asks == bool(calls)


@pytest.mark.filterwarnings("ignore:The `root_path` parameter is deprecated")
@pytest.mark.parametrize("path", ["/tea", "/api/tea"])
def test_a_wrapped_application_may_have_its_own_root_path(ask, path):
    inner = FastAPI(root_path="/api")
    inner.get("/tea")(cached(60)(lambda: 1))
    inner.put("/tea")(lambda: 1)
    app = ResponseCache(inner)

    assert [False, True] == [is_hit(ask(app, path)) for _ in range(2)]
    ask(app, path, "PUT")
    assert not is_hit(ask(app, path))


def test_a_route_that_matches_by_a_header_hides_no_other(ask):
    class Versioned(Route):
        def matches(self, scope):
            is_old = (b"version", b"1") in scope["headers"]
            return super().matches(scope) if is_old else (Match.NONE, {})

    app = make_app(Middleware(ResponseCache))
    app.routes.insert(0, Versioned("/", lambda _: Response("old")))

    assert [False, True] == [is_hit(ask(app)) for _ in range(2)]
    assert "old" == ask(app, version="1").text


def test_a_route_that_is_added_later_is_cached(ask):
    app = make_app(Middleware(ResponseCache))
    ask(app)
    app.get("/late")(cached(60)(lambda: 1))

    assert [False, True] == [is_hit(ask(app, "/late")) for _ in range(2)]


# --- what an operator sees -----------------------------------------------------------


def test_each_request_for_a_page_counts_once(ask):
    app = make_app(mark_with({"Vary": "User-Agent"}), Middleware(ResponseCache))
    app.get("/health")(lambda: 1)

    for name in "aaabb":
        ask(app, user_agent=name), ask(app, "/health")

    row = meshcache.node().stats()["caches"]["responses"]
    hits = row["near_hits"] + row["host_hits"] + row["peer_hits"]
    assert (3, 2) == (hits, row["misses"])


@pytest.mark.parametrize(
    ("sent", "headers", "reason"),
    [
        ({"Set-Cookie": "a=1"}, {}, "it sets a cookie; set it"),
        ({"Cache-Control": "no-store"}, {}, "it sends no-store; remove"),
        ({}, {"cookie": "a=1"}, "all requests have credentials; pass public=True"),
    ],
)
def test_a_route_that_is_never_stored_says_why_once(ask, caplog, sent, headers, reason):
    app = FastAPI(middleware=[Middleware(ResponseCache)])

    @app.get("/")
    @cached(60)
    async def page():
        return Response(headers=sent)

    for _ in range(110 if headers else 3):
        ask(app, **headers)

    (warning,) = caplog.messages
    assert reason in warning


def test_a_route_behind_a_function_says_that_it_was_not_found(ask, caplog):
    app, shop = FastAPI(middleware=[Middleware(ResponseCache)]), make_app()

    async def wrapper(scope, receive, send):
        await shop(scope, receive, send)

    app.mount("/shop", wrapper)
    ask(app, "/shop/"), ask(app, "/shop/")

    assert 1 == caplog.text.count("cannot find its route")

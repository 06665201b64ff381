"""The response cache among the routers, threads and dependencies of frameworks."""

import asyncio
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass, make_dataclass
from typing import Annotated

import pytest

import meshcache
from meshcache.testing import isolated, time_travel

pytest.importorskip("fastapi")
pytest.importorskip("httpx")
pytest.importorskip("litestar")

import httpx
import litestar
from fastapi import (
    APIRouter,
    Depends,
    FastAPI,
    Header,
    HTTPException,
    Request,
    Response,
    routing,
)
from fastapi.dependencies.models import Dependant
from litestar.exceptions import PermissionDeniedException
from starlette.applications import Starlette
from starlette.endpoints import HTTPEndpoint
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.routing import Mount, Route

from meshcache.integrations.asgi import ResponseCache, cached
from tests.integrations.litestar_names import declare_header

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _node():
    with isolated():
        yield


@pytest.fixture
def app():
    return FastAPI(middleware=[Middleware(ResponseCache)])


async def ask(app, path="/", **headers):
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
        return await client.get(path, headers=headers)


@pytest.fixture
def get(runner):
    return lambda *args, **headers: runner.run(ask(*args, **headers))


@pytest.mark.parametrize(
    ("options", "rendered"),
    [({}, "abab"), ({"public": True}, "a"), ({"key": lambda user: user}, "ab")],
)
def test_a_guarded_route_must_opt_in(app, get, options, rendered):
    calls, commits, router = [], [], APIRouter()

    async def identify(authorization: Annotated[str, Header()]):
        yield authorization
        commits.append(authorization)

    @router.get("/")
    @cached(60, **options)
    async def page(user: Annotated[str, Depends(identify)]):
        calls.append(user)

    app.include_router(router)
    answers = [get(app, authorization=user) for user in "abab"]
    get(app, authorization="a", range="bytes=0-")

    assert (f"{rendered}a", "ababa") == ("".join(calls), "".join(commits))
    assert 422 == get(app).status_code
    if options:
        assert "private, no-cache" == answers[-1].headers["cache-control"]


def test_uncached_route_logs_the_reason_once(app, get, caplog):
    def guard(request: Request): ...

    app.get("/", dependencies=[Depends(guard)])(cached(60)(lambda: 1))
    get(app)
    get(app)

    assert 1 == caplog.text.count("pass public=True")


def read_browser(request):
    return request.headers["user-agent"]


async def passes_request(request: Request):
    return Response(read_browser(request))


async def captures_request(request: Request):
    return Response("".join(read_browser(request) for _ in "a"))


async def computes_header_name(request: Request):
    return Response(request.headers["-".join(request.query_params)])


async def names_header(request: Request):
    return Response(request.headers.get("User-Agent"))


@pytest.mark.parametrize("framework", [FastAPI, Starlette])
@pytest.mark.parametrize(
    "endpoint", [passes_request, captures_request, computes_header_name, names_header]
)
def test_a_page_is_cached_only_if_its_use_of_the_request_is_known(
    get, framework, endpoint
):
    app = framework(middleware=[Middleware(ResponseCache)])
    add_route = getattr(app, "add_api_route", app.add_route)
    add_route("/", cached(60)(endpoint))

    answers = [get(app, "/?user&agent", **{"user-agent": name}) for name in "aba"]

    assert ["a", "b", "a"] == [answer.text for answer in answers]
    assert (endpoint is names_header) == ("age" in answers[-1].headers)


def test_a_middleware_that_cannot_be_moved_disables_caching(get, caplog):
    @dataclass(frozen=True)
    class Frozen:
        app: object

        async def __call__(self, *args):
            await self.app(*args)

    numbers = [2, 1]
    app = FastAPI(middleware=[Middleware(ResponseCache), Middleware(Frozen)])

    @app.get("/")
    @cached(60)
    async def page():
        return numbers.pop()

    assert [1, 2] == [get(app).json(), get(app).json()]
    assert "runs between ResponseCache and the endpoint" in caplog.text


def test_an_invalidation_after_a_dependency_has_read_wins(app, get):
    prices = [1]

    async def read_price():
        price = prices[-1]
        if price == 1:
            prices.append(2)
            await meshcache.Cache("responses").ainvalidate_tags("price")
        return price

    @app.get("/")
    @cached(60)
    async def page(price: Annotated[int, Depends(read_price)]):
        meshcache.tag("price")
        return price

    assert [1, 2] == [get(app).json(), get(app).json()]
    prices.append(3)
    assert 2 == get(app).json()


def test_more_waiters_than_worker_threads_share_one_rendering(app, runner):
    calls, arrived, full = [], [], threading.Event()

    def arrive():
        arrived.append(1)
        if len(arrived) == 100:
            full.set()

    @app.get("/", dependencies=[Depends(arrive)])
    @cached(60)
    def page() -> int:
        calls.append(full.wait(20))
        return 7

    async def rush():
        return await asyncio.gather(*(ask(app) for _ in range(100)))

    assert {7} == {answer.json() for answer in runner.run(rush())}
    assert [True] == calls


def test_a_cancelled_request_does_not_fail_its_waiters(app, runner):
    began = asyncio.Event()

    @app.get("/")
    @cached(60)
    async def page():
        if not began.is_set():
            began.set()
            await asyncio.Event().wait()
        return 7

    async def visit():
        first = asyncio.create_task(ask(app))
        await began.wait()
        second = asyncio.create_task(ask(app))
        await asyncio.wait([second], timeout=0.05)
        first.cancel()
        return await second

    assert 7 == runner.run(visit()).json()


def test_lifespan_state_is_not_a_guard(get, runner):
    calls, state, events = [], {}, asyncio.Queue()

    @asynccontextmanager
    async def lifespan(app):
        yield {"pool": object()}

    app = FastAPI(lifespan=lifespan, middleware=[Middleware(ResponseCache)])

    @app.get("/")
    @cached(60)
    async def page(request: Request):
        calls.append(request.state.pool)

    async def server(scope, receive, send):
        await app(scope | {"state": dict(state)}, receive, send)

    events.put_nowait({"type": "lifespan.startup"})
    runner.run(app({"type": "lifespan", "state": state}, events.get, events.put))

    assert [200, 200] == [get(server).status_code for _ in range(2)]
    assert 1 == len(calls)


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize(
    ("path", "renderings"), [("/a", 1), ("/view", 1), ("/b/", 1), ("/c", 2), ("/d/", 2)]
)
def test_starlette_routes(get, wrapped, path, renderings):
    calls = []

    async def page(*args):
        calls.append(1)
        return Response("tea")

    class View(HTTPEndpoint):
        get = cached(60)(page)

    guard = [Middleware(BaseHTTPMiddleware, dispatch=lambda request, go: go(request))]
    routes = [
        Route("/a", cached(60)(page)),
        Route("/view", View),
        Mount("/b", Starlette(routes=[Route("/", cached(60)(page))])),
        Route("/c", cached(60)(page), middleware=guard),
        Mount("/d", routes=[Route("/", cached(60)(page))], middleware=guard),
    ]
    app = Starlette(routes=routes, middleware=[Middleware(ResponseCache), *guard])
    if wrapped:
        app = ResponseCache(Starlette(routes=routes))

    assert ["tea", "tea"] == [get(app, path).text for _ in range(2)]
    assert renderings == len(calls)


@pytest.mark.parametrize("wrapped", [False, True])
def test_litestar_routes(get, wrapped):
    calls, closed = [], []

    def guard(connection, handler):
        if closed:
            raise PermissionDeniedException

    async def page() -> str:
        calls.append("async")
        return "tea"

    def threaded() -> str:
        calls.append("thread")
        return "tea"

    control = {"Cache-Control": "max-age=60"}
    handlers = [
        litestar.get("/a", sync_to_thread=True)(cached(60)(threaded)),
        litestar.get("/b", guards=[guard])(cached(60, public=True)(page)),
        litestar.get("/c", guards=[guard], response_headers=control)(page),
    ]
    middleware = [] if wrapped else [ResponseCache]
    app = litestar.Litestar(handlers, middleware=middleware, logging_config=None)
    app = ResponseCache(app) if wrapped else app

    assert {"tea"} == {get(app, f"/{path}").text for path in "aabbcc"}
    assert ["thread", "async", "async", "async"] == calls
    closed.append(True)
    assert [200, 403, 403] == [get(app, f"/{path}").status_code for path in "abc"]


@pytest.fixture
def expired(get):
    """Return an application whose page has expired, and is now rendered by *then*."""

    def build(then, control="", **options):
        app, calls = FastAPI(middleware=[Middleware(ResponseCache, **options)]), []

        @app.get("/")
        @cached(100)
        async def page():
            calls.append(1)
            if len(calls) > 1:
                return await then()
            return Response(
                "old", headers={"Cache-Control": control} if control else {}
            )

        get(app)
        time.advance(101)
        return app

    with time_travel() as time:
        yield build


@pytest.mark.parametrize("status", [200, 404])
def test_a_stale_page_is_replaced_in_the_background(expired, get, until, status):
    app = expired(lambda: asyncio.sleep(0, Response("new", status)), stale=600)

    assert "old" == get(app).text
    until(lambda: get(app).text == "new")
    assert status == get(app).status_code


@pytest.mark.parametrize(
    "then", [lambda: 1 / 0, lambda: asyncio.sleep(0, Response("", 500))]
)
@pytest.mark.parametrize(("control", "status"), [("", 200), ("must-revalidate", 500)])
def test_a_stale_page_replaces_an_error_if_allowed(expired, get, then, control, status):
    assert status == get(expired(then, control, stale_if_error=600)).status_code


def test_a_stale_page_is_sent_after_the_soft_timeout(expired, get, until):
    answered, finished = asyncio.Event(), []

    async def render():
        await answered.wait()
        finished.append(1)
        return Response("new")

    app = expired(render, stale_if_error=600, soft_timeout=0.01)

    async def server(scope, receive, send):
        async def watch(message):
            await send(message)
            answered.set()

        await app(scope, receive, watch)

    assert "old" == get(server).text
    until(lambda: get(app).text == "new")
    assert [1] == finished


@pytest.mark.parametrize(
    ("soft_timeout", "render_time", "reason"), [(0.02, 0.5, "stale"), (30, 0.1, "miss")]
)
@pytest.mark.slow
def test_a_wait_with_a_soft_timeout_is_not_reported_as_a_hit(
    expired, runner, soft_timeout, render_time, reason
):
    app = expired(
        lambda: asyncio.sleep(render_time, Response("new")),
        stale_if_error=600,
        soft_timeout=soft_timeout,
    )

    async def visit():
        return await asyncio.gather(ask(app), ask(app))

    statuses = [each.headers["cache-status"] for each in runner.run(visit())]

    assert 1 == sum(f"fwd={reason}; collapsed" in each for each in statuses), statuses


def rename_included_route(monkeypatch):
    monkeypatch.setattr(routing, "_FASTAPI_EFFECTIVE_ROUTE_CONTEXT_KEY", "renamed")


def rename_private_scope(monkeypatch):
    monkeypatch.setattr(routing, "_FASTAPI_SCOPE_KEY", "renamed")


def add_unknown_input(monkeypatch):
    @dataclass
    class Newer(Dependant):
        tenant_param_name: str = "tenant"

    monkeypatch.setattr("fastapi.dependencies.utils.Dependant", Newer)


@pytest.mark.parametrize(
    "change", [rename_included_route, rename_private_scope, add_unknown_input]
)
def test_nothing_is_stored_if_fastapi_is_not_recognised(
    app, get, monkeypatch, caplog, change
):
    def guard(user_agent: Annotated[str, Header()]):
        if user_agent != "admin":
            raise HTTPException(403)

    router, numbers = APIRouter(), [2, 1]
    change(monkeypatch)
    router.get("/cached")(cached(60, public=True)(lambda: numbers.pop()))  # noqa: PLW0108
    router.get("/")(lambda: Response(headers={"Cache-Control": "max-age=60"}))
    app.include_router(router, dependencies=[Depends(guard)])

    answers = [get(app, **{"user-agent": user}) for user in ("admin", "other")]
    pages = [get(app, "/cached", **{"user-agent": "admin"}).json() for _ in range(2)]

    assert ([200, 403], [1, 2]) == ([each.status_code for each in answers], pages)
    assert 1 == caplog.text.count("not recognised")


def test_a_fastapi_route_without_a_dependant_is_not_stored(app, get):
    calls = []

    @app.get("/", dependencies=[Depends(lambda: calls.append(1))])
    def page():
        return Response(headers={"Cache-Control": "max-age=60"})

    del app.routes[-1].dependant
    get(app), get(app)

    assert [1, 1] == calls


def test_an_unknown_starlette_middleware_is_not_skipped(get):
    calls = []

    class Newer(CORSMiddleware):
        __module__ = "starlette.middleware.newer"

        async def __call__(self, *args):
            calls.append(1)
            await self.app(*args)

    def page(_):
        return Response(headers={"Cache-Control": "max-age=60"})

    route = Route("/", page, middleware=[Middleware(Newer)])
    app = Starlette(routes=[route], middleware=[Middleware(ResponseCache)])
    get(app), get(app)

    assert [1, 1] == calls


def test_a_litestar_header_parameter_is_part_of_the_key(get):
    @litestar.get("/")
    @cached(60)
    async def page(browser: Annotated[str, declare_header("User-Agent")]) -> str:
        return browser

    app = litestar.Litestar([page], middleware=[ResponseCache], logging_config=None)
    answers = [get(app, **{"user-agent": name}) for name in "aba"]

    assert ["a", "b", "a"] == [answer.text for answer in answers]
    assert "age" in answers[-1].headers


@pytest.mark.parametrize("size", [5000, 70_000])
def test_long_keys_have_a_page_each(app, get, size):
    users, rendered = iter("abab"), []

    @app.get("/")
    @cached(60, key=lambda user: "t" * size + user)
    async def index(user: Annotated[str, Depends(lambda: next(users))]):
        rendered.append(user)
        return user

    answers = [get(app) for _ in range(4)]

    assert [*"abab"] == [answer.json() for answer in answers]
    assert [*"ab"] == rendered


def test_a_key_with_an_unreadable_attribute_stores_no_page(app, get, caplog):
    user = make_dataclass("User", [], frozen=True)()
    vars(user)["session"] = object()

    @app.get("/")
    @cached(60, key=lambda: user)
    async def index():
        return "tea"

    assert all("detail=key" in get(app).headers["cache-status"] for _ in range(2))
    (warning,) = caplog.messages
    assert "the attribute 'session'" in warning


def test_each_kind_of_route_reports_its_cache_status(app, get):
    def identify(request: Request):
        return None

    @app.get("/plain")
    @cached(60)
    def plain():
        return "page"

    @app.get("/guarded", dependencies=[Depends(identify)])
    @cached(60)
    async def guarded():
        return "page"

    @app.get("/anonymous")
    @cached(60, key=lambda: None)
    async def anonymous():
        return "page"

    @app.get("/caller")
    def caller():
        return plain()

    @litestar.get("/")
    @cached(60)
    async def index() -> str:
        return "page"

    def read_second_status(app, path):
        get(app, path)
        return get(app, path).headers.get("cache-status", "").partition("; ttl")[0]

    assert "meshcache; hit" == read_second_status(app, "/plain")
    assert "meshcache; fwd=bypass; detail=guard" == read_second_status(app, "/guarded")
    assert "meshcache; fwd=bypass; detail=key" == read_second_status(app, "/anonymous")
    assert "" == read_second_status(app, "/caller") == read_second_status(app, "/none")
    other = litestar.Litestar([index], middleware=[ResponseCache], logging_config=None)
    assert "meshcache; hit" == read_second_status(other, "/")


def test_requests_that_wait_for_a_render_are_not_reported_as_hits(app):
    @app.get("/")
    @cached(60)
    async def index():
        for _ in range(200):  # The other requests arrive.
            await asyncio.sleep(0)
        return "page"

    async def visit():
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://a") as web:
            await web.get("/?first")  # An endpoint's first requests wait for a thread.
            together = await asyncio.gather(*(web.get("/") for _ in range(4)))
            return [r.headers["cache-status"] for r in (*together, await web.get("/"))]

    *together, later = asyncio.run(visit())

    assert all(status.startswith("meshcache; fwd=") for status in together)
    assert 3 == sum("miss; collapsed; ttl=" in status for status in together)
    assert later.startswith("meshcache; hit; ttl=")


def test_a_stale_page_reports_the_error_that_it_hides(get):
    app = FastAPI(middleware=[Middleware(ResponseCache, stale_if_error=600)])
    pages = iter(["old"])

    @app.get("/")
    @cached(60)
    async def index():
        return next(pages)

    with time_travel() as time:
        get(app)
        time.advance(100)
        response = get(app)

    assert "old" == response.json()
    assert "meshcache; fwd=stale; detail=error" == response.headers["cache-status"]


def test_cached_above_the_route_is_logged_once(app, get, caplog):
    source = "@cached(60)\n@app.get('/')\nasync def misplaced(): return 1"
    exec(source, {"app": app, "cached": cached})  # At the top of a module.

    assert [1, 1] == [get(app).json() for _ in range(2)]
    assert 1 == caplog.text.count("put @cached below the route's decorator")


def test_cached_without_the_middleware_is_logged_once(get, caplog, monkeypatch):
    monkeypatch.setattr("meshcache.integrations.responses.exchange.Site.exists", False)
    app = FastAPI()

    @app.get("/")
    @cached(60)
    async def index():
        return 1

    assert [1, 1] == [get(app).json() for _ in range(2)]
    assert 1 == caplog.text.count("add_middleware(ResponseCache)")

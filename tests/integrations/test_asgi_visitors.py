"""Generated sites give each visitor the same answers with and without the cache.

A seed chooses the framework, the middleware and its order, a mount, and the visits.
Each visitor has a browser that obeys `max-age` and `Vary`. The endpoints keep to the
manual: `public=True` and `key=` pages show nothing of a middleware's but what its
`Vary` names, and not even that if the middleware's application has no cache.
"""

import asyncio
import os
import random
import re
from contextvars import ContextVar
from functools import partial
from typing import Annotated

import pytest

from meshcache.testing import isolated, time_travel

pytest.importorskip("fastapi")
pytest.importorskip("httpx")
pytest.importorskip("itsdangerous")
pytest.importorskip("litestar")

import fastapi
import httpx
import litestar
from litestar.di import Provide
from litestar.exceptions import PermissionDeniedException
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

from meshcache.integrations.asgi import ResponseCache, cached
from tests.integrations.litestar_names import declare_cookie, declare_header

pytestmark = pytest.mark.slow

SEEDS = 300 if os.environ.get("TESTS_LONG") else 24
FRAMEWORKS = "fastapi", "starlette", "litestar"
VISITORS = "ada", "bob", "eve"
TTL = 600

seen = {name: ContextVar(name, default="") for name in ("layout", "basket", "receipt")}


def choose_layout(request):
    seen["layout"].set(request.headers["user-agent"])
    return lambda headers: headers.add_vary_header("User-Agent")


def replace_vary(request):
    seen["layout"].set(request.headers["user-agent"])
    return lambda headers: headers.update({"Vary": "User-Agent"})


def give_basket(request):
    basket = request.cookies.get("basket")
    seen["basket"].set(basket or request.client.host)
    cookie = f"basket={request.client.host}"
    return lambda headers: basket or headers.append("Set-Cookie", cookie)


def mark_receipt(request):
    seen["receipt"].set(request.client.host)
    return lambda headers: headers.setdefault("Cache-Control", "no-store")


def add_request_id(request):
    return lambda headers: headers.append("X-Request-Id", request.client.host)


def make_plain_middleware(begin, app):
    async def middleware(scope, receive, send):
        finish = begin(Request(scope))

        async def forward(message):
            if message["type"] == "http.response.start":
                message = {**message, "headers": list(message["headers"])}
                finish(MutableHeaders(scope=message))
            await send(message)

        await middleware.app(scope, receive, forward)

    middleware.app = app
    return middleware


def make_task_middleware(begin, app):
    async def dispatch(request, call_next):
        finish = begin(request)
        response = await call_next(request)
        finish(response.headers)
        return response

    return BaseHTTPMiddleware(app, dispatch)


class Site:
    """An application, perhaps mounted in another, in which only POST changes data."""

    def __init__(self, seed, *, with_cache):
        draw = random.Random(seed)
        self.framework = FRAMEWORKS[seed % len(FRAMEWORKS)]
        self.max_age = draw.choice([0, 60])
        self.members, self.versions, self.renderings = {"ada", "bob"}, {}, 0
        options = draw.choice([{}, {"stale": 10 * TTL}])
        cache = [Middleware(ResponseCache, **options)] * with_cache
        is_mounted, is_parent_cached = draw.random() < 0.4, draw.random() < 0.5
        inner, outer = self.draw_middleware(draw), self.draw_middleware(draw)
        self.shows_layout = is_parent_cached or not is_mounted
        for stack in (inner, outer) if is_parent_cached else (inner,):
            at = draw.randint(0, len(stack))
            stack[at:at] = cache
        self.app = getattr(self, f"build_{self.framework}")(inner)
        self.prefix = "/shop" * is_mounted
        if is_mounted:
            self.app = Starlette(routes=[Mount("/shop", self.app)], middleware=outer)

    def draw_middleware(self, draw):
        stack = [
            Middleware(GZipMiddleware, minimum_size=10),
            Middleware(CORSMiddleware, allow_origins=["http://ada.test"]),
            Middleware(SessionMiddleware, secret_key="test"),
        ]
        for begin in choose_layout, give_basket, mark_receipt, add_request_id:
            make = draw.choice([make_plain_middleware, make_task_middleware])
            is_careless = begin is choose_layout and draw.random() < 0.3
            stack.append(
                Middleware(partial(make, replace_vary if is_careless else begin))
            )
        return draw.sample(stack, draw.randint(0, 3))

    def cache(self, **options):
        return cached(TTL, max_age=self.max_age, **options)

    def render(self, path, *parts):
        self.renderings += 1
        layout = seen["layout"].get() if self.shows_layout else ""
        return [path, self.versions.get(path, 0), layout, *parts]

    def render_all(self, path):
        return self.render(path, *(each.get() for each in seen.values()))

    def write(self, path):
        self.versions[path] = self.versions.get(path, 0) + 1

    def build_fastapi(self, stack):
        app, router = fastapi.FastAPI(middleware=stack), fastapi.APIRouter()

        async def identify(x_api_key: Annotated[str, fastapi.Header()] = ""):
            if x_api_key not in self.members:
                raise fastapi.HTTPException(403)
            return x_api_key

        async def read_language(language: Annotated[str, fastapi.Cookie()] = ""):
            return language

        @router.get("/plain")
        @self.cache()
        def plain():
            return self.render_all("plain")

        @router.get("/tenant")
        @self.cache(public=True)
        async def tenant(x_tenant: Annotated[str, fastapi.Header()] = ""):
            return self.render("tenant", x_tenant)

        @router.get("/members", dependencies=[fastapi.Depends(identify)])
        @self.cache(public=True)
        async def members():
            return self.render("members")

        @router.get("/home")
        @self.cache(key=lambda user: user)
        async def home(
            user: Annotated[str, fastapi.Depends(identify)],
            language: Annotated[str, fastapi.Depends(read_language)],
        ):
            return self.render("home", user, language)

        @router.get("/uncached")
        async def uncached():
            return self.render_all("uncached")

        router.post("/{path}")(lambda path: self.write(path))  # noqa: PLW0108
        app.include_router(router)
        return app

    def build_starlette(self, stack):
        async def plain(request):
            return JSONResponse(self.render_all("plain"))

        async def tenant(request):
            return JSONResponse(self.render("tenant", request.headers.get("x-tenant")))

        def members(request):
            key = request.headers.get("x-api-key")
            return JSONResponse(self.render("members", key))

        async def home(request):
            user, language = request.client.host, request.cookies.get("language")
            return JSONResponse(self.render("home", user, language))

        async def write(request):
            return JSONResponse(self.write(request.path_params["path"]))

        routes = [
            Route("/plain", self.cache()(plain)),
            Route("/tenant", self.cache(public=True)(tenant)),
            Route("/members", self.cache()(members)),
            Route("/home", self.cache(key=lambda request: request.client.host)(home)),
            Route("/uncached", lambda _: JSONResponse(self.render_all("uncached"))),
            Route("/{path}", write, methods=["POST"]),
        ]
        return Starlette(routes=routes, middleware=stack)

    def build_litestar(self, stack):
        async def identify(
            key: Annotated[str, declare_header("X-API-Key")] = "",
        ) -> str:
            if key not in self.members:
                raise PermissionDeniedException
            return key

        async def read_language(
            chosen: Annotated[str, declare_cookie("language")] = "",
        ) -> str:
            return chosen

        async def plain() -> list:
            return self.render_all("plain")

        async def tenant(
            name: Annotated[str, declare_header("X-Tenant")] = "",
        ) -> list:
            return self.render("tenant", name)

        async def members(user: str) -> list:
            return self.render("members")

        async def home(user: str, language: str) -> list:
            return self.render("home", user, language)

        async def write(request: litestar.Request) -> None:
            self.write(request.url.path.rpartition("/")[2])

        pages = {
            "/plain": self.cache()(plain),
            "/tenant": self.cache(public=True)(tenant),
            "/members": self.cache(public=True)(members),
            "/home": self.cache(key=lambda user: user)(home),
            "/uncached": plain,
        }
        return litestar.Litestar(
            [
                *(litestar.get(path)(page) for path, page in pages.items()),
                litestar.post([*pages])(write),
            ],
            dependencies={
                "user": Provide(identify),
                "language": Provide(read_language),
            },
            middleware=[partial(build_layer, each) for each in stack],
            logging_config=None,
            openapi_config=None,
        )


def build_layer(middleware, app):
    return middleware.cls(app, *middleware.args, **middleware.kwargs)


class Browser:
    """A visitor, who keeps pages for ever if `max-age` allows it, or revalidates."""

    def __init__(self, app, name):
        transport = httpx.ASGITransport(app, client=(name, 1))
        self.http = httpx.AsyncClient(transport=transport, base_url="http://shop.test")
        self.pages = {}

    async def get(self, url, headers):
        request = self.http.build_request("GET", url, headers=headers)
        if (kept := self.pages.get(url)) is not None:
            names = re.findall(r"[^,\s]+", kept.headers.get("vary", ""))
            before = kept.request.headers
            if all(request.headers.get(name) == before.get(name) for name in names):
                if "max-age" in kept.headers.get("cache-control", ""):
                    return kept
                request.headers["If-None-Match"] = kept.headers["etag"]
        response = await self.http.send(request)
        if response.status_code == 304:
            assert not response.content
            return kept
        if "etag" in response.headers:
            self.pages[url] = response
        return response


def draw_headers(draw, name, path):
    headers = {"User-Agent": draw.choice(["phone", "desktop"])}
    if draw.random() < 0.1:
        headers["Origin"] = f"http://{name}.test"
    if path == "tenant" and draw.random() < 0.5:
        headers["X-Tenant"] = draw.choice("ab")
    if path in {"members", "home"} and draw.random() < 0.8:
        headers["X-API-Key"] = draw.choice([name, name, "ada"])
    return headers


async def visit(site, seed, time):
    draw = random.Random(seed)
    browsers = {name: Browser(site.app, name) for name in VISITORS}
    answers = []

    async def get(name, path, headers):
        answer = await browsers[name].get(f"{site.prefix}/{path}", headers)
        return name, path, headers, answer.status_code, answer.text

    for path in "plain", "tenant", "members", "home", "uncached":
        for _ in range(14):
            browser, chance = browsers[draw.choice(VISITORS)], draw.random()
            if chance < 0.1 and not site.max_age:
                (await browser.http.post(f"{site.prefix}/{path}")).raise_for_status()
            elif chance < 0.2 and not site.max_age:
                site.members ^= {"bob"}
            elif chance < 0.3:
                time.advance(TTL + 1)
            elif chance < 0.45 and path != "plain":
                browser.http.cookies.set("language", draw.choice(["de", "fr"]))
            requests = []
            for name in draw.sample(VISITORS, draw.randint(1, 2)):
                if draw.random() < 0.5:
                    browsers[name].http.cookies.delete("basket")
                requests.append(get(name, path, draw_headers(draw, name, path)))
            answers += await asyncio.gather(*requests)
    return answers


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_visitor_gets_the_answers_of_the_application(seed):
    plain, caching = Site(seed, with_cache=False), Site(seed, with_cache=True)
    with isolated(), time_travel() as time:
        expected = asyncio.run(visit(plain, seed, time))
        actual = asyncio.run(visit(caching, seed, time))

    for wanted, got in zip(expected, actual, strict=True):
        assert wanted == got
    assert caching.renderings < plain.renderings

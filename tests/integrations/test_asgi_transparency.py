"""Generated requests get the same answers with and without the response cache."""

import asyncio
import os
import random
from functools import wraps
from typing import Annotated

import pytest

import meshcache
from meshcache.testing import isolated

pytest.importorskip("fastapi")
pytest.importorskip("httpx")
pytest.importorskip("itsdangerous")

import httpx
from fastapi import (
    APIRouter,
    Depends,
    FastAPI,
    Header,
    HTTPException,
    Request,
    Response,
)
from fastapi.security import APIKeyHeader, HTTPBearer
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.sessions import SessionMiddleware

from meshcache.integrations.asgi import ResponseCache, cached

pytestmark = pytest.mark.slow

SEEDS = 300 if os.environ.get("TESTS_LONG") else 16
USERS = "ada", "bob", "eve"
CACHE_HEADERS = {"age", "etag", "cache-control", "cache-status"}


class Shop:
    """An application that invalidates what it changes, so no page may be stale."""

    scope_names = ("client",)

    def __init__(self, seed, *, with_cache):
        self.with_cache = with_cache
        self.members = {"ada", "bob"}
        self.price = self.stock = self.renderings = 0
        stack = [
            Middleware(ResponseCache),
            Middleware(GZipMiddleware, minimum_size=100),
            Middleware(SessionMiddleware, secret_key="test"),
            Middleware(BaseHTTPMiddleware, dispatch=self.guard_staff),
        ]
        random.Random(seed).shuffle(stack)
        stack = [each for each in stack if with_cache or each.cls is not ResponseCache]
        self.app = FastAPI(middleware=stack)
        self.paths = []
        self.add_writes()
        self.add_guarded_routes()
        self.add_personal_routes()
        self.add_routes_that_read_the_request()
        self.add_unusual_routes()
        self.add_mounted_routes()

    def get(self, path, **options):
        self.paths.append(path)
        return self.app.get(path, **options)

    def render(self, *parts):
        self.renderings += 1
        meshcache.tag("price")
        return [self.price, *parts, "padding" * 20]

    def check(self, name):
        if name not in self.members:
            raise HTTPException(403)
        return name

    async def guard_staff(self, request, call_next):
        if "staff" in request.url.path and request.client.host not in self.members:
            return Response(status_code=403)
        if request.url.path == "/state":
            request.state.visitor = request.client.host
        response = await call_next(request)
        response.headers["X-Served-To"] = request.client.host
        return response

    def add_writes(self):
        @self.app.post("/login")
        async def log_in(request: Request):
            request.session["name"] = request.client.host

        @self.app.post("/logout")
        async def log_out(request: Request):
            request.session.clear()

        @self.app.post("/membership")
        async def toggle_membership(request: Request):
            self.members ^= {request.client.host}

        @self.app.post("/reset")
        async def reset_members():
            self.members = {"ada", "bob"}

        @self.app.post("/price")
        async def raise_price():
            self.price += 1
            if self.with_cache:
                await meshcache.Cache("responses").ainvalidate_tags("price")

        @self.app.post("/stock")
        async def restock():
            self.stock += 1

    def add_pages(self, router, prefix, **options):
        """Add a page for each way of asking for caching."""

        async def page():
            return self.render(prefix)

        def sync_page():
            return self.render(prefix)

        async def by_header(response: Response):
            response.headers["Cache-Control"] = "public, max-age=600"
            return self.render(prefix)

        for name, endpoint in {
            "default": cached(600)(page),
            "public": cached(600, public=True)(sync_page),
            "header": by_header,
        }.items():
            router.get(f"{prefix}/{name}", **options)(endpoint)
            self.paths.append(f"{prefix}/{name}")

    def add_guarded_routes(self):
        async def badge(x_badge: Annotated[str, Header()] = ""):
            self.check(x_badge)

        async def address(request: Request):
            self.check(request.client.host)

        async def session(request: Request):
            self.check(request.session.get("name"))

        async def query(code: str = ""):
            self.check(code)

        async def counter(response: Response):
            response.headers["X-Members"] = str(len(self.members))

        guards = badge, address, session, query, counter
        for i, guard in enumerate((*guards, HTTPBearer(), APIKeyHeader(name="X-Key"))):
            self.add_pages(self.app, f"/guard{i}", dependencies=[Depends(guard)])
        self.add_pages(self.app, "/open")
        self.add_pages(self.app, "/staff")
        self.add_pages(router := APIRouter(), "/included")
        self.app.include_router(router, dependencies=[Depends(address)])

    def add_personal_routes(self):
        async def member(request: Request):
            return self.check(request.client.host)

        @self.get("/mine")
        @cached(600, key=lambda user: user)
        async def mine(user: Annotated[str, Depends(member)]):
            return self.render(user)

        @self.get("/not-opted-in")
        @cached(600)
        async def not_opted_in(user: Annotated[str, Depends(member)]):
            return self.render(user)

        for path, read in {
            "/helper": lambda request: request.client.host,
            "/helper-browser": lambda request: request.headers["user-agent"],
            "/key": lambda request: self.check(request.headers.get("x-key")),
        }.items():
            self.get(path)(self.build_reader(read))

    def add_routes_that_read_the_request(self):
        @self.get("/home")
        @cached(600)
        async def own_session(request: Request):
            return self.render(request.session.get("name"))

        @self.get("/state")
        @cached(600)
        async def own_state(request: Request):
            return self.render(request.state.visitor)

        @self.get("/badge")
        @cached(600)
        async def own_headers(request: Request):
            return self.render(
                request.headers.get("x-badge"), request.headers.get("x-key")
            )

        @self.get("/form")
        @cached(600)
        async def own_form(request: Request):
            return self.render(request.session.setdefault("csrf", self.stock))

        @self.get("/stock")
        @cached(600, public=True)
        async def stock(user_agent: Annotated[str, Header()]):
            return self.render(self.stock, user_agent)

        @self.get("/account")
        async def account(request: Request, found: Annotated[list, Depends(stock)]):
            return [request.client.host, found, await stock("direct")]

    def build_reader(self, read):
        @cached(600)
        async def reader(request: Request):
            return self.render(read(request))

        return reader

    def add_unusual_routes(self):
        def members_only(endpoint):
            @wraps(endpoint)
            async def guarded(request: Request):
                self.check(request.client.host)
                return [*await endpoint(request), "checked"]

            return guarded

        async def page(request: Request):
            return self.render()

        self.get("/above")(members_only(cached(600, public=True)(page)))
        self.get("/below")(cached(600)(members_only(page)))

        @self.get("/address")
        @cached(600)
        async def address(request: Request):
            return self.render(request.client.host)

        @self.get("/browser")
        @cached(600)
        async def browser(request: Request):
            return self.render(request.headers["User-Agent"])

        @self.get("/scope")
        @cached(600)
        async def scope(request: Request):
            return self.render(*map(request.scope.get, self.scope_names))

        async def anonymous():
            return None

        async def visitor(request: Request):
            return request.client.host

        @self.get("/overridden")
        @cached(600)
        async def overridden(user: Annotated[str, Depends(anonymous)]):
            return self.render(user)

        self.app.dependency_overrides[anonymous] = visitor

    def add_mounted_routes(self):
        mounted = FastAPI()
        self.add_pages(mounted, "/mounted")
        self.app.mount("/", mounted)

        @mounted.middleware("http")
        async def guard(request, call_next):
            if request.client.host not in self.members:
                return Response(status_code=403)
            response = await call_next(request)
            response.headers["X-Member"] = request.client.host
            return response


def generate_steps(seed, paths):
    """Yield lists of concurrent requests, as (user, method, URL, headers)."""
    draw = random.Random(seed)
    writes = "/login", "/logout", "/logout", "/membership", "/price", "/stock"
    for path in paths[seed % 4 :: 4]:
        # A page can leak only if at least two users may see it.
        yield [("ada", "POST", "/reset", {})]
        for _ in range(12):
            if draw.random() < 0.25:
                yield [(draw.choice(USERS), "POST", draw.choice(writes), {})]
            step = []
            for user in draw.sample(USERS, draw.randint(1, 2)):
                offered = {
                    "X-Badge": user,
                    "X-Key": user,
                    "Authorization": f"Bearer {user}",
                    "Accept-Encoding": "identity",
                    "User-Agent": user,
                }
                headers = {k: v for k, v in offered.items() if draw.random() < 0.15}
                query = f"?code={user}" if "guard3" in path else ""
                step.append((user, "GET", path + query, headers))
            yield step


async def visit(shop, seed):
    clients = {
        user: httpx.AsyncClient(
            transport=httpx.ASGITransport(shop.app, client=(user, 1)),
            base_url="http://shop.test",
        )
        for user in USERS
    }

    async def fetch(user, method, url, headers):
        answer = await clients[user].request(method, url, headers=headers)
        kept = {k: v for k, v in answer.headers.items() if k not in CACHE_HEADERS}
        # The signature of a session has a timestamp.
        kept["set-cookie"] = kept.get("set-cookie", "").partition(".")[0]
        # Middleware order decides how a body is chunked and `Vary` is ordered.
        kept["vary"] = set(kept.get("vary", "").split(", "))
        kept.pop("content-length", None)
        return user, url, headers, answer.status_code, answer.text, kept

    return [
        await asyncio.gather(*(fetch(*request) for request in step))
        for step in generate_steps(seed, shop.paths)
    ]


@pytest.mark.release_unless(seed=[0, 1])
@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_cache_changes_no_answer(seed):
    plain, caching = Shop(seed, with_cache=False), Shop(seed, with_cache=True)
    with isolated():
        expected, actual = (asyncio.run(visit(shop, seed)) for shop in (plain, caching))

    for wanted, got in zip(expected, actual, strict=True):
        assert wanted == got
    assert caching.renderings < plain.renderings

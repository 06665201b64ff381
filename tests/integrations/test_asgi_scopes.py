"""A page varies with each scope that its endpoint or a dependency reads."""

import asyncio
from contextvars import ContextVar
from typing import Annotated

import pytest

import meshcache
from meshcache.testing import isolated

pytest.importorskip("fastapi")
pytest.importorskip("httpx")

import httpx
from fastapi import Depends, FastAPI, Request

from meshcache.integrations.asgi import ResponseCache, cached

pytestmark = pytest.mark.slow

tenant = ContextVar("tenant")


def create_site(renderings):
    shop, app = meshcache.Cache("site", scope=tenant.get), FastAPI()
    app.add_middleware(ResponseCache)
    name = shop.memoize(name="name", identity="code")(lambda: tenant.get())  # noqa: PLW0108
    page = cached(300, public=True, max_age=60)

    def render(text):
        renderings.append(text)
        return text

    def choose(request: Request):
        """Set the tenant in a context that the endpoint does not get."""
        tenant.set(request.scope["account"])
        return name()

    @app.get("/sync")
    @page
    def in_thread():
        return render(name())

    @app.get("/async")
    @page
    async def on_loop():
        return render(await shop.aget_or_load("name", tenant.get))

    @app.get("/dependency")
    @page
    async def by_dependency(found: Annotated[str, Depends(choose)]):
        return render(found)

    async def site(scope, receive, send):
        scope["account"] = scope["client"][0]
        if scope["path"] != "/dependency":
            tenant.set(scope["account"])
        await app(scope, receive, send)

    return site


async def visit(site, name, path):
    transport = httpx.ASGITransport(site, client=(name, 1))
    async with httpx.AsyncClient(transport=transport, base_url="http://a") as client:
        return await client.get(path)


@pytest.mark.parametrize(
    ("path", "rendered"), [("/sync", "aba"), ("/async", "aba"), ("/dependency", "ab")]
)
def test_each_tenant_gets_its_own_page_which_no_proxy_may_share(path, rendered):
    renderings = []
    with isolated():
        site = create_site(renderings)
        for name in "ababab":
            response = asyncio.run(visit(site, name, path))

            assert name == response.json()
            assert response.headers["cache-control"].startswith("private")
    assert [*rendered] == renderings


def test_workers_share_a_page_whichever_user_of_its_scope_they_met_first():
    renderings = []

    def create_worker():
        app = FastAPI()
        app.add_middleware(ResponseCache)

        @app.get("/{source}")
        @cached(300, public=True)
        async def page(source: str):
            renderings.append(source)
            return sources[source]()

        return app

    with isolated():
        sources = {
            name: meshcache.memoize(name=name, scope=tenant.get)(lambda: "text")
            for name in ("menu", "news")
        }
        first, second = create_worker(), create_worker()
        token = tenant.set("a")
        for worker, path in [(first, "/menu"), (second, "/news"), (first, "/menu")]:
            asyncio.run(visit(worker, "a", path))
        asyncio.run(visit(second, "a", "/menu"))
        tenant.reset(token)

    assert ["menu", "news", "menu"] == renderings

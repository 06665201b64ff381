"""A site for `application.py`, whose page shows the price that this process knows."""

import asyncio

import httpx
from fastapi import FastAPI, Response

from meshcache.integrations.asgi import ResponseCache, cached

app = FastAPI()
app.add_middleware(ResponseCache)
prices = {}


@app.get("/tea/{name}")
@cached(ttl=600)
async def show(name: str, response: Response) -> int:
    response.headers["Vary"] = "User-Agent"
    return prices[name]


@app.put("/tea/{name}")
async def change(name: str) -> None:
    """The test changes the prices."""


def ask(method: str, names: list[str]) -> list:
    """Return the answer for each of the teas, to each of two browsers."""

    async def visit() -> list:
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://a") as web:
            return [
                (
                    await web.request(
                        method, f"/tea/{name}?cup=1", headers={"User-Agent": browser}
                    )
                ).json()
                for name in names
                for browser in ("phone", "desktop")
            ]

    return asyncio.run(visit())

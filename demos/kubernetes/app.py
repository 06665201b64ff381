"""A WSGI application with cached prices, stored carts and endpoints for probes."""

from __future__ import annotations

import json
import time
from wsgiref.types import StartResponse, WSGIEnvironment

import meshcache

prices = meshcache.Cache("prices", ttl=3600)
carts = meshcache.Cache("carts", ttl=3600)


@prices.memoize
def load_price(tea: str) -> dict[str, float]:
    """Stand in for a slow query."""
    return {"price": len(tea) / 2, "loaded_at": time.time()}


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Serve /price/<tea>, /cart/<user>, /ready and /live."""
    path, status = environ["PATH_INFO"], "200 OK"
    body: object = {}
    if path.startswith("/price/"):
        body = load_price(path.removeprefix("/price/"))
    elif path.startswith("/cart/") and environ["REQUEST_METHOD"] == "POST":
        size = int(environ.get("CONTENT_LENGTH") or 0)
        carts.set(path, environ["wsgi.input"].read(size).decode())
    elif path.startswith("/cart/"):
        body = carts.get(path)
    elif path == "/ready":
        if not meshcache.node().ready:
            status = "503 Service Unavailable"
    elif path != "/live":
        status = "404 Not Found"
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(body).encode()]

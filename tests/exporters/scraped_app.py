"""A WSGI application that makes one memoized call per request, and has /metrics."""

from __future__ import annotations

import os

from prometheus_client import REGISTRY, generate_latest

import meshcache
from meshcache.exporters.prometheus import MeshCacheCollector

REGISTRY.register(MeshCacheCollector())


@meshcache.Cache("shop", ttl=None).memoize(name="price")
def price(item):
    return len(item)


def app(environ, respond):
    respond("200 OK", [("Content-Type", "text/plain; version=0.0.4")])
    if environ["PATH_INFO"] == "/metrics":
        return [generate_latest()]
    price(environ["PATH_INFO"])
    return [b"%d" % os.getpid()]

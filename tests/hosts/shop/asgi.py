"""The pages of the busiest hour under asyncio. `SHOP_REDIS` is as in `wsgi.py`."""

from __future__ import annotations

import asyncio
import os
import pickle

from fastapi import FastAPI, Request
from redis.asyncio import Redis

import meshcache
from tests.hosts.shop import rush
from tests.hosts.shop.status import read_status


class RedisCache:
    """Redis behind the interface of `meshcache.Cache`, as far as the pages need it."""

    def __init__(self, url):
        self._redis = Redis.from_url(url)

    async def aget(self, key):
        data = await self._redis.get(key)
        return data and pickle.loads(data)

    async def aset(self, key, value):
        return await self._redis.set(key, pickle.dumps(value), ex=rush.TTL)

    async def aincr(self, key):
        return await self._redis.incr(key)

    async def aget_or_load(self, key, load):
        if (value := await self.aget(key)) is None:
            await self.aset(key, value := await load())
        return value

    async def aget_many(self, keys):
        found = zip(keys, await self._redis.mget(keys), strict=True)
        return {key: pickle.loads(data) for key, data in found if data}

    async def aset_many(self, values):
        for key, value in values.items():
            await self.aset(key, value)


REDIS = os.environ.get("SHOP_REDIS")
cache = RedisCache(REDIS) if REDIS else meshcache.Cache("shop", ttl=rush.TTL)
application = FastAPI()
application.get("/status")(read_status)


async def has_failed(write):
    try:
        return await write is False
    except meshcache.PeerUnavailable:
        return True


@application.get("/rush/page")
async def page(request: Request):
    report, session = rush.Report(), request.cookies["sessionid"]

    async def load_fragment():
        with report.count_load():
            return await asyncio.sleep(rush.LOAD_SECONDS, rush.FRAGMENT)

    names = request.query_params.getlist("fragment")
    with report.time_cache_calls():
        report.version = version = await cache.aget(session)
        report.failed_writes += await has_failed(cache.aincr(f"pages:{session}"))
        for name in names:
            assert rush.FRAGMENT == await cache.aget_or_load(name, load_fragment)
    await asyncio.sleep(rush.QUERY_SECONDS)
    rush.render_page()
    if version and "save" in request.query_params:
        with report.time_cache_calls():
            report.failed_writes += await has_failed(cache.aset(session, version + 1))
    return vars(report)


@application.get("/rush/fill")
async def fill():
    await cache.aset_many(dict.fromkeys(rush.SESSIONS, 1))
    await cache.aset_many(dict.fromkeys(rush.POPULAR_FRAGMENTS, rush.FRAGMENT))
    return {}


@application.get("/rush/count")
async def count():
    return {
        "sessions": len(await cache.aget_many(rush.SESSIONS)),
        "fragments": len(await cache.aget_many(rush.POPULAR_FRAGMENTS)),
    }

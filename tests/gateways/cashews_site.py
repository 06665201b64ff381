"""A FastAPI site that keeps prices in cashews, as the guide to the gateway shows it."""

import os
from contextlib import asynccontextmanager

import cashews
import fastapi

import meshcache

prices = cashews.Cache()


@asynccontextmanager
async def lifespan(_app):
    # By default cashews hides a failed call.
    prices.setup(meshcache.start(redis=0).redis_url, suppress=False)
    yield
    await prices.close()


app = fastapi.FastAPI(lifespan=lifespan)


@app.get("/hosts")
def count_hosts():
    node = meshcache.node()
    return len({member.host_id for member in node.table().members}) * node.settled


@app.get("/get/{name}")
async def read(name: str):
    return os.getpid(), await prices.get(name)


@app.get("/set/{name}")
async def write(name: str):
    return os.getpid(), await prices.set(name, "old", expire=600)


@app.get("/delete/{name}")
async def delete(name: str):
    return os.getpid(), await prices.delete(name)

"""The storage for `limits`, beside that package's own storage on a real Redis."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

pytest.importorskip("limits")
pytest.importorskip("redis")

import limits
import redis
from limits.aio.strategies import STRATEGIES as ASYNC_STRATEGIES
from limits.errors import StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import meshcache
from meshcache.integrations.limits import MAX_TIMES
from meshcache.testing import time_travel
from tests.gateways.conftest import real_redis  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.processes]

DAY = 86_400
SEQUENCES = 40 if os.environ.get("TESTS_LONG") else 4
every_strategy = pytest.mark.parametrize("strategy", sorted(STRATEGIES))


@pytest.fixture
def redis_url(request):
    return f"redis://127.0.0.1:{request.getfixturevalue('real_redis')}"


@pytest.fixture
def advance(redis_url, monkeypatch):
    """Move the clocks of meshcache and of `limits`, and age the keys in Redis."""
    real_time = time.time
    with time_travel() as clock, redis.from_url(redis_url) as client:
        monkeypatch.setattr(time, "time", lambda: real_time() + clock.moved)

        def move(seconds):
            clock.advance(seconds)
            for key in client.keys("*"):
                client.pexpire(key, client.pttl(key) - round(seconds * 1000))

        yield move
        client.flushall()


@every_strategy
@pytest.mark.parametrize(
    "scheme", ["meshcache", pytest.param("async+meshcache", marks=pytest.mark.release)]
)
def test_generated_requests_get_the_decisions_of_redis(  # noqa: PLR0917
    strategy, scheme, make_node, redis_url, advance, runner
):
    is_async = scheme != "meshcache"
    storage = storage_from_string(f"{scheme}://", node=make_node(directory=False))
    ours = (ASYNC_STRATEGIES if is_async else STRATEGIES)[strategy](storage)
    theirs = STRATEGIES[strategy](storage_from_string(redis_url))
    decisions = set()

    def ask_both(method, *arguments, **options):
        found = getattr(ours, method)(*arguments, **options)
        expected = getattr(theirs, method)(*arguments, **options)
        return expected, runner.run(found) if is_async else found

    for seed in range(SEQUENCES):
        draw = random.Random(seed)
        item = limits.RateLimitItemPerDay(draw.choice([1, 3, 10, 25]))
        for step in range(250):
            user, cost = draw.choice(["ann", "é" * 2000]), draw.choice([1, 1, 1, 2, 7])
            if draw.random() < 0.25:
                advance(DAY * draw.uniform(0, draw.choice([0.1, 0.1, 0.5, 2.5])))
            method = draw.choices(["hit", "test", "stats", "clear"], [30, 5, 5, 1])[0]
            if method == "clear":
                ask_both("clear", item, user)
            elif method == "stats":
                advance(1)  # In its first millisecond, a window in Redis reads as over.
                expected, found = ask_both("get_window_stats", item, user)
                assert expected.remaining == found.remaining, (seed, step)
                assert abs(expected.reset_time - found.reset_time) < 5, (seed, step)
            else:
                expected, found = ask_both(method, item, user, cost=cost)
                assert expected == found, (seed, step)
                decisions.add(found)

    assert {True, False} == decisions
    theirs.storage.storage.close()


@pytest.mark.release
def test_a_large_moving_window_stays_small_and_admits_no_excess(make_node):
    node = make_node(directory=False)
    limiter = STRATEGIES["moving-window"](
        storage_from_string("meshcache://", node=node)
    )
    item, admitted = limits.RateLimitItemPerDay(3000), []
    with time_travel() as clock:
        for _ in range(5000):
            clock.advance(DAY / 4000)
            if limiter.hit(item):
                admitted.append(clock.moved)
        times, _ = node.cache("limits").get(f"moving/{item.key_for()}")

    assert len(times) <= MAX_TIMES + 1
    assert 3990 <= len(admitted) <= 4000
    assert all(
        b - a > DAY - 60 for a, b in zip(admitted, admitted[3000:], strict=False)
    )


@pytest.mark.release_unless(strategy=["fixed-window"])
@every_strategy
def test_concurrent_tasks_on_two_hosts_get_exactly_the_limit(strategy, pair, name):
    limiters = [
        ASYNC_STRATEGIES[strategy](
            storage_from_string(f"async+meshcache://{name}", node=node)
        )
        for node in pair
    ]

    async def hit_together():
        item = limits.parse("200/hour")
        return await asyncio.gather(*(each.hit(item) for each in limiters * 150))

    assert 200 == sum(asyncio.run(hit_together()))


def test_storages_are_reset_separately_and_name_ignored_options(solo, caplog):
    item = limits.parse("1/hour")
    one, two = (
        STRATEGIES["fixed-window"](storage_from_string(uri, node=solo, **options))
        for uri, options in [("meshcache://a", {}), ("meshcache://b", {"db": 1})]
    )
    assert [True, True, True] == [one.hit(item, cost=0), one.hit(item), two.hit(item)]
    assert 1 == one.storage.reset()

    assert [True, False] == [one.hit(item), two.hit(item)]
    assert "ignores the options db" in caplog.text


def test_async_reset_counts_the_limits_of_every_strategy(solo, name, runner):
    storage = storage_from_string(f"meshcache://{name}", node=solo)
    for strategy in STRATEGIES.values():
        strategy(storage).hit(limits.parse("1/hour"), "a key too long to keep" * 500)
    twin = storage_from_string(f"async+meshcache://{name}", node=solo)

    assert [len(STRATEGIES), 0] == [runner.run(twin.reset()) for _ in range(2)]


@pytest.mark.parametrize("credentials", [":hunter2@", "ada:hunter2@", ":hunter2/@x@"])
def test_password_in_the_url_stays_out_of_the_name(solo, credentials):
    storage = storage_from_string(f"meshcache://{credentials}shop/0", node=solo)

    assert "limits:shop/0" == storage._cache.name


WORKER = """
import json, sys, limits, meshcache, meshcache.integrations.limits
meshcache.start(**json.loads(sys.argv[1])).wait_ready(peers=int(sys.argv[2]), timeout=90)
print(flush=True)
for line in sys.stdin:
    uri, strategy = line.split()
    storage = limits.storage.storage_from_string(uri)
    limiter, item = limits.strategies.STRATEGIES[strategy](storage), limits.parse("300/hour")
    hits = [[limiter.hit(item, strategy, user) for user in "abcd"] for _ in range(80)]
    print(json.dumps([sum(each) for each in zip(*hits)]), flush=True)
"""  # noqa: E501


@contextmanager
def start_workers(folder, cluster, hosts, peers):
    with ExitStack() as stack:
        workers = []
        for host in hosts:
            (folder / host).mkdir(mode=0o700, exist_ok=True)
            settings = {
                "cluster": cluster,
                "runtime_dir": str(folder),
                "arena_dir": str(folder / host),
            }
            command = [sys.executable, "-c", WORKER, json.dumps(settings), str(peers)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            worker = subprocess.Popen(command, **pipes, text=True, bufsize=1)
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        assert all(worker.stdout.readline() for worker in workers)
        yield workers


@pytest.mark.release
def test_eight_processes_on_two_hosts_admit_as_many_as_on_redis(
    tmp_path, cluster, redis_url
):
    with start_workers(tmp_path, cluster, "ab" * 4, peers=7) as workers:

        def count_admitted(uri, strategy):
            for worker in workers:
                print(uri, strategy, file=worker.stdin)
            counts = [json.loads(worker.stdout.readline()) for worker in workers]
            return [sum(user) for user in zip(*counts, strict=True)]

        for strategy in STRATEGIES:
            on_redis = count_admitted(redis_url, strategy)
            assert [300] * 4 == on_redis == count_admitted("meshcache://", strategy)


def test_a_hit_raises_while_its_owner_is_unreachable(
    tmp_path, cluster, make_node, until
):
    settings = {"request_timeout": 0.2, "outage_timeout": 60}
    node = make_node(host_lane=False, replicas=0, **settings)  # No backup takes over.
    storage = storage_from_string("meshcache://", node=node, wrap_exceptions=True)
    item = limits.parse("1/hour")

    def is_remote(user):
        keys = (p + item.key_for(user) for p in ("", "moving/", "sliding/"))
        return all(node.owner("limits", k).node_id != node.me.node_id for k in keys)

    with start_workers(tmp_path, cluster, "a", peers=1) as (owner,):
        until(lambda: node.wait_ready(peers=1).settled)
        user = next(filter(is_remote, map(str, range(100_000))))
        limiters = [create(storage) for create in STRATEGIES.values()]
        assert all(limiter.hit(item, user) for limiter in limiters)
        assert storage.check()
        owner.send_signal(signal.SIGSTOP)
        os.waitpid(owner.pid, os.WUNTRACED)

        for limiter in limiters:
            with pytest.raises(StorageError) as raised:
                limiter.hit(item, user)
            assert isinstance(raised.value.storage_error, meshcache.PeerUnavailable)
        until(lambda: not storage.check())


@pytest.mark.release_unless(strategy=["fixed-window"])
@every_strategy
def test_flask_limiter_counts_across_hosts(strategy, pair, name):
    flask = pytest.importorskip("flask")
    flask_limiter = pytest.importorskip("flask_limiter")

    def create_client(node):
        app = flask.Flask(name)
        limiter = app.limiter = flask_limiter.Limiter(
            lambda: "ann",
            app=app,
            storage_uri=f"meshcache://{name}",
            storage_options={"node": node},
            strategy=strategy,
            headers_enabled=True,
        )
        app.get("/")(limiter.limit("3/hour")(lambda: "page"))
        return app.test_client()

    replies = [client.get("/") for client in [*map(create_client, pair)] * 2]

    assert [200, 200, 200, 429] == [reply.status_code for reply in replies]
    assert [*"2100"] == [reply.headers["X-RateLimit-Remaining"] for reply in replies]


@pytest.mark.release_unless(strategy=["fixed-window"])
@every_strategy
def test_slowapi_counts_across_hosts(strategy, pair, name):
    slowapi, httpx = pytest.importorskip("slowapi"), pytest.importorskip("httpx")
    from starlette.applications import Starlette
    from starlette.responses import Response

    async def request_from(node):
        limiter = slowapi.Limiter(
            lambda: "ann",
            storage_uri=f"meshcache://{name}",
            storage_options={"node": node},
            strategy=strategy,
        )

        @limiter.limit("3/hour")
        async def page(request):
            return Response()

        app = Starlette()
        app.add_route("/", page)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            return (await client.get("http://shop/")).status_code

    assert [200, 200, 200, 429] == [asyncio.run(request_from(n)) for n in pair * 2]

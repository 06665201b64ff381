"""The processes that take the steps of a history."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
import traceback
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import NamedTuple
from uuid import uuid4

import meshcache

from .applications import Application, Site


class Outcome(NamedTuple):
    answer: object
    expected: object
    events: list
    loads_without_cache: int


class RollBack(Exception):
    pass


class HostFailed(Exception):
    pass


def choose_rows(answer, lagging, newest):
    """Return the replica's answer, with the primary's rows where *answer* has those."""
    parts = answer, lagging, newest
    if all(isinstance(each, list) and len(each) == len(newest) for each in parts):
        return [*map(choose_rows, *parts)]
    return newest if answer == newest else lagging


def is_settled(hosts):
    node = meshcache.node()
    alive = sum(member.state.name == "ALIVE" for member in node.members())
    return alive == hosts and node.settled


class Host:
    """Each actor has a thread, and so a connection, of its own."""

    def __init__(self, orm, plan, *, has_replica):
        self._has_replica = has_replica
        self._orm, self._functions = orm, plan.functions
        self._cached = Application(orm, plan, is_cached=True)
        self._plain = Application(orm, plan, is_cached=False)
        self._threads = defaultdict(lambda: ThreadPoolExecutor(1))
        self._transactions = defaultdict(ExitStack)
        self._rows = None
        if "pages" in plan.parts:
            self._site = Site(self._cached, plan)
            self._transactions["site"].enter_context(self._site.client)

    def open_accounts(self):
        self._cached.open_accounts()

    def is_settled(self, hosts):
        return is_settled(hosts)

    def take(self, step):
        self._cached.events, self._plain.events = [], []
        action = getattr(self, f"_{step.action}")
        future = self._threads[step.actor].submit(action, step.actor, *step.arguments)
        answer, expected = future.result() or (None, None)
        loads = sum(event[0] == "load" for event in self._plain.events)
        return Outcome(answer, expected, self._cached.events, loads)

    def _read(self, actor, name, caller, number):
        if actor != "visitor" or not self._has_replica:
            return self._compare(actor, name, caller, number)
        # A visitor's functions with `depends_on` read from the replica.
        applications = self._cached, self._plain
        for each in applications:
            each.may_use_replica = True
        answer, lagging = self._compare(actor, name, caller, number)
        for each in applications:
            each.may_use_replica = False
        function = self._functions[name]
        source = function.sources[0][0] if function.is_page else function
        return answer, choose_rows(
            answer, lagging, self._plain.read(source, caller, number)
        )

    def _compare(self, actor, name, caller, number):
        function = self._functions[name]
        if function.is_page:
            expected = self._plain.read(function.sources[0][0], caller, number)
            return self._site.read(function, caller, number), expected
        found = self._cached.read(function, caller, number)
        answer = deepcopy(found)
        found[0].append("changed by a caller")
        if actor == "laggard":
            return None  # Both its own rows and the committed ones are right.
        return answer, self._plain.read(function, caller, number)

    def _read_beside_visitor(self, actor, name, caller, number):
        read = partial(self._cached.read, self._functions[name], caller, number)
        first = self._threads["visitor"].submit(read)
        assert self._cached.has_begun_slow_load.wait(30)
        return read(), first.result()

    def _fetch(self, actor):
        self._orm.fetch_returned()

    def _commit_and_go_on(self, actor):
        self._orm.commit_and_go_on()

    def _read_rows(self, actor):
        self._rows = self._orm.read_rows()

    def _write(self, actor, *change):
        self._orm.write(*change)

    def _invalidate(self, actor, name, *how):
        self._cached.invalidate(self._functions[name], *how)

    def _begin(self, actor):
        self._transactions[actor].enter_context(self._orm.begin())

    def _commit(self, actor):
        self._transactions[actor].close()

    def _roll_back(self, actor):
        self._transactions[actor].__exit__(RollBack, RollBack(), None)


def start_host(make_orm, database, plan, options):
    orm = make_orm(database, plan)
    meshcache.start(**options)
    return Host(orm, plan, has_replica=bool(database.replica))


def serve(pipe, start, *arguments):
    try:
        host = start(*arguments)
        while True:
            name, *arguments = pipe.recv()
            pipe.send(getattr(host, name)(*arguments))
    except Exception:  # noqa: BLE001 - the parent reports it
        pipe.send(HostFailed(traceback.format_exc(limit=-4)))


class Remote:
    """A `Host` in a forked process, so that no seed sees what another has left."""

    def __init__(self, *arguments, start=start_host):
        context = multiprocessing.get_context("fork")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=serve, args=(theirs, start, *arguments))
        self._process.start()
        theirs.close()

    def call(self, *request):
        self._pipe.send(request)
        if not self._pipe.poll(60):
            raise HostFailed("no answer within 60 s")
        if isinstance(reply := self._pipe.recv(), HostFailed):
            raise reply
        return reply

    def kill(self):
        self._process.kill()
        self._process.join()
        self._pipe.close()


@contextmanager
def start_hosts(count, *arguments, start=start_host):
    """Yield the hosts of a new cluster. *start* gets *arguments* and their settings."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ["MESHCACHE_CLUSTER"] = f"test-{uuid4().hex[:12]}"
        os.environ["MESHCACHE_RUNTIME_DIR"] = folder
        settings = {"host_lane": False} if count > 1 else {}
        hosts = []
        for _ in range(count):
            host = Remote(*arguments, settings, start=start)
            stack.callback(host.kill)
            hosts.append(host)
        end = time.monotonic() + 60
        while not all(host.call("is_settled", len(hosts)) for host in hosts):
            if time.monotonic() > end:
                raise TimeoutError("the hosts have not found each other")
            time.sleep(0.02)
        yield hosts

"""Visitors who remember what they have stored, and the balancer that they come through.

Each visitor has keys of its own and makes one request at a time, so it knows the right
answer to every read. A removed or overwritten value is always harm. So is a miss or an
error, unless the operator has said that the manual allows it.
"""

from __future__ import annotations

import math
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from tests.days.machines import PageError, WebServer, unpack

SESSIONS = 40
TAGS = "abcd"
PRICES_PER_TAG = 8
KEYS_PER_READ = 12
SECONDS_BETWEEN_PAGES = 0.25

Call = Callable[..., Any]
RunCalls = Callable[[list[tuple[Any, ...]]], list[dict[str, Any]]]


class Record:
    """What a day has shown so far, and which failures the manual allows."""

    def __init__(self) -> None:
        self.step = 0
        self.harms: list[tuple[int, str]] = []
        self.slowest_pages: dict[int, float] = defaultdict(float)
        self.cache_times: dict[int, list[tuple[float, str]]] = defaultdict(list)
        """The seconds inside cache calls, without the wait for a worker, and where."""
        self.stops: dict[int, list[float]] = defaultdict(list)
        self.checked: Counter[str] = Counter()
        self.lossy_until = -math.inf
        """What was stored before this time may be gone, and earlier calls may fail."""
        self.crashing_until = -math.inf
        """An increment that began before this time may fail."""

    def add_harm(self, text: str) -> None:
        self.harms.append((self.step, text))

    def add_cache_times(self, caller: str, *answers: dict[str, Any]) -> None:
        """Note the times that the site has measured, for the step in which they end."""
        for seconds, name in filter(None, (each.get("cache_time") for each in answers)):
            self.cache_times[self.step].append((seconds, f"{caller} {name}"))


class Balancer:
    """Sends requests to the servers that have passed their health check."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._changed = threading.Condition()
        self._busy: list[WebServer] = []
        self._pauses = 0
        self._is_closed = False
        self.servers: list[WebServer] = []

    def add(self, server: WebServer) -> None:
        with self._changed:
            self.servers.append(server)
            self._changed.notify_all()

    def drain(self, *servers: object) -> None:
        """Send these servers no more requests, and wait for those that they have."""
        with self._changed:
            self.servers = [each for each in self.servers if each not in servers]
            self._changed.wait_for(lambda: not set(self._busy) & set(servers))

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Run the body while no request runs."""
        with self._changed:
            self._pauses += 1
            self._changed.wait_for(lambda: not self._busy)
        try:
            yield
        finally:
            with self._changed:
                self._pauses -= 1
                self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def serve(self, visit: Callable[[Call], None], chance: random.Random) -> bool:
        """Run *visit* on some server once there is one; return False if closed."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_closed or (self.servers and not self._pauses)
            )
            if self._is_closed:
                return False
            server = self.servers[int(chance.random() * len(self.servers))]
            self._busy.append(server)
        step, began = self._record.step, time.monotonic()
        try:
            visit(server.call)
        finally:
            with self._changed:
                pages = self._record.slowest_pages
                pages[step] = max(pages[step], time.monotonic() - began)
                self._busy.remove(server)
                self._changed.notify_all()
        return True


class Entry(NamedTuple):
    value: int | None
    """None if it was removed."""
    written_at: float
    written_by: str
    step: int


class Visitor:
    """Logs in and out, stores and invalidates prices, counts, and checks all that."""

    def __init__(self, name: str, record: Record, seed: int) -> None:
        self._name, self._record = name, record
        self._chance = random.Random(f"{seed} {name}")
        self._sessions: dict[str, Entry] = {}
        self._prices: dict[str, Entry] = {}
        self._price = 0
        self._shelves = self._counters = 0
        self._counted_since: float | None = None
        self._counts = range(1)
        """The values that the counter may have."""

    @property
    def _shelf(self) -> str:
        return f"{self._name}-prices-{self._shelves}"

    def _report_failure(self, name: str, error: PageError, began: float) -> None:
        if began > self._record.lossy_until:
            seconds = time.monotonic() - began
            self._record.add_harm(f"{name} failed after {seconds:.1f} s ({error})")

    def _write(self, call: Call, request: tuple[Any, ...], keys, value=None) -> None:
        """Make a request that gives *keys* this *value*, and remember that."""
        name, began = request[0], time.monotonic()
        entries = self._sessions if name == "log_out" else self._prices
        try:
            call(*request)
        except PageError as error:
            self._report_failure(name, error, began)
            # A failed write may take effect at any later time, or never.
            for key in keys if name == "log_out" else list(entries):
                del entries[key]
            self._shelves += name != "log_out"
        else:
            entry = Entry(value, began, name, self._record.step)
            entries.update(dict.fromkeys(keys, entry))

    def log_in(self, call: Call, count: int = 1) -> None:
        began = time.monotonic()
        try:
            keys = call("log_in", count)
        except PageError as error:
            self._report_failure("log_in", error, began)
        else:
            entry = Entry(1, began, "log_in", self._record.step)
            self._sessions.update(dict.fromkeys(keys, entry))

    def _plan_logout(self, count: int):
        keys = self._sample([k for k, e in self._sessions.items() if e.value], count)
        return ("log_out", keys), keys

    def _plan_delete(self):
        keys = self._sample(_list_keys(TAGS), 4)
        return ("delete_prices", self._shelf, keys), keys

    def _plan_invalidation(self):
        tag = self._chance.choice(TAGS)
        return ("invalidate_tag", self._shelf, tag), _list_keys(tag)

    def _plan_clear(self):
        return ("clear_prices", self._shelf), _list_keys(TAGS)

    def store_prices(self, call: Call, tag: str) -> None:
        self._price += 1
        request = "store_prices", self._shelf, _list_keys(tag), self._price, tag
        self._write(call, request, _list_keys(tag), self._price)

    def count(self, call: Call) -> None:
        record, began = self._record, time.monotonic()
        try:
            if self._counted_since is None:
                self._counters += 1
                if not call("create_counter", f"{self._name}-{self._counters}"):
                    raise PageError("a new key could not be added")  # noqa: TRY301
                self._counted_since, self._counts = began, range(1)
                return
            before = call("count", f"{self._name}-{self._counters}") - 1
        except PageError as error:
            self._counts = range(self._counts.start, self._counts.stop + 1)
            if (self._counted_since or began) < record.lossy_until:
                self._counted_since = None
            elif began > record.crashing_until:
                self._report_failure("count", error, began)
            return
        is_exact = self._counted_since > record.lossy_until
        if before >= self._counts.stop or (is_exact and before < self._counts.start):
            record.add_harm(f"a counter was {before} instead of {self._counts[-1]}")
        record.checked["counts"] += 1
        self._counts = range(before + 1, before + 2)
        if not is_exact and began > record.lossy_until:
            self._counted_since = None

    def _sample(self, keys, count: int) -> list[str]:
        return self._chance.sample(list(keys), min(count, len(keys)))

    def _check(self, call: Call, kind: str, count: int) -> None:
        entries = self._sessions if kind == "sessions" else self._prices
        if not (keys := self._sample(entries, count)):
            return
        shelf, began = (self._shelf,) * (kind == "prices"), time.monotonic()
        try:
            found = call(f"read_{kind}", *shelf, keys)
        except PageError as error:
            self._report_failure(f"read_{kind}", error, began)
            return
        self._record.checked[kind] += len(keys)
        faults = Counter(self._judge(entries[key], found.get(key)) for key in keys)
        seconds = time.monotonic() - began
        for fault, number in faults.items():
            if fault:
                text = (
                    f"{number} of {len(keys)} {kind} {fault} (read in {seconds:.1f} s)"
                )
                self._record.add_harm(text)

    def _judge(self, entry: Entry, found: int | None) -> str | None:
        if found == entry.value:
            return None
        if found is not None:
            return f"are STALE after {entry.written_by} in step {entry.step}"
        return "are missing" if entry.written_at > self._record.lossy_until else None

    def fill(self, call: Call) -> None:
        """Store plenty of everything."""
        present = sum(bool(entry.value) for entry in self._sessions.values())
        for _ in range(present, SESSIONS, 10):
            self.log_in(call, 10)
        for tag in TAGS:
            self.store_prices(call, tag)
        self.count(call)

    def audit(self, call: Call) -> None:
        """Check everything."""
        self._check(call, "sessions", len(self._sessions))
        self._check(call, "prices", len(self._prices))
        self.count(call)

    def remove_some(self, run_calls: RunCalls) -> None:
        """Log out and invalidate through a job, a task or pages."""
        plans = [self._plan_delete(), self._plan_logout(10), self._plan_invalidation()]
        plans += [self._plan_clear()] * self._chance.choice([0, 1])
        answers = run_calls([request for request, _ in plans])
        shelf = self._shelf
        for (request, keys), answer in zip(plans, answers, strict=True):
            if shelf == self._shelf:
                self._write(lambda *_, answer=answer: unpack(answer), request, keys)

    def visit(self, call: Call) -> None:
        """Request one page."""
        pages = (
            (10, lambda: self._check(call, "sessions", KEYS_PER_READ)),
            (8, lambda: self._check(call, "prices", KEYS_PER_READ)),
            (4, lambda: self.count(call)),
            (3, lambda: self.log_in(call)),
            (3, lambda: self.store_prices(call, self._chance.choice(TAGS))),
            (2, lambda: self._write(call, *self._plan_logout(1))),
            (1, lambda: self._write(call, *self._plan_delete())),
            (1, lambda: self._write(call, *self._plan_invalidation())),
            (0.5, lambda: self._write(call, *self._plan_clear())),
        )
        weights, requests = zip(*pages, strict=True)
        self._chance.choices(requests, weights)[0]()

    def browse(self, balancer: Balancer) -> None:
        """Request pages until the balancer closes."""
        while balancer.serve(self.visit, self._chance):
            time.sleep(SECONDS_BETWEEN_PAGES)


def _list_keys(tags: str) -> list[str]:
    return [f"{tag}{number}" for tag in tags for number in range(PRICES_PER_TAG)]


def do_servers_agree(servers: list[WebServer]) -> bool:
    """Return whether each server reads what the first has just stored."""
    keys, price = _list_keys(TAGS), time.monotonic_ns()
    try:
        servers[0].call("store_prices", "probe", keys, price, "probe")
        wanted = dict.fromkeys(keys, price)
        return all(
            each.call("read_prices", "probe", keys) == wanted for each in servers
        )
    except PageError as error:
        if str(error).startswith(("PeerUnavailable", "PeerTimeout")):
            return False
        raise

"""Start, signal and question the workers of hosts on loopback.

A host is an address and a runtime directory. Workers are forked, as under gunicorn's
`--preload`, because importing meshcache would be most of the cost of a fault.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
import secrets
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

from meshcache.hashing import PARTITIONS
from tests.fleet.firewall import drop_connections, find_group, restore_connections
from tests.fleet.history import Fault, Journal, Outage, Usage, host_of
from tests.fleet.worker import run_worker, time_until_tick

HOSTS = 3
WORKERS_PER_HOST = 2
PATIENCE = 60.0
"""Seconds in which the fleet must settle, and a worker answer or exit."""


class NoRecovery(Exception):
    """The run cannot continue."""


class Fleet:
    def __init__(self, run, folder, *, has_firewall):
        self.has_firewall = has_firewall
        self.rng = random.Random(run.seed)
        self.journal = Journal(folder, "fleet")
        self.run, self._folder = run, folder
        self._processes, self._pipes = {}, {}
        self._outages = []
        self._has_failed = False
        self._host_numbers, self._worker_numbers = itertools.count(), itertools.count()
        self._network = f"127.{100 + secrets.randbelow(100)}.{secrets.randbelow(250)}"
        self._secret = secrets.token_hex(16)

    @property
    def hosts(self):
        return [*dict.fromkeys(map(host_of, self._processes))]

    def list_workers(self, *hosts):
        return [name for name in self._processes if host_of(name) in hosts]

    # --- starting ----------------------------------------------------------------

    def add_hosts(self, total=HOSTS):
        """Start new hosts until there are *total*."""
        while len(self.hosts) < total:
            self.start_host(f"h{next(self._host_numbers)}")

    def start_host(self, host, seeds=()):
        for _ in range(WORKERS_PER_HOST):
            self.start_worker(host, seeds)

    def start_worker(self, host, seeds=()):
        name = f"{host}w{next(self._worker_numbers)}"
        settings = self._make_settings(host, {host, *self.hosts, *seeds})
        self._pipes[name], theirs = multiprocessing.Pipe()

        def run():
            if self.has_firewall:
                os.setgid(find_group(host))
            run_worker(self.run, self._folder, name, settings, theirs)

        process = multiprocessing.get_context("fork").Process(target=run)
        process.start()
        theirs.close()
        self._processes[name] = process

    def _make_settings(self, host, seeds):
        directory = self._folder / "hosts" / host
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return {
            "cluster": self._folder.name,
            "release": "fleet",
            "secret": self._secret,
            "runtime_dir": directory,
            "bind": self._make_address(host),
            "seeds": [*map(self._make_address, sorted(seeds))],
            **({} if self.run.replicas else {"replicas": 0}),
            "linger": "10m",  # The default, which pytest turns off.
            "max_bytes": "2MB" if self.run.is_full else "64MB",
        }

    def _make_address(self, host):
        return f"{self._network}.{int(host[1:]) % 250 + 1}:7946"

    # --- signals -----------------------------------------------------------------

    def _interrupt(self, workers, number):
        """Send a signal while requests are running, and return the time."""
        time.sleep(time_until_tick() + self.rng.random() * 0.008)
        now = monotonic()
        self._signal(workers, number)
        return now

    def _signal(self, workers, number):
        for name in workers:
            if self._processes[name].is_alive():
                os.kill(self._processes[name].pid, number)

    def stop(self, workers, number=None):
        """End workers gracefully: by default with either of their two signals."""
        number = number or self.rng.choice((signal.SIGTERM, signal.SIGUSR1))
        self._interrupt(workers, number)
        for name in workers:
            if status := self._reap(name):
                self.journal.write("problem", "exit status", f"{name}: {status}")

    def stop_all(self):
        workers, now = [*self._processes], monotonic()
        self.stop(workers, signal.SIGTERM)
        self._outages += [("down", name, now) for name in workers]

    def kill(self, workers):
        now, self._has_failed = self._interrupt(workers, signal.SIGKILL), True
        for name in workers:
            self._reap(name)
        for name in workers:
            kind = "killed" if host_of(name) in self.hosts else "crashed"
            self._outages.append((kind, name, now))

    def pause(self, workers, seconds):
        start, self._has_failed = self._interrupt(workers, signal.SIGSTOP), True
        time.sleep(seconds)
        self._signal(workers, signal.SIGCONT)
        for name in workers:
            self.journal.write("outage", *Outage("paused", name, start, monotonic()))

    def keep_gil(self, workers, seconds):
        start, self._has_failed = monotonic(), True
        with ThreadPoolExecutor() as pool:
            [*pool.map(lambda name: self.ask(name, "keep_gil", seconds), workers)]
        for kind, name in itertools.product(("paused", "stuck"), workers):
            self.journal.write("outage", *Outage(kind, name, start, monotonic()))

    def cut_off(self, host, seconds, *, can_send):
        start, address = monotonic(), self._make_address(host).partition(":")[0]
        self._has_failed = True
        drop_connections(host, address, outgoing_too=not can_send)
        first = self.list_workers(host)[0]
        is_even = not can_send and self.ask(first, "count_other_owners") <= 1
        time.sleep(seconds)
        restore_connections()
        if is_even:
            self.journal.write("outage", *Outage("halved", first, start, monotonic()))
        for name in self.list_workers(host):
            outage = Outage("closed" if can_send else "cut", name, start, monotonic())
            self.journal.write("outage", *outage)

    def _reap(self, name):
        process = self._processes[name]
        process.join(PATIENCE)
        if (status := process.exitcode) is None:
            raise NoRecovery(f"{name} does not exit")
        self._processes.pop(name).close()
        self._pipes.pop(name).close()
        return status

    def dump_stacks(self):
        self._signal(self._processes, signal.SIGUSR2)
        time.sleep(1)

    def close(self):
        for process in self._processes.values():
            process.kill()
            process.join()

    # --- questions ---------------------------------------------------------------

    def ask(self, name, *question):
        pipe = self._pipes[name]
        try:
            pipe.send(question)
            if pipe.poll(PATIENCE):
                return pipe.recv()
        except (EOFError, OSError):
            self._processes[name].join(1)
        status = self._processes[name].exitcode
        raise NoRecovery(f"{name} does not answer; its exit status is {status}")

    def settle(self):
        """Wait until all workers are settled and know each other, twice in a row."""
        deadline, rounds = monotonic() + PATIENCE, 0
        while rounds < 2:
            time.sleep(0.25)
            counts = {name: self.ask(name, "count_members") for name in self._processes}
            rounds = rounds + 1 if {*counts.values()} == {len(counts)} else 0
            if not rounds and monotonic() > deadline:
                self._give_up(f"not settled after {PATIENCE} s: {counts}")

    def await_ready(self):
        """Wait until the workers are `ready`, and after a failure for the backups.

        That is until the gauges show no partition without a complete backup.
        """
        deadline = monotonic() + PATIENCE
        while monotonic() < deadline:
            answers = {
                host_of(w): self.ask(w, "count_protected") for w in self._processes
            }
            if None not in answers.values() and (
                not self._has_failed or sum(answers.values()) == PARTITIONS
            ):
                self._has_failed = False
                return
            time.sleep(0.01)
        self._give_up(f"not ready after {PATIENCE} s: {answers}")

    def _give_up(self, reason):
        states = {name: self.ask(name, "count_partitions") for name in self._processes}
        raise NoRecovery(f"{reason}; {states}")

    def record_fault(self, kind, start):
        end, self._has_failed = monotonic(), False
        self.journal.write("fault", *Fault(kind, start, end, [*self._processes]))
        while self._outages:
            self.journal.write("outage", *Outage(*self._outages.pop(), end))

    def record_census(self):
        census = self.ask(next(iter(self._processes)), "take_census")
        self.journal.write("census", monotonic(), *census)

    def record_usage(self):
        now = monotonic()
        for name in self._processes:
            usage = Usage(now, name, *self.ask(name, "measure_usage"))
            self.journal.write("usage", *usage)

"""What operators do with a site, and what the manual promises for each operation.

No operation may bring an old value back. None may lose an entry or fail a page either,
except inside `_allow_loss`, where a comment gives the manual's reason.

The operator waits only for the site's health check, which touches no cache. There is
one exception, as the manual advises: a cluster that starts empty gets traffic when it
stores entries.
"""

from __future__ import annotations

import json
import math
import os
import signal
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from subprocess import TimeoutExpired
from typing import NamedTuple, TypeVar
from uuid import uuid4

from tests.days.machines import (
    PATIENCE,
    Command,
    DataCentre,
    Job,
    Machine,
    Observer,
    PageError,
    Process,
    TaskWorker,
    WebServer,
    wait_until,
)
from tests.days.visitors import Balancer, Record, Visitor, do_servers_agree

GRACE_SECONDS = 40
QUIET_SECONDS = 15
MAINTENANCE_SECONDS = 70
COMMANDS = "status", "caches", "clean"

Item = TypeVar("Item")


def stagger(items: Iterable[Item], gap_ms: int) -> Iterator[Item]:
    """Yield the items, with a pause before each but the first."""
    for number, item in enumerate(items):
        if number:
            time.sleep(gap_ms / 1000)
        yield item


class Config(NamedTuple):
    """What a deploy can change."""

    package: Path
    secret: str = ""
    accepted_secret: str = ""
    max_bytes: str = "32MB"


class Site:
    """The running servers, and the means to start and stop them."""

    def __init__(self, centre: DataCentre, record: Record, config: Config) -> None:
        self.centre, self.record, self.config = centre, record, config
        self.balancer = Balancer(record)
        self.servers: list[Process] = []

    @property
    def web_servers(self) -> list[WebServer]:
        return [each for each in self.servers if isinstance(each, WebServer)]

    @property
    def is_one_host(self) -> bool:
        return len(self.servers) == 1 or self.centre.setup.platform == "compose"

    def build_settings(self, machine: Machine) -> dict[str, str]:
        settings = {
            "CLUSTER": "shop",
            "MAX_BYTES": self.config.max_bytes,
            "REPLICAS": "" if self.centre.setup.replicas else "0",
            "PRESET": self.config.secret and "lan",
            "SECRET": self.config.secret,
            # The lab has no default route to take the address from.
            "ADVERTISE": self.config.secret and machine.address,
            "ACCEPTED_SECRETS": self.config.accepted_secret,
        }
        return {f"MESHCACHE_{name}": text for name, text in settings.items() if text}

    def _launch(self, kind: type[Process], machine: Machine) -> Process:
        server = kind(machine, self.config.package, self.build_settings(machine))
        if isinstance(server, WebServer):
            server.on_answer = partial(self.record.add_cache_times, "page")
        self.servers.append(server)
        self.servers.sort(key=lambda each: each.machine.number)
        for each in self.servers:
            each.machine.has_met_another |= not self.is_one_host
        return server

    def _admit(self, server: Process) -> None:
        wait_until(server.is_healthy, "a health check")
        if isinstance(server, WebServer):
            self.balancer.add(server)

    def start(self, *places: tuple[type[Process], Machine]) -> list[Process]:
        """Start servers with the story's gaps. Each gets traffic once it is healthy."""
        setup, started, checks = self.centre.setup, [], []
        ordered = places if setup.start_order == "same" else places[::-1]
        # A health check blocks while the application loads, and must delay no other.
        with ThreadPoolExecutor(len(places)) as pool:
            for place in stagger(ordered, setup.start_gap_ms):
                started.append(server := self._launch(*place))
                checks.append(pool.submit(self._admit, server))
        for check in checks:
            check.result()
        return started

    def start_again(self, *servers: Process) -> list[Process]:
        return self.start(*((type(each), each.machine) for each in servers))

    def start_empty(self, *places: tuple[type[Process], Machine]) -> None:
        """Start a new cluster, and hold the traffic back until it works."""
        with self.balancer.pause():
            self.start(*places)
            wait_until(lambda: do_servers_agree(self.web_servers), "a new cluster")

    def _await_exit(self, server: Process) -> None:
        began = time.monotonic()
        try:
            server.process.wait(GRACE_SECONDS)
        except TimeoutExpired:
            self.record.add_harm(f"a stop took over {GRACE_SECONDS} s")
            server.kill()
        self.record.stops[self.record.step].append(time.monotonic() - began)

    def stop(self, *servers: Process) -> None:
        """Stop servers with the story's gaps. Each has traffic until its turn."""
        gap_ms, exits = self.centre.setup.signal_gap_ms, []
        if not gap_ms:
            self.balancer.drain(*servers)
        with ThreadPoolExecutor(len(servers)) as pool:
            for server in stagger(servers, gap_ms):
                self.balancer.drain(server)
                self.servers.remove(server)
                server.signal(signal.SIGTERM)
                exits.append(pool.submit(self._await_exit, server))
        for each in exits:
            each.result()

    def kill(self, server: Process, *, is_silent: bool = False) -> None:
        """Kill a server between two requests, so that no write is left half done."""
        with self.balancer.pause():
            self.balancer.drain(server)
            self.servers.remove(server)
            if is_silent:
                self.centre.network.unplug([server.machine.number])
                server.machine.end_observer(is_killed=True)
            server.kill()

    def retire(self, server: Process) -> None:
        self.stop(server)
        self.centre.release_machine(server.machine)

    def restart(self, *servers: Process) -> list[Process]:
        self.stop(*servers)
        return self.start_again(*servers)

    def reload(self) -> None:
        """Reload the web servers with the story's gaps; restart the task workers."""
        old = {server: set(server.list_workers()) for server in self.web_servers}
        for server in stagger(old, self.centre.setup.signal_gap_ms):
            server.configure(self.build_settings(server.machine))
            server.signal(signal.SIGHUP)
        wait_until(
            lambda: not any(old[each] & set(each.list_workers()) for each in old),
            "the old workers to exit",
        )
        wait_until(lambda: all(each.is_healthy() for each in old), "a health check")
        for server in [each for each in self.servers if each not in old]:
            self.restart(server)

    def roll_out(self, way: str) -> None:
        """Give every process the present configuration."""
        if way == "reload":
            self.reload()
            return
        if way not in {"restart", "replace"}:
            raise ValueError(f"{way!r} is not reload, restart or replace")
        for server in list(self.servers):
            if way == "restart":
                self.restart(server)
            else:
                self.start((type(server), self.centre.take_machine()))
                self.retire(server)

    def run_job(self, machine: Machine, calls) -> list[dict]:
        job = Job(calls, machine, self.config.package, self.build_settings(machine))
        answers = job.collect_answers()
        self.record.add_cache_times("job", *answers)
        return answers

    def run_commands(self, machine: Machine) -> None:
        """Run each of `COMMANDS`. They may fail, as when no host is running."""
        for line in COMMANDS:
            settings = self.build_settings(machine)
            Command(line, machine, self.config.package, settings).process.wait(PATIENCE)

    def run_task(self, calls) -> list[dict]:
        result = self.centre.folder / f"task{next(self.centre.serials)}"
        self.web_servers[0].call("enqueue", calls, str(result))
        wait_until(result.exists, "a task")
        answers = json.loads(result.read_text())
        self.record.add_cache_times("task", *answers)
        return answers

    def run_pages(self, calls) -> list[dict]:
        answers = []
        for call in calls:
            try:
                answers.append({"result": self.web_servers[0].call(*call)})
            except PageError as error:
                answers.append({"error": str(error)})
        return answers


class Operator:
    """Each public method is a step that a story can have."""

    def __init__(self, site: Site, visitors: list[Visitor], current: Path) -> None:
        self._site, self._centre, self._record = site, site.centre, site.record
        self._setup, self._current = site.centre.setup, current
        # The editor does not browse, so what it has removed is not overwritten soon.
        self._editor, self._visitors = visitors[0], visitors
        self._quiet_step: int | None = None
        self._last_change: tuple[str, list[Config]] | None = None

    def _pick(self, host: int) -> WebServer:
        servers = self._site.web_servers
        return servers[host % len(servers)]

    @contextmanager
    def _allow_loss(self) -> Iterator[None]:
        with self._site.balancer.pause():  # An earlier loss must not be excused.
            for visitor in self._visitors:
                visitor.audit(self._pick(0).call)
        self._record.lossy_until = math.inf
        yield
        self._record.lossy_until = time.monotonic()

    @contextmanager
    def _allow_crash(self, *, is_safe: bool) -> Iterator[None]:
        # An increment is never repeated, so it fails if its owner dies.
        self._record.crashing_until = math.inf
        with ExitStack() as stack:
            if not is_safe:  # A dead host takes its share, unless that has a backup.
                stack.enter_context(self._allow_loss())
            yield
        self._record.crashing_until = time.monotonic()

    def _has_backups(self) -> bool:
        is_rested = self._quiet_step == self._record.step - 1
        return bool(self._setup.replicas) and is_rested and not self._site.is_one_host

    def _refill(self) -> None:
        self._editor.fill(self._pick(0).call)

    def _edit(self) -> None:
        self._editor.remove_some(self._site.run_pages)

    def _check_edits(self) -> None:
        for server in self._site.web_servers:
            self._editor.audit(server.call)

    def _change(self, way: str, *configs: Config) -> None:
        self.unwatch()  # They would keep the old settings.
        self._refill()
        self._last_change = way, [self._site.config, *configs]
        for config in configs:
            self._site.config = config
            if way == "together":
                self._start_anew()
            else:
                self._site.roll_out(way)
        self._check_edits()
        self._edit()

    def _start_anew(self, while_stopped=lambda _: None) -> None:
        with self._allow_loss():
            self._site.stop(*(servers := list(self._site.servers)))
            while_stopped(servers)
            self._site.start_empty(*((type(each), each.machine) for each in servers))

    def _reboot_machines(self, servers: list[Process]) -> None:
        if self._centre.shared_boot_id:
            self._centre.shared_boot_id = uuid4()
        for server in servers:
            server.machine.power_off()
        time.sleep(1)
        for server in servers:
            server.machine.power_on()

    def rest(self, seconds: int = QUIET_SECONDS) -> None:
        """Do nothing, while visitors come."""
        time.sleep(seconds)
        if seconds >= QUIET_SECONDS:
            self._quiet_step = self._record.step

    def idle(self, seconds: int = QUIET_SECONDS) -> None:
        """Do nothing, while nobody comes."""
        with self._site.balancer.pause():
            self.rest(seconds)

    def reload(self) -> None:
        """Send all web servers SIGHUP."""
        self._site.reload()

    def restart(self, host: int = 0) -> None:
        """Stop a server, and start it with its store."""
        self._site.restart(self._pick(host))

    def restart_twice(self, host: int = 0) -> None:
        """Restart a server, and again as soon as it is healthy."""
        self._site.restart(*self._site.restart(self._pick(host)))

    def restart_in_turn(self) -> None:
        """Restart each server as soon as the one before is healthy."""
        self._site.roll_out("restart")

    def restart_all(self) -> None:
        """Stop all servers, and start them once the last has exited."""
        self._site.restart(*self._site.servers)

    def replace(self) -> None:
        """For each server, start one elsewhere, and stop it once that is healthy."""
        self._site.roll_out("replace")

    def scale_up(self) -> None:
        """Add a host."""
        self._site.start((WebServer, self._centre.take_machine()))

    def scale_down(self, host: int = 0) -> None:
        """Remove a host."""
        if len(self._site.web_servers) == 1:
            raise ValueError("the story removes the last host")
        self._site.retire(self._pick(host))

    def start_and_stop(self) -> None:
        """Add a host, and remove it as soon as it is healthy."""
        self._site.retire(*self._site.start((WebServer, self._centre.take_machine())))

    def job(self, host: int = 0) -> None:
        """Invalidate in two commands on a host, or in a container of their own."""
        self._refill()
        with ExitStack() as stack:
            machine = self._pick(host).machine
            if self._centre.has_containers:
                machine = self._centre.take_machine(is_listed=False)
                stack.callback(self._centre.release_machine, machine)
            run = partial(self._site.run_job, machine)
            # The first command is as short as one can be: it makes one call.
            self._editor.remove_some(lambda calls: run(calls[:1]) + run(calls[1:]))
        self._check_edits()

    def migrate(self) -> None:
        """Stop the only host, invalidate in a command there, and start it."""
        if not self._site.is_one_host:
            raise ValueError("a job cannot reach the stopped hosts of a cluster")
        self._refill()
        self._site.stop(*(servers := list(self._site.servers)))
        self._editor.remove_some(partial(self._site.run_job, servers[0].machine))
        self._site.start_again(*servers)
        self._check_edits()

    def watch(self) -> None:
        """Start an observer beside each web server. It outlasts that server's stops."""
        site = self._site
        machines = [server.machine for server in site.web_servers]
        for machine in machines:
            if machine.observer is None:
                settings = site.build_settings(machine)
                machine.observer = Observer(machine, site.config.package, settings)
        for machine in machines:
            wait_until(machine.observer.is_healthy, "an observer")

    def unwatch(self) -> None:
        """Stop the observers."""
        for machine in self._centre.machines:
            machine.end_observer()

    def commands(self, host: int = 0) -> None:
        """Look at the cluster with commands on a host."""
        self._site.run_commands(self._pick(host).machine)

    def maintenance(self, seconds: int = MAINTENANCE_SECONDS) -> None:
        """Stop all servers for *seconds*, in which a job and commands run."""
        site = self._site
        self._refill()
        is_one_host, machine = site.is_one_host, self._pick(0).machine
        site.stop(*(servers := list(site.servers)))
        end = time.monotonic() + seconds
        if is_one_host:
            self._editor.remove_some(partial(site.run_job, machine))
        else:  # A job cannot reach the stopped hosts of a cluster, so it only reads.
            site.run_job(machine, [("read_prices", "probe", ["a0"])])
        site.run_commands(machine)
        time.sleep(max(0.0, end - time.monotonic()))
        site.start_again(*servers)
        self._check_edits()

    def task(self) -> None:
        """Invalidate in a Celery task."""
        if not self._setup.tasks:
            raise ValueError("a task needs tasks=1")
        self._refill()
        self._editor.remove_some(self._site.run_task)
        self._check_edits()

    def kill_worker(self, host: int = 0) -> None:
        """Kill a worker, which its server replaces. Alone, uvicorn has no master."""
        if not self._setup.can_reload:
            self.crash(host)
            return
        server = self._pick(host)
        with self._allow_crash(is_safe=True):
            with self._site.balancer.pause():
                os.kill(worker := server.list_workers()[0], signal.SIGKILL)
                wait_until(lambda: worker not in server.list_workers(), "its end")
            wait_until(server.is_healthy, "a health check")

    def crash(self, host: int = 0, seconds: int = 0) -> None:
        """Kill a server, and start it with its store after *seconds*."""
        with self._allow_crash(is_safe=self._site.is_one_host or self._has_backups()):
            self._site.kill(server := self._pick(host))
            time.sleep(seconds + 0.2)
            self._site.start_again(server)

    def crash_and_stop(self, host: int = 0) -> None:
        """Kill a server and start it, then at once restart the next, or the same."""
        self.crash(host)
        self.restart(host + 1)

    def power_cut(self, host: int = 0) -> None:
        """Have one of several hosts fall silent, and boot it after 7 s."""
        if self._site.is_one_host:
            raise ValueError("a power cut needs another host")
        with self._allow_crash(is_safe=self._has_backups()):
            self._site.kill(server := self._pick(host), is_silent=True)
            time.sleep(6)
            self._reboot_machines([server])
            self._site.start_again(server)

    def reboot(self) -> None:
        """Reboot the machines in turn."""
        site = self._site
        if not site.is_one_host:
            groups = [[server] for server in site.servers]
        elif self._setup.platform == "compose" or (
            self._setup.store == "disk" and not site.servers[0].machine.has_met_another
        ):
            groups = [list(site.servers)]
        else:  # Only a store on disk outlasts a boot, if its host was always alone.
            self._start_anew(self._reboot_machines)
            return
        for servers in groups:
            site.stop(*servers)
            self._reboot_machines(servers)
            site.start_again(*servers)

    def stand_in(self) -> None:
        """Shut the only machine down, serve from another, and then go back."""
        site = self._site
        if len(site.servers) > 1:
            raise ValueError("a stand-in replaces the only machine")
        self._refill()
        with self._allow_loss():  # No host is running to take the entries.
            site.stop(first := self._pick(0))
            first.machine.power_off()
            site.start_empty((WebServer, self._centre.take_machine()))
        second = self._pick(0)
        self._edit()
        time.sleep(2)
        first.machine.power_on()
        site.start_again(first)
        time.sleep(5)
        self._check_edits()
        site.retire(second)

    def resize(self, way: str = "restart", size: str = "48MB") -> None:
        """Change `max_bytes` by a reload, a restart or a replacement."""
        self._change(way, self._site.config._replace(max_bytes=size))

    def rotate_secret(self, way: str = "restart") -> None:
        """Change the secret in the manual's three steps."""
        config, new = self._site.config, uuid4().hex
        if not config.secret:
            raise ValueError("the site has no secret to rotate")
        self._change(
            way,
            config._replace(accepted_secret=new),
            config._replace(secret=new, accepted_secret=config.secret),
            config._replace(secret=new),
        )

    def new_secret(self) -> None:
        """Stop everything, and start with another secret, which has another store."""
        self._change("together", self._site.config._replace(secret=uuid4().hex))

    def upgrade(self, way: str = "restart") -> None:
        """Go from the previous release to the current one."""
        self._change(way, self._site.config._replace(package=self._current))

    def rollback(self) -> None:
        """Undo the last change of size, secret or release, in the same way."""
        if self._last_change is None:
            raise ValueError("the story has no change to roll back")
        way, configs = self._last_change
        self._change(way, *reversed(configs[:-1]))


def open_site(site: Site) -> None:
    setup = site.centre.setup
    kinds = [WebServer] * setup.hosts + [TaskWorker] * setup.tasks
    site.start_empty(*((kind, site.centre.take_machine()) for kind in kinds))


STEPS = {name: step for name, step in vars(Operator).items() if name[0] != "_"}

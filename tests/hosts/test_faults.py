"""The fault run: four gunicorn pods serve a Django shop through a series of faults.

After each recovery, every worker is compared with the database. The short form injects
each fault once. `TESTS_LONG=1` goes on for 15 minutes, with outages of varying length.
`TESTS_FAULTS=split,split` selects the faults.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from tests.hosts.pods import REQUEST_ERRORS, WORKERS, Deployment, Pod, wait_until
from tests.hosts.shop.sizes import PRODUCTS, UNTOUCHED_KEYS

LONG = bool(os.environ.get("TESTS_LONG"))
DURATION = 15 * 60 if LONG else 0
OUTAGES = (2, 8, 15) if LONG else (8,)
"""Seconds. A host is declared dead after about 6."""

FAULTS = os.environ.get("TESTS_FAULTS", "reload,kill,freeze,split,late_dns,replace")
SESSIONS = 50
DNS_DELAY = 3.0
NEAR_STALENESS = 3.0
"""Seconds for which a near entry may outlive a lost invalidation."""

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Clients:
    """Customers and readiness probes, for the pods that are in service.

    Customers take turns, and a pod is withdrawn between two requests. Otherwise the
    application itself could leave a stale value, by dying before it invalidates.
    """

    def __init__(self, stack: ExitStack) -> None:
        self.in_service: list[Pod] = []
        self.logged_in: list[str] = []
        self.logged_out: list[str] = []
        self.failures: list[str] = []
        self.counts: Counter[str] = Counter()
        self.customer_lock = threading.Lock()
        self._probe_lock = threading.Lock()
        self._stack = stack
        self._rng = random.Random(1)
        self._stopped = threading.Event()

    def start(self) -> None:
        for arguments in (
            (self._visit, self.customer_lock, 0.04),
            (self._probe, self._probe_lock, 0.5),
        ):
            thread = threading.Thread(target=self._repeat, args=arguments)
            thread.start()
            self._stack.callback(thread.join)
        self._stack.callback(self._stopped.set)

    def withdraw(self, pod: Pod) -> None:
        with self._probe_lock, self.customer_lock:
            self.in_service.remove(pod)

    def _repeat(self, action, lock, interval: float) -> None:
        while not self._stopped.wait(interval):
            with lock:
                try:
                    action()
                except REQUEST_ERRORS as error:
                    self.failures.append(f"{time.strftime('%X')} {error!r}")

    def _probe(self) -> None:
        for pod in list(self.in_service):
            self.counts["probes"] += 1
            pod.probe_readiness()

    def _visit(self) -> None:
        rng = self._rng
        pod = rng.choice(self.in_service)
        (action,) = rng.choices(
            ("price", "raise-price", "account", "logout"), (8, 8, 2, 2)
        )
        self.counts[action] += 1
        if action == "logout":
            pod.request(action, self.logged_in[0])
            self.logged_out.append(self.logged_in.pop(0))
            self.log_in(pod)
        elif action == "account":
            pod.request(action, rng.choice(self.logged_in))
        else:
            pod.request(f"{action}/{rng.randrange(PRODUCTS)}")

    def log_in(self, pod: Pod) -> None:
        self.logged_in.append(pod.request("login")["session"])


class FaultRun:
    """Injects the faults, and checks the cluster after each."""

    def __init__(self, deployment: Deployment, clients: Clients, pods: int) -> None:
        self.pod_count = pods
        self.failed_faults: list[str] = []
        self.deployment = deployment
        self.clients = clients

    def start(self) -> None:
        self.deployment.create_database()
        for pod in [self.deployment.start_pod() for _ in range(self.pod_count)]:
            self._put_in_service(pod)
        wait_until(self.has_recovered, "the cluster to form")
        assert [] == pod.request("fill")["failed"]
        for _ in range(SESSIONS):
            self.clients.log_in(pod)
        self.audit()
        self.clients.start()

    def _put_in_service(self, pod: Pod) -> None:
        wait_until(pod.probe_readiness, f"pod {pod.number} to be ready")
        self.clients.in_service.append(pod)

    def kill(self, pod: Pod, outage: float) -> None:
        self.clients.withdraw(pod)
        self.deployment.remove_pod(pod)
        time.sleep(outage)
        self._put_in_service(self.deployment.start_pod())

    def freeze(self, pod: Pod, outage: float) -> None:
        self.clients.withdraw(pod)
        pod.signal_all(signal.SIGSTOP)
        time.sleep(outage)
        pod.signal_all(signal.SIGCONT)
        self.clients.in_service.append(pod)

    def split(self, pod: Pod, outage: float) -> None:
        self.deployment.network.unplug([pod.number])
        time.sleep(outage)
        self.deployment.network.plug([pod.number])

    def late_dns(self, pod: Pod, outage: float) -> None:
        self.replace(pod, outage, DNS_DELAY)

    def reload(self, pod: Pod, _outage: float) -> None:
        def worker_pids() -> set[int]:
            return {worker["pid"] for worker in pod.request_each("status")}

        old = worker_pids()
        pod.process.send_signal(signal.SIGHUP)
        wait_until(lambda: not old & worker_pids(), "new workers")

    def replace(self, pod: Pod, _outage: float, dns_delay: float = 0.0) -> None:
        """Do one step of a rolling update with `maxSurge: 1`."""
        self._put_in_service(self.deployment.start_pod(dns_delay))
        self.clients.withdraw(pod)
        pod.process.terminate()
        pod.process.wait(self.deployment.web.spec["terminationGracePeriodSeconds"])
        self.deployment.remove_pod(pod)

    def has_recovered(self) -> bool:
        return all(
            worker["settled"]
            and worker["states"] == ["ALIVE"] * self.pod_count * WORKERS
            for pod in self.deployment.pods
            for worker in pod.request_each("status")
        )

    def audit(self) -> int:
        """Check every worker; return the fewest untouched keys that one read."""
        clients, pods = self.clients, self.deployment.pods
        sessions = clients.logged_in + clients.logged_out
        reports = [r for pod in pods for r in pod.request_each("audit", sessions)]
        untouched = min(report["untouched"] for report in reports)

        assert self.pod_count * WORKERS == len({report["pid"] for report in reports})
        assert [] == [(r["pid"], r["stale"]) for r in reports if r["stale"]]
        for report in reports:
            assert clients.logged_in == report["logged_in"]
        assert untouched >= 0.99 * UNTOUCHED_KEYS, [r["untouched"] for r in reports]
        assert [] == clients.failures, "a pod in service failed a probe or a request"
        return untouched

    def pause_and_audit(self) -> int:
        with self.clients.customer_lock:
            time.sleep(NEAR_STALENESS)
            return self.audit()

    def print_state(self) -> None:
        for pod in self.deployment.pods:
            with suppress(*REQUEST_ERRORS):
                print(*pod.request_each("diagnose"), sep="\n")

    def inject(self, fault: str, pod: Pod, outage: float) -> None:
        print(time.strftime("%X"), f"{fault}: pod {pod.number}, {outage} s", flush=True)
        getattr(self, fault)(pod, outage)
        wait_until(self.has_recovered, f"recovery from {fault}")
        try:
            print(
                f"  {self.pause_and_audit()} of {UNTOUCHED_KEYS} untouched keys remain"
            )
        except AssertionError as error:  # A long run should show every failure.
            print(f"  FAILED: {error}")
            self.failed_faults.append(fault)
            self.clients.failures.clear()
            self.deployment.pods[0].request("fill")
        self.clients.counts[fault] += 1
        time.sleep(0.5)  # The next fault should hit writes that were just confirmed.


@pytest.mark.release
@pytest.mark.timeout(DURATION + 600)
def test_no_fault_leaves_a_stale_value_or_empties_the_cache(deployment):
    faults = FAULTS.split(",")
    rng = random.Random(1)
    with ExitStack() as stack, ExitStack() as on_failure:
        run = FaultRun(deployment, Clients(stack), pods=4)
        on_failure.callback(run.print_state)
        run.start()
        end = time.monotonic() + DURATION
        pending = list(faults)
        while pending:
            run.inject(pending.pop(0), rng.choice(deployment.pods), rng.choice(OUTAGES))
            if LONG and time.monotonic() >= end:
                break
            if LONG and not pending:
                pending = rng.sample(faults, len(faults))
        on_failure.pop_all()
        print(dict(run.clients.counts))
    assert [] == run.failed_faults

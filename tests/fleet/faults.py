"""The faults. Each gets a fleet that is ready, and its hosts in random order."""

from __future__ import annotations

import signal
import time

from tests.fleet.fleet import HOSTS

SHORTEST_PAUSE, LONGEST_PAUSE = 0.3, 8.0
"""The longest pauses get a worker declared dead."""

LONGEST_STALL = 30.0
LONGEST_COMPUTATION = 13.0
"""That is longer than `outage_timeout`, and ends before the verdict on a busy host."""


def choose_worker(fleet, host):
    return [fleet.rng.choice(fleet.list_workers(host))]


def choose_pause(fleet):
    ratio = LONGEST_PAUSE / SHORTEST_PAUSE
    return SHORTEST_PAUSE * ratio ** (fleet.rng.random() ** 0.7)


def replace_host(fleet, hosts):
    fleet.stop(fleet.list_workers(hosts[0]))
    fleet.add_hosts()


def replace_two_hosts(fleet, hosts):
    fleet.stop(fleet.list_workers(*hosts[:2]))
    fleet.add_hosts()


def stop_during_join(fleet, hosts):
    fleet.add_hosts(HOSTS + 1)
    time.sleep(fleet.rng.random() * 1.5)
    fleet.stop(fleet.list_workers(hosts[0]))


def crash_host(fleet, hosts):
    fleet.kill(fleet.list_workers(hosts[0]))
    fleet.settle()
    fleet.add_hosts()


def stop_after_crash(fleet, hosts):
    """A host shuts down before the death of another is declared."""
    fleet.kill(fleet.list_workers(hosts[0]))
    time.sleep(fleet.rng.random() * 2)
    fleet.stop(fleet.list_workers(hosts[1]))
    fleet.settle()
    fleet.add_hosts()


def kill_worker(fleet, hosts):
    fleet.kill(choose_worker(fleet, hosts[0]))
    fleet.start_worker(hosts[0])


def recycle_worker(fleet, hosts):
    fleet.stop(choose_worker(fleet, hosts[0]))
    fleet.start_worker(hosts[0])


def reload_host(fleet, hosts):
    old = fleet.list_workers(hosts[0])
    fleet.start_host(hosts[0])
    fleet.stop(old, signal.SIGTERM)


def pause_worker(fleet, hosts):
    fleet.pause(choose_worker(fleet, hosts[0]), choose_pause(fleet))


def freeze_host(fleet, hosts):
    fleet.pause(fleet.list_workers(hosts[0]), choose_pause(fleet))


def stall(fleet, hosts):
    """Pause a worker or its host for longer than any timeout, if the run has time."""
    workers = fleet.list_workers(hosts[0])[: fleet.rng.randint(1, 2)]
    longest = min(LONGEST_STALL, fleet.run.seconds / 2)
    fleet.pause(workers, fleet.rng.uniform(longest / 3, longest))


def keep_gil(fleet, hosts):
    """A worker or its host is stuck in C."""
    workers = fleet.list_workers(hosts[0])[: fleet.rng.randint(1, 2)]
    fleet.keep_gil(workers, min(LONGEST_COMPUTATION, fleet.run.seconds / 2))


def stutter(fleet, hosts):
    for _ in range(3):
        fleet.pause(fleet.list_workers(hosts[0]), fleet.rng.uniform(2, 4))
        time.sleep(fleet.rng.uniform(0.5, 1.5))


def flap(fleet, hosts):
    for _ in range(2):
        fleet.cut_off(hosts[0], fleet.rng.uniform(2, 6), can_send=False)
        time.sleep(fleet.rng.uniform(1, 3))


def only_send(fleet, hosts):
    fleet.cut_off(hosts[0], fleet.rng.uniform(4, 12), can_send=True)


def during_join(fault):
    """Apply *fault* to an old host or the new one during the handover."""

    def inject(fleet, hosts):
        fleet.add_hosts(HOSTS + 1)
        new = fleet.hosts[-1]
        for worker in fleet.list_workers(new):
            fleet.ask(worker, "count_members")  # It answers once its node runs.
        time.sleep(fleet.rng.random())
        fault(fleet, [fleet.rng.choice((hosts[0], new))])
        fleet.settle()
        fleet.stop(fleet.list_workers(hosts[1]))

    return inject


def crash_during_join(fleet, hosts):
    """An old host or the new one dies during the handover."""
    fleet.add_hosts(HOSTS + 1)
    new = fleet.hosts[-1]
    for worker in fleet.list_workers(new):
        fleet.ask(worker, "count_members")
    time.sleep(fleet.rng.random())
    fleet.kill(fleet.list_workers(fleet.rng.choice((hosts[0], new))))


def restart_all_hosts(fleet, hosts):
    fleet.stop_all()
    for host in hosts:
        fleet.start_host(host, seeds=hosts)


def crash_repeatedly(fleet, hosts):
    """The host returns with its store, at once or after it was declared dead."""
    for _ in range(fleet.rng.randint(1, 3)):
        fleet.kill(fleet.list_workers(hosts[0]))
        if fleet.rng.random() < 0.5:
            fleet.settle()
            time.sleep(1)  # For writes that the host misses.
        fleet.start_host(hosts[0])
        time.sleep(fleet.rng.random() * 3)


FAULTS = {
    "replace": replace_host,
    "two": replace_two_hosts,
    "join": stop_during_join,
    "crash": crash_host,
    "crash+stop": stop_after_crash,
    "kill": kill_worker,
    "recycle": recycle_worker,
    "reload": reload_host,
    "pause": pause_worker,
    "freeze": freeze_host,
    "stall": stall,
    "join+pause": during_join(pause_worker),
    "join+kill": during_join(kill_worker),
    "restart": restart_all_hosts,
    "crashloop": crash_repeatedly,
    "join+crash": crash_during_join,
    "stutter": stutter,
    "gil": keep_gil,
    "flap": flap,
    "only_send": only_send,
}
NEED_A_FIREWALL = "flap", "only_send"
NEED_BACKUPS = ("join+crash",)
"""Without backups, the rules cannot tell which keys had reached the crashed host."""

"""The promises of the mesh, on real processes with real sockets and real kills."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import textwrap
import time

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]

KEYS = list(range(200))

TIMEOUT = 3.0
"""Seconds of a time-out that has to be waited for."""


@pytest.mark.release
@pytest.mark.parametrize(
    "fill",
    [
        "by_caller",
        "aby_owner",
        pytest.param("by_owner", marks=pytest.mark.release),
        pytest.param("aby_caller", marks=pytest.mark.release),
    ],
)
def test_400_callers_of_200_cold_keys_cause_200_loads(agents, fill):
    # 400 threads on few cores can stall a node for longer than a time-out, and then
    # a caller rightly loads by itself; here it is the sharing that is tested.
    cluster = agents.start(8, request_timeout=10)
    for agent in cluster:
        agent.tell("load", fill, KEYS, 50)
    answers = [agent.answer(90) for agent in cluster]

    assert all(answer["right"] for answer in answers)
    assert dict.fromkeys(map(str, KEYS), 1) == dict(agents.loads())


def test_processes_with_a_cluster_name_agree_without_repeated_joins(agents, rarely):
    spawned = agents.spawn(8)
    for agent in spawned:
        agent.tell("start", **rarely)
    for agent in spawned:
        agent.answer()

    agents.agree(spawned)


@pytest.mark.release
def test_processes_with_one_seed_agree_and_contact_it_once(agents, rarely):
    (first,) = agents.spawn()
    seed = first.ask("start", directory=False, **rarely)["address"]
    rest = agents.spawn(7)
    for agent in rest:
        agent.tell("start", directory=False, seeds=[seed], **rarely)
    for agent in rest:
        agent.answer()

    agents.agree([first, *rest], within=20)


def test_callers_get_their_value_in_one_timeout_when_the_owner_is_killed(agents):
    cluster = agents.start(4, request_timeout=10)
    by_id = {agent.ask("about")["node_id"]: agent for agent in cluster}
    caller = cluster[0]
    key = next(
        k
        for k in range(1000)
        if by_id[caller.ask("owner_of", "slow", k, 2.0)] is not caller
    )
    owner = by_id[caller.ask("owner_of", "slow", key, 2.0)]
    callers = [agent for agent in cluster if agent is not owner]
    for agent in callers:
        agent.tell("call", "slow", key, 2.0)
    while not agents.loads():
        time.sleep(0.01)
    time.sleep(0.2)
    owner.kill()
    answers = [agent.answer() for agent in callers]

    # Two loads take four seconds, and two time-outs twenty.
    assert max(answer["seconds"] for answer in answers) < 20
    assert all(answer["value"].startswith(f"{key} from") for answer in answers)


def test_an_unresponsive_owner_costs_only_one_timeout(agents):
    # By heartbeats it would be known before the time-out is over.
    settings = {"heartbeat_timeout": "1m", "request_timeout": TIMEOUT}
    cluster = agents.start(2, hosts=2, **settings)
    caller, owner = cluster
    owner_id = owner.ask("about")["node_id"]
    keys = [k for k in range(200) if caller.ask("owner_of", "by_caller", k) == owner_id]
    os.kill(owner.pid, signal.SIGSTOP)
    try:
        first = caller.ask("call", "by_caller", keys[0])
        second = caller.ask("call", "by_caller", keys[1])
    finally:
        os.kill(owner.pid, signal.SIGCONT)

    assert f"value of {keys[0]}" == first["value"]
    # A suspicion can start the check of its port at once, which takes half a timeout.
    assert 0.45 * TIMEOUT < first["seconds"] < 2 * TIMEOUT
    assert f"value of {keys[1]}" == second["value"]
    assert second["seconds"] < TIMEOUT


def test_an_error_of_the_loader_reaches_callers_in_every_process(agents):
    cluster = agents.start(3)
    for agent in cluster:
        agent.tell("call", "broken", 7)
    answers = [agent.answer() for agent in cluster]

    assert ["KeyError"] * 3 == [answer["raised"] for answer in answers]
    again = cluster[0].ask("call", "broken", 7)

    assert "KeyError" == again["raised"]
    assert agents.loads()["7"] >= 2, "the error was cached"


def test_a_write_is_read_by_every_process(agents, eventually):
    cluster = agents.start(4)
    for i in range(40):
        cluster[i % 4].ask("do", "set", f"key {i}", i)
    for agent in cluster:
        assert list(range(40)) == [
            agent.ask("do", "get", f"key {i}") for i in range(40)
        ]
    for i in range(40):
        cluster[(i + 1) % 4].ask("do", "set", f"key {i}", -i)
    for agent in cluster:
        for i in range(40):
            eventually(lambda a=agent, n=i: -n == a.ask("do", "get", f"key {n}"), 2.0)


def test_a_killed_process_is_noticed_and_its_partitions_move(agents, rarely):
    cluster = agents.start(4, **rarely)
    cluster[3].kill()

    # The lock that the kernel released is proof of death.
    agents.agree(cluster[:3], within=20)


def test_a_graceful_stop_is_seen_as_a_leave(agents, rarely):
    cluster = agents.start(3, **rarely)
    gone = cluster[2].ask("about")["node_id"]
    cluster[2].ask("stop")
    agents.agree(cluster[:2])

    assert "LEFT" == cluster[0].ask("about")["states"][gone]


@pytest.mark.release
def test_connections_to_members_that_have_left_are_closed(agents, eventually):
    (stays,) = agents.start(1)
    # One more is there for good as soon as others read here: it wakes who tells them.
    before = stays.ask("descriptors")["sockets"] + 1
    for _ in range(2):
        others = [*agents.spawn(2), stays]
        for other in others[:2]:
            other.ask("start", host_lane=False)
        agents.agree(others)
        stays.ask("count", [f"key {n}" for n in range(30)], 10, 2)
        assert stays.ask("descriptors")["sockets"] > before + 4
        for other in others[:2]:
            other.ask("stop")

    eventually(lambda: stays.ask("descriptors")["sockets"] <= before)


def test_a_restarted_process_rejoins_at_once(agents, rarely):
    cluster = agents.start(3, **rarely)
    cluster[2].kill()
    (replacement,) = agents.spawn()
    replacement.ask("start", **rarely)

    agents.agree([*cluster[:2], replacement], within=20)


def test_forked_workers_are_separate_members_and_leak_no_port(agents):
    (parent,) = agents.spawn()
    mine = parent.ask("start")
    children = parent.ask("fork", 4)

    assert not [child["error"] for child in children if "error" in child]
    ids = {mine["node_id"], *(child["node_id"] for child in children)}
    addresses = {mine["address"], *(child["address"] for child in children)}
    assert 5 == len(ids) == len(addresses)
    parent.ask("ready", 4, 10.0)
    try:
        os.kill(parent.pid, signal.SIGKILL)
        parent.process.wait(10)
        host, port = mine["address"].split(":")
        with socket.socket() as listener:
            # Connections that linger in TIME_WAIT are allowed, listeners are not.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((host, int(port)))
    finally:
        for child in children:
            os.kill(child["pid"], signal.SIGKILL)


def test_killing_a_forked_worker_leaves_the_others_alive(agents, eventually):
    (parent,) = agents.spawn()
    parent.ask("start")
    children = parent.ask("fork", 4)
    try:
        parent.ask("ready", 4, 10.0)
        os.kill(children[0]["pid"], signal.SIGKILL)
        alive = eventually(
            lambda: 4 == len((about := parent.ask("about"))["alive"]) and about
        )

        assert children[0]["node_id"] not in alive["alive"]
        assert {child["node_id"] for child in children[1:]} < set(alive["alive"])
    finally:
        for child in children:
            os.kill(child["pid"], signal.SIGKILL)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_process_that_changes_its_user_keeps_the_shared_cache(agents, eventually):
    server, sibling = agents.start(2, max_bytes="16MB")
    server.ask("become", 65534)  # Nobody.
    # It cannot look after the others any more, and has noticed.
    eventually(lambda: server.ask("stats")["transport"]["discovery_failures"] > 2)

    # For so many the store has to grow.
    assert 0 == server.ask("fill", 20_000)
    assert 20_000 == sibling.ask("count_kept", 20_000)
    sibling.ask("do", "set", "after", 1)
    assert 1 == server.ask("do", "get", "after")
    server.ask("stop")
    assert 0 == server.end()


@pytest.mark.parametrize(
    "ending",
    [
        "",
        "sys.exit(3)",
        "raise RuntimeError",
        "os._exit(0)",
        "os.kill(os.getpid(), signal.SIGTERM)",
        "threading.Thread(target=stuck, args=[2], daemon=True).start(); time.sleep(.2)",
    ],
)
def test_a_process_with_a_node_never_hangs_at_exit(tmp_path, ending):
    script = f"""
        import os, signal, sys, threading, time
        import meshcache
        meshcache.start(cluster="end", runtime_dir={str(tmp_path)!r})
        node = meshcache.Node(cluster="end", runtime_dir={str(tmp_path)!r}).start()
        node.wait_ready(peers=1)

        @meshcache.memoize
        def stuck(n):
            threading.Event().wait()

        meshcache.Cache("x").set("a", 1)
        print("ending", flush=True)
        {ending}
    """
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script)],
        timeout=10,
        check=False,
        env=environ,
        capture_output=True,
    )

    assert b"ending\n" == done.stdout

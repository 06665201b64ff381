"""Membership on real processes: who is held dead, who is not, and how soon.

TESTS_LONG=1 makes the test of slow processes take its full ten minutes.
"""

from __future__ import annotations

import itertools
import json
import os
import time

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]

LONG = bool(os.environ.get("TESTS_LONG"))
TROUBLE = 600.0 if LONG else 0.0
"""Seconds of it at least, and until each has had each kind of trouble in any case."""


def running(agents):
    return [agent for agent in agents if agent.process.poll() is None]


@pytest.fixture(scope="module")
def eight(standing):
    return standing.start(8)


@pytest.fixture(scope="module")
def many(crowd):
    """24 nodes; who is killed is no longer among them."""
    cluster = crowd.spawn(24)
    for agent in cluster:
        agent.tell("start")
    for agent in cluster:
        agent.answer()
    crowd.agree(cluster, within=30)
    return cluster


def id_of(agent):
    return agent.ask("about")["node_id"]


def counted(agents, *names):
    """Return the sums of some counters of membership."""
    stats = [agent.ask("stats")["membership"] for agent in agents]
    return [sum(each[name] for each in stats) for name in names]


@pytest.mark.timeout(TROUBLE + 120)
def test_a_slow_or_paused_process_is_never_declared_dead(eight, standing):
    standing.watch(eight)
    names = ("suspicions", "false_suspicions", "refutations", "deaths", "late")
    before = counted(eight, *names)
    end = time.monotonic() + TROUBLE
    for turn in itertools.count(1):
        # Three at a time, so that each is in trouble in three turns of eight.
        holder, burner, sleeper = (eight[(turn + n) % 8] for n in (0, 3, 6))
        holder.tell("hold", 2.0)
        burner.tell("burn", 8, 2.0)
        with sleeper.stopped():
            time.sleep(3)
        holder.answer()
        burner.answer()
        if turn >= len(eight) and time.monotonic() > end:
            break
    took = standing.agree(eight)
    since = [b - a for a, b in zip(before, counted(eight, *names), strict=True)]
    print(json.dumps(dict(zip(names, since, strict=True))), took)

    assert [] == standing.changes(eight, "DEAD")
    assert 0 == since[names.index("deaths")]
    assert 0 < since[names.index("late")], "nobody was slow"


def links_lost(agents):
    return sum(counted(agents, "links_lost"))


def test_a_process_that_holds_the_gil_keeps_its_links(eight):
    *rest, holder = eight
    before, late = links_lost(rest), counted([holder], "late")
    holder.ask("hold", 2.3)
    time.sleep(1)

    assert before == links_lost(rest)
    assert late < counted([holder], "late")
    assert [0] == counted(eight, "deaths")


@pytest.mark.release
def test_a_leave_is_accepted_at_once_under_load(agents, rarely):
    cluster = agents.start(8, **rarely)
    agents.watch(cluster)
    for agent in cluster:
        agent.ask("replay", 2, 20.0)
    for leaver in cluster[:3]:
        cluster.remove(leaver)
        leaver_id = id_of(leaver)
        leaver.ask("stop")
        agents.until_all_see(cluster, "LEFT", leaver_id)

    assert [] == agents.changes(cluster, "DEAD")


def test_a_node_of_another_cluster_at_a_reused_address_is_refused_by_name(
    agents, eventually, free_port
):
    ours, other = agents.cluster, f"{agents.cluster}-other"
    survivor, victim, stranger = agents.spawn(3)
    survivor.ask("keep_logs")
    stranger.ask("keep_logs")
    address = f"127.0.0.1:{free_port()}"
    seed = survivor.ask("start", directory=False)["address"]
    victim.ask("start", directory=False, bind=address, seeds=[seed])
    agents.agree([survivor, victim])
    victim.kill()
    stranger_id = stranger.ask("start", cluster=other, directory=False, bind=address)[
        "node_id"
    ]

    def logged(agent, *words):
        return any(all(word in line for word in words) for line in agent.ask("logs"))

    # The one that is reached names both; it does not tell a stranger whose it is.
    eventually(lambda: logged(stranger, repr(ours), repr(other)))
    eventually(lambda: logged(survivor, repr(ours), "another cluster"))

    assert stranger_id not in survivor.ask("about")["states"]
    assert [stranger_id] == stranger.ask("about")["alive"]


def test_a_restart_at_a_fixed_address_is_a_new_member_at_once(
    agents, free_port, rarely
):
    address = f"127.0.0.1:{free_port()}"
    (first,) = agents.spawn()
    settings = {"directory": False, **rarely}
    seed = first.ask("start", **settings)["address"]
    second, victim, replacement = agents.spawn(3)
    second.ask("start", seeds=[seed], **settings)
    victim.ask("start", seeds=[seed], bind=address, **settings)
    agents.agree([first, second, victim])
    agents.watch([first, second])
    victim_id = id_of(victim)
    victim.kill()
    started = replacement.ask("start", seeds=[seed], bind=address, **settings)
    replacement_id = started["node_id"]
    agents.until_all_see([first, second], "ALIVE", replacement_id)
    # That another process answers there says so: a suspicion would take minutes.
    agents.until_all_see([first, second], "DEAD", victim_id)
    agents.agree([first, second, replacement])

    assert victim_id != replacement_id


@pytest.mark.release
def test_messages_queued_for_a_paused_process_neither_revive_nor_accuse(agents):
    cluster = agents.start(6)
    agents.watch(cluster)
    sleeper, victim, *rest = cluster
    victim_id, sleeper_id = id_of(victim), id_of(sleeper)
    with sleeper.stopped():
        time.sleep(1)
        victim.kill()
        agents.until_all_see(rest, "DEAD", victim_id)
        time.sleep(4)
    agents.until_all_see([sleeper, *rest], "DEAD", victim_id)
    agents.agree([sleeper, *rest])
    time.sleep(2)

    awake = [sleeper, *rest]
    assert victim_id not in {c["of"] for c in agents.changes(awake, "ALIVE")}
    # It had not heard of the suspicion, so the verdict is one for a moment.
    assert {victim_id} >= {c["of"] for c in agents.changes([sleeper], "SUSPECT")}
    assert {victim_id} == {c["of"] for c in agents.changes([sleeper], "DEAD")}
    assert {victim_id, sleeper_id} >= {c["of"] for c in agents.changes(rest, "DEAD")}


def test_idle_links_are_closed_and_reopened_on_demand(agents, eventually):
    cluster = agents.start(8, link_idle=1)
    # A probe a second keeps one control link in use, and the others go.
    eventually(lambda: cluster[0].ask("stats")["transport"]["links_idled"] >= 4, 15)

    def opened() -> int:
        return cluster[0].ask("stats")["transport"]["links_opened"]

    before = opened()
    eventually(lambda: opened() > before)  # A probe needs one again.
    assert 0 == sum(a.ask("stats")["membership"]["suspicions"] for a in cluster)


# --- a crowd, which is started for these alone, and last ---------------------------


@pytest.mark.release
@pytest.mark.parametrize(
    ("cluster", "children"), [("eight", "standing"), ("many", "crowd")]
)
def test_a_process_paused_for_three_seconds_keeps_its_links_and_stays_alive(
    request, cluster, children
):
    agents = request.getfixturevalue(children)
    cluster = running(request.getfixturevalue(cluster))
    agents.watch(cluster)
    *rest, sleeper = cluster
    before = links_lost(rest)
    with sleeper.stopped():
        time.sleep(3)
    took = agents.agree(cluster)
    lost = links_lost(rest) - before
    print(json.dumps({"agreed": took, "links_lost": lost}))

    assert [] == agents.changes(cluster, "DEAD")
    assert 0 == lost


@pytest.mark.release
def test_24_processes_learn_of_a_kill_before_any_suspicion_expires(many, crowd):
    cluster = running(many)
    crowd.watch(cluster)
    victim, *rest = cluster
    victim_id = id_of(victim)
    before = counted(rest, "verdicts")
    victim.kill()
    crowd.until_all_see(rest, "DEAD", victim_id)

    # The lock that the kernel released is proof; a suspicion takes four seconds more.
    assert before == counted(rest, "verdicts")
    assert {victim_id} == {change["of"] for change in crowd.changes(rest, "DEAD")}

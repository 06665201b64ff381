"""The membership machine: the effects of each message and timer."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from meshcache.clock import NEVER
from meshcache.membership.core import Changed, Outbid, Unreached
from meshcache.membership.detector import MAX_FAILED, Probe
from meshcache.membership.machine import Swim
from meshcache.membership.settings import Settings
from meshcache.membership.view import INCARNATION_MAX, MAX_PROOFS
from meshcache.model import State
from meshcache.wire.frames import FrameCodec
from meshcache.wire.messages import (
    Accusation,
    Ack,
    Gossip,
    Nack,
    Ping,
    PingReq,
    PushPull,
)
from meshcache.wire.outgoing import Reply, Send

A, S, D, L = State.ALIVE, State.SUSPECT, State.DEAD, State.LEFT


@pytest.fixture
def ann(member):
    return member("ann")


@pytest.fixture
def bob(member):
    return member("bob")


def crowd(member, count):
    return [member(f"m{i}") for i in range(count)]


def ack(ping, sender, subject=None, checksum=0):
    return Ack(ping.seq, sender, subject or sender.node_id, checksum, ())


def ping_to(me, sender, *updates, seq=5):
    return Ping(seq, sender, me.node_id, me.epoch, 0, updates)


# --- joining ----------------------------------------------------------------------


def test_joining_pings_every_seed(member):
    me = member("me")
    swim = Swim(me, Settings(), random.Random(1))

    effects = swim.join(["tcp://s1", "tcp://s2", me.address], 0.0)

    assert Changed(me, None) == effects[0]
    assert ["tcp://s1", "tcp://s2"] == [e.address for e in effects[1:]]
    assert [b"", b""] == [e.message.target for e in effects[1:]]


def test_a_seed_with_another_checksum_is_asked_for_its_member_list(
    story, member, ann, sent
):
    tale = story()
    effects = tale.calls("seeds", [ann.address])
    [ping] = sent(effects, Ping)

    effects = tale.hears(ack(ping, ann, checksum=12345))

    [request] = sent(effects, PushPull, to=ann)
    assert request.answer
    assert request.joining


def test_a_seed_with_the_same_checksum_is_not_asked_for_its_member_list(
    story, ann, sent
):
    both = story(ann).swim.checksum
    tale = story()
    [ping] = sent(tale.calls("seeds", [ann.address]), Ping)

    effects = tale.hears(ack(ping, ann, checksum=both))

    assert [] == sent(effects, PushPull)


def test_a_seed_is_not_contacted_while_it_is_a_member(story, ann, bob, sent):
    tale = story(ann, bob)

    assert [] == sent(tale.calls("seeds", [ann.address]), Ping)

    tale.buries(ann, by=bob)

    assert [] != sent(tale.until(tale.now + 16.5), Ping, to=ann)


def test_a_member_may_answer_at_a_seed_other_than_its_address(story, ann, bob, sent):
    tale = story(ann, bob)
    [ping] = sent(tale.calls("seeds", ["tcp://fixed"]), Ping)
    assert "tcp://fixed" not in tale.swim.reached_addresses()

    tale.hears(ack(ping, ann))
    assert "tcp://fixed" in tale.swim.reached_addresses()

    tale.buries(ann, by=bob)
    assert "tcp://fixed" not in tale.swim.reached_addresses()


def test_a_ping_without_a_target_id_is_answered(story, ann, replied):
    tale = story()

    effects = tale.hears(Ping(9, ann, b"", 0, 0, ()))

    [answer] = replied(effects, Ack)
    assert (9, tale.me.node_id) == (answer.seq, answer.subject)


def test_a_ping_meant_for_another_process_at_this_address_is_dropped(story, ann):
    tale = story()
    me = tale.me

    for target, epoch in ((b"y" * 16, me.epoch), (me.node_id, me.epoch - 1)):
        effects = tale.hears(Ping(9, ann, target, epoch, 0, ()))

        assert not [e for e in effects if isinstance(e, Reply)]
    assert 2 == tale.swim.counters.misaddressed


def test_a_node_that_answers_from_its_own_address_is_admitted_and_announced(
    story, ann, bob, sent
):
    tale = story(ann)
    [question] = sent(tale.hears(ping_to(tale.me, bob)), Ping, to=bob)
    assert tale.state(bob) is None

    effects = tale.hears(ack(question, bob))

    assert Changed(bob, None) in effects
    told = sent(tale.until(tale.now + 0.2), Gossip, to=ann)
    assert bob in [m for gossip in told for m in gossip.updates]


def test_a_list_request_is_answered_with_the_other_live_members(
    story, ann, bob, member, replied
):
    dead = member("dead", state=D)
    tale = story(ann, bob)
    tale.hears(tale.gossip(ann, dead))

    effects = tale.hears(PushPull(bob, answer=True, joining=True, members=()))

    [answer] = replied(effects, PushPull)
    assert {ann, bob} == set(answer.members)
    assert not answer.answer


@pytest.mark.parametrize("state", [D, L])
@pytest.mark.parametrize("answer", [True, False])
def test_a_tombstone_is_sent_only_to_a_node_that_lists_its_member_as_live(
    story, member, replied, state, answer
):
    bob, gone, forgotten = map(member, ("bob", "gone", "forgotten"))
    tombstone = gone._replace(state=state)
    tale = story(bob)
    tale.hears(tale.gossip(bob, tombstone, forgotten._replace(state=state)))

    effects = tale.hears(PushPull(bob, answer, joining=False, members=(gone,)))

    [reply] = replied(effects, PushPull)
    assert {tombstone} == set(reply.members) - {bob}
    assert not reply.answer
    assert [] == replied(tale.hears(reply._replace(sender=bob)), PushPull)


def test_a_list_from_a_dead_member_is_answered_with_its_tombstone(
    story, ann, bob, replied
):
    tale = story(ann, bob)
    tale.buries(ann, by=bob)

    effects = tale.hears(PushPull(ann, answer=False, joining=False, members=()))

    [reply] = replied(effects, PushPull)
    assert (ann._replace(state=D),) == reply.members


def test_a_process_that_is_known_to_have_exited_is_not_contacted(story, ann, bob):
    tale = story(ann, bob)
    tale.calls("proof_of_death", ann.node_id, ann.epoch)

    sends = [e for e in tale.until(tale.now + 100) if isinstance(e, Send)]

    assert {bob.address} == {send.address for send in sends}


def test_a_long_list_is_split_into_frames_and_requests_one_reply(
    story, ann, member, sent, replied
):
    long = {"address": "a" * 250, "host": "h" * 100}
    tale = story(ann)
    for i in range(450):
        changes = long if i < 200 else {}
        tale.hears(tale.gossip(ann, member(f"m{i}", **changes)))
    [ping] = sent(tale.calls("seeds", ["tcp://seed"]), Ping)

    parts = sent(tale.hears(ack(ping, ann, checksum=1)), PushPull)

    codec = FrameCodec("c")
    assert 451 == sum(len(part.members) for part in parts)
    assert [False] * (len(parts) - 1) + [True] == [part.answer for part in parts]
    assert all(len(part.members) <= 200 for part in parts)
    assert all(len(codec.encode(part)) < 65_536 for part in parts)


# --- probing ------------------------------------------------------------------------


def first_ping(tale, sent, to):
    """Let time pass, the others answering, until it is this member's turn."""
    while True:
        effects = tale.until(tale.swim.deadline())
        if pings := sent(effects, Ping, to=to):
            return pings[0]
        for other in tale.others:
            for ping in sent(effects, Ping, to=other):
                tale.hears(ack(ping, other, checksum=tale.swim.checksum))


def test_one_member_is_probed_in_each_period_in_turn(story, member, sent):
    others = crowd(member, 4)
    tale = story(*others)
    pings = []
    until = tale.now + 9.0
    while tale.now < until:
        for ping in sent(tale.until(tale.swim.deadline()), Ping):
            pings.append(ping.target)
            target = next(m for m in others if m.node_id == ping.target)
            tale.hears(ack(ping, target, checksum=tale.swim.checksum))

    assert len(pings) in (8, 9, 10)
    assert {m.node_id for m in others} == set(pings[:4]) | set(pings[4:8])
    assert tale.swim.counters.acks == len(pings)


def test_a_silent_member_is_probed_through_helpers(story, member, ann, sent):
    others = crowd(member, 5)
    tale = story(ann, *others)
    ping = first_ping(tale, sent, to=ann)
    began = tale.now

    effects = tale.until(began + 0.499)
    assert [] == sent(effects, PingReq)

    requests = sent(tale.until(began + 0.5), PingReq)
    assert 3 == len(requests)
    assert {(ping.seq, ann.node_id, 500)} == {
        (r.seq, r.target, r.budget_ms) for r in requests
    }
    assert [] == sent(effects, PingReq, to=ann)


def test_a_late_ack_counts_until_the_period_ends(story, member, ann, sent):
    tale = story(ann, *crowd(member, 3))
    ping = first_ping(tale, sent, to=ann)
    tale.until(tale.now + 0.99)
    tale.hears(ack(ping, ann))
    tale.until(tale.now + 0.02)

    assert A == tale.state(ann)


def test_an_ack_through_a_helper_counts(story, member, ann, sent):
    others = crowd(member, 3)
    tale = story(ann, *others)
    ping = first_ping(tale, sent, to=ann)
    before = tale.swim.counters.acks
    tale.until(tale.now + 0.6)
    tale.hears(ack(ping, others[0], subject=ann.node_id))
    tale.until(tale.now + 0.3)

    assert A == tale.state(ann)
    assert before + 1 == tale.swim.counters.acks


def test_an_ack_about_another_member_does_not_count(story, member, ann, sent):
    others = crowd(member, 3)
    tale = story(ann, *others)
    ping = first_ping(tale, sent, to=ann)
    tale.hears(ack(ping, others[0]))
    tale.until(tale.now + 1.0)

    assert S == tale.state(ann)


def test_a_missed_probe_suspects_the_member_and_names_the_accuser(
    story, member, ann, sent
):
    tale = story(ann, *crowd(member, 3))
    first_ping(tale, sent, to=ann)

    effects = tale.until(tale.now + 1.3)

    assert Changed(ann._replace(state=S), A) in effects
    named = [g.accusations for g in sent(effects, Gossip) if g.accusations]
    assert (Accusation(ann.node_id, 1000, 0, tale.me.node_id),) in named


def test_a_suspect_that_does_not_refute_is_declared_dead(story, ann, sent):
    tale = story(ann)
    first_ping(tale, sent, to=ann)
    tale.until(tale.now + 1.0)
    assert S == tale.state(ann)

    tale.until(tale.now + 3.99)
    assert S == tale.state(ann)

    tale.until(tale.now + 0.02)
    assert D == tale.state(ann)


def test_a_suspect_that_raises_its_incarnation_is_alive(story, ann, bob):
    tale = story(ann, bob)
    tale.hears(tale.gossip(bob, ann._replace(state=S)))
    assert S == tale.state(ann)

    effects = tale.hears(tale.gossip(ann._replace(incarnation=1)))

    assert [Changed(ann._replace(incarnation=1), S)] == effects
    assert 1 == tale.swim.counters.false_suspicions
    tale.until(tale.now + 60)
    assert 0 == tale.swim.counters.verdicts - tale.swim.counters.accusations


def test_a_suspect_that_keeps_its_incarnation_stays_suspect_and_is_notified(
    story, ann, bob, replied
):
    tale = story(ann, bob)
    suspicion = ann._replace(state=S)
    tale.hears(tale.gossip(bob, suspicion))

    effects = tale.hears(tale.gossip(ann))

    assert S == tale.state(ann)
    assert [(suspicion,)] == [g.updates for g in replied(effects, Gossip)]


def test_a_ping_to_a_suspect_carries_the_suspicion(story, ann, bob, sent):
    tale = story(ann, bob)
    suspicion = ann._replace(state=S)
    tale.hears(tale.gossip(bob, suspicion))
    while tale.swim.queued:
        tale.swim._core.broadcasts.draw(99, 1)
        tale.swim._core.broadcasts.draw_accusations(99, 1)

    [ping] = sent(tale.calls("suspect", ann.address), Ping, to=ann)
    assert suspicion == ping.updates[0]


def test_an_ack_to_an_accused_member_carries_the_accusation(story, ann, bob, replied):
    tale = story(ann, bob)
    verdict = ann._replace(state=D)
    tale.buries(ann, by=bob)
    tale.swim._core.broadcasts.drop(ann.node_id)

    [answer] = replied(tale.hears(ping_to(tale.me, ann)), Ack)

    assert verdict == answer.updates[0]


def test_without_the_buddy_rule_a_suspect_is_notified_only_by_gossip(
    story, ann, bob, sent, replied
):
    tale = story(ann, bob, buddy=False)
    tale.hears(tale.gossip(bob, ann._replace(state=S)))
    while tale.swim.queued:
        tale.swim._core.broadcasts.draw(99, 1)
        tale.swim._core.broadcasts.draw_accusations(99, 1)

    assert () == first_ping(tale, sent, to=ann).updates

    [answer] = replied(tale.hears(ping_to(tale.me, ann)), Ack)

    assert () == answer.updates


# --- Lifeguard ----------------------------------------------------------------------


def test_independent_accusers_shorten_a_suspicion(story, member, ann):
    others = crowd(member, 4)
    tale = story(ann, *others)
    suspicion = ann._replace(state=S)

    def accused_by(*accusers):
        return [Accusation(ann.node_id, 1000, 0, a.node_id) for a in accusers]

    began = tale.now
    tale.hears(tale.gossip(others[0], suspicion, accusations=accused_by(others[0])))
    end = tale.swim._view.suspicions.deadline
    assert 24.0 == end() - began

    tale.hears(tale.gossip(others[3], accusations=accused_by(others[0])))
    assert 24.0 == end() - began

    tale.hears(tale.gossip(others[3], accusations=accused_by(others[1])))
    assert 14.0 == end() - began

    tale.hears(tale.gossip(others[3], accusations=accused_by(*others[2:])))
    assert 4.0 == end() - began


def test_an_accusation_is_gossiped_with_its_suspicion(story, member, ann, sent):
    others = crowd(member, 4)
    tale = story(ann, *others)
    tale.until(tale.now + 0.05)
    accusation = Accusation(ann.node_id, 1000, 0, others[0].node_id)
    tale.hears(tale.gossip(others[0], ann._replace(state=S), accusations=[accusation]))

    passed = [
        gossip
        for gossip in sent(tale.until(tale.now + 0.3), Gossip)
        if accusation in gossip.accusations
    ]

    assert passed
    assert all(ann._replace(state=S) in gossip.updates for gossip in passed)


def test_an_accusation_of_another_incarnation_confirms_nothing(story, member, ann):
    others = crowd(member, 4)
    tale = story(ann, *others)
    began = tale.now
    tale.hears(tale.gossip(others[0], ann._replace(state=S, incarnation=1)))
    tale.hears(
        tale.gossip(
            others[0],
            accusations=[Accusation(ann.node_id, 1000, 0, o.node_id) for o in others],
        )
    )

    assert 24.0 == tale.swim._view.suspicions.deadline() - began


def test_a_second_suspect_lowers_the_required_confirmations(story, member, ann, bob):
    tale = story(ann, bob, member("eve"))
    began = tale.now

    def time_of_ann():
        return tale.swim._view.suspicions.get(ann.node_id).deadline() - began

    tale.hears(tale.gossip(member("eve"), ann._replace(state=S)))
    assert 24.0 == time_of_ann()

    tale.hears(tale.gossip(member("eve"), bob._replace(state=S)))

    assert 4.0 == time_of_ann()


def test_only_missing_nacks_lower_local_health(story, member, ann, sent):
    others = crowd(member, 3)

    def health_after(helpers_that_nack):
        tale = story(ann, *others)
        ping = first_ping(tale, sent, to=ann)
        tale.until(tale.now + 0.9)
        for helper in helpers_that_nack:
            tale.hears(Nack(ping.seq, helper, ()))
        before = tale.swim.health
        tale.until(tale.now + 0.11)
        return tale.swim.health - before

    assert 3 == health_after([])
    assert 2 == health_after(others[:1])
    assert 0 == health_after(others)


def test_poor_local_health_lengthens_timeouts(story, member, ann, sent):
    tale = story(ann, *crowd(member, 3))
    tale.swim._core.awareness.raise_score(3)
    tale.calls("suspect", ann.address)
    began = tale.now

    assert [] == sent(tale.until(began + 1.99), PingReq)
    assert 3 == len(sent(tale.until(began + 2.0), PingReq))
    tale.until(began + 3.99)
    assert A == tale.state(ann)
    tale.until(began + 4.0)
    assert S == tale.state(ann)


def test_an_answered_probe_improves_local_health(story, ann, sent):
    tale = story(ann)
    tale.swim._core.awareness.raise_score(2)

    tale.hears(ack(first_ping(tale, sent, to=ann), ann))

    assert 1 == tale.swim.health


def test_a_node_that_wakes_late_suspects_no_member(story, member, ann, bob, sent):
    tale = story(ann, bob, *crowd(member, 3))
    tale.hears(tale.gossip(bob, bob._replace(state=S)))
    tale.hears(tale.gossip(ann, bob._replace(state=S)))
    ping = first_ping(tale, sent, to=ann)

    effects = tale.pause(100.0)

    assert [] == [e for e in effects if isinstance(e, Changed)]
    assert (A, S) == (tale.state(ann), tale.state(bob))
    assert 1 == tale.swim.counters.late
    assert 1 == tale.swim.health

    tale.until(tale.now + 0.4)
    tale.hears(ack(ping, ann))
    tale.hears(tale.gossip(bob._replace(incarnation=1)))
    tale.until(tale.now + 1.5)
    assert A == tale.state(bob)
    assert 0 == tale.swim.counters.accusations


def test_a_node_that_ticks_in_time_is_not_late(story, ann):
    tale = story(ann)
    tale.pause(tale.swim.deadline() - tale.now + 0.2)

    assert 0 == tale.swim.counters.late


def test_a_suspicion_shortened_by_confirmations_does_not_make_a_tick_late(
    story, member, ann
):
    others = crowd(member, 4)
    # From 3.5 seconds, as its connection is lost; no probe of its own fails so soon.
    tale = story(ann, *others, probe_interval=30.0, probe_timeout=14.0)
    tale.calls("connection_lost", ann.address)
    accusers = [Accusation(ann.node_id, 1000, 0, other.node_id) for other in others]
    suspicion = ann._replace(state=S)
    tale.hears(tale.gossip(others[0], suspicion, accusations=accusers[:1]))
    tale.until(tale.now + 12.0)
    assert S == tale.state(ann)

    tale.hears(tale.gossip(others[0], accusations=accusers))
    tale.until(tale.now)

    assert D == tale.state(ann)
    assert 0 == tale.swim.counters.late


# --- others who speak for this node -------------------------------------------------


@pytest.mark.parametrize(
    "lie",
    [{"state": D, "incarnation": INCARNATION_MAX}, {"epoch": 2**64 - 1}],
    ids=["buried", "replaced"],
)
def test_an_outbid_node_must_restart_as_a_new_member(story, bob, lie):
    tale = story(bob)

    assert Outbid() in tale.hears(tale.gossip(bob, tale.me._replace(**lie)))


def test_a_stranger_cannot_raise_the_incarnation_of_this_node(story, ann, bob):
    tale = story(bob)
    for incarnation in (1, INCARNATION_MAX - 1, INCARNATION_MAX):
        lie = tale.me._replace(state=D, incarnation=incarnation)
        assert Outbid() not in tale.hears(tale.gossip(ann, lie))
    assert 0 == tale.swim.me.incarnation

    tale.hears(tale.gossip(ann, tale.me._replace(state=D)))

    assert 1 == tale.swim.me.incarnation


# --- helping ------------------------------------------------------------------------


def test_a_helper_pings_the_target_and_forwards_the_ack(story, ann, bob, sent, replied):
    tale = story(ann, bob)
    effects = tale.hears(PingReq(77, bob, ann.node_id, ann.epoch, 500, ()))
    [ping] = sent(effects, Ping, to=ann)

    [answer] = replied(tale.hears(ack(ping, ann)), Ack)

    assert (77, tale.me, ann.node_id) == (answer.seq, answer.sender, answer.subject)


def test_a_helper_sends_a_nack_in_time_and_forwards_a_late_ack(
    story, ann, bob, sent, replied
):
    tale = story(ann, bob)
    effects = tale.hears(PingReq(77, bob, ann.node_id, ann.epoch, 500, ()))
    [ping] = sent(effects, Ping, to=ann)
    began = tale.now

    assert [] == replied(tale.until(began + 0.39), Nack)
    assert [77] == [n.seq for n in replied(tale.until(began + 0.41), Nack)]
    assert [77] == [a.seq for a in replied(tale.hears(ack(ping, ann)), Ack)]


def test_a_helper_that_does_not_know_the_target_sends_a_nack_at_once(
    story, ann, replied
):
    tale = story(ann)

    effects = tale.hears(PingReq(77, ann, b"y" * 16, 1, 500, ()))

    assert [77] == [nack.seq for nack in replied(effects, Nack)]


def test_indirect_probes_are_bounded(story, ann, bob):
    tale = story(ann, bob)
    for seq in range(1000):
        tale.hears(PingReq(seq, bob, ann.node_id, ann.epoch, 500, ()))

    assert 256 == len(tale.swim._detector._relays)


# --- this node ----------------------------------------------------------------------


@pytest.mark.parametrize("state", [S, D, L])
def test_an_accused_node_refutes_by_raising_its_incarnation(story, ann, state, replied):
    tale = story(ann)

    effects = tale.hears(ping_to(tale.me, ann, tale.me._replace(state=state)))

    [answer] = replied(effects, Ack)
    assert tale.me._replace(incarnation=1) == answer.sender == tale.swim.me
    assert 1 == tale.swim.counters.refutations
    assert 1 == tale.swim.health


def test_a_refutation_is_gossiped_at_once(story, ann, bob, sent):
    tale = story(ann, bob)
    tale.until(tale.now + 0.7)
    tale.hears(tale.gossip(ann, tale.me._replace(state=S)))

    assert tale.now == tale.swim.deadline()
    assert 2 == len(sent(tale.until(tale.now), Gossip))


def test_an_already_refuted_accusation_does_not_raise_the_incarnation(story, ann):
    tale = story(ann)
    accusation = tale.me._replace(state=S)
    tale.hears(tale.gossip(ann, accusation))
    tale.hears(tale.gossip(ann, accusation))

    assert 1 == tale.swim.me.incarnation


def test_reports_of_an_earlier_process_of_the_same_id_change_nothing(story, ann):
    tale = story(ann)
    tale.hears(tale.gossip(ann, tale.me._replace(epoch=999, state=D, incarnation=7)))
    tale.hears(tale.gossip(ann, tale.me._replace(epoch=1001, incarnation=7)))

    assert tale.me == tale.swim.me
    assert 1 == tale.swim.counters.conflicts


def test_an_accusation_at_the_maximum_incarnation_is_not_refuted(story, ann):
    tale = story(ann)
    tale.hears(tale.gossip(ann, tale.me._replace(state=S, incarnation=2**32 - 1)))

    assert 0 == tale.swim.me.incarnation


def test_a_change_of_address_is_announced_under_a_higher_incarnation(story, ann, sent):
    tale = story(ann)
    moved = tale.me._replace(address="tcp://elsewhere:1")

    effects = tale.calls("announce", moved)

    told = moved._replace(incarnation=1)
    assert [Changed(told, A)] == effects
    gossip = sent(tale.until(tale.now + 0.2), Gossip, to=ann)
    assert {told} == {g.sender for g in gossip}


# --- belief -------------------------------------------------------------------------


def test_outdated_updates_do_not_revive_a_dead_member(story, ann, bob):
    tale = story(ann, bob)
    tale.buries(ann._replace(incarnation=1), by=bob)
    tale.hears(tale.gossip(bob, ann._replace(state=D, incarnation=10)))

    tale.hears(tale.gossip(bob, ann._replace(incarnation=2)))

    assert ann._replace(state=D, incarnation=10) == tale.swim.member(ann.node_id)


def test_a_stale_alive_update_gossips_the_death_again(story, ann, bob, sent):
    tale = story(ann, bob)
    verdict = ann._replace(state=D, incarnation=3)
    tale.buries(verdict, by=bob)
    tale.swim._core.broadcasts.drop(ann.node_id)

    tale.hears(tale.gossip(bob, ann))

    assert ann.node_id in tale.swim._core.broadcasts
    told = sent(tale.until(tale.now + 0.3), Gossip, to=bob)
    assert verdict in [m for gossip in told for m in gossip.updates]


def test_a_dead_member_is_revived_by_its_own_refutation(story, ann, bob, sent):
    tale = story(ann, bob)
    tale.buries(ann, by=bob)

    effects = tale.hears(tale.gossip(ann._replace(incarnation=1)))

    [question] = sent(effects, Ping, to=ann)
    effects = tale.hears(ack(question, ann._replace(incarnation=1)))
    assert Changed(ann._replace(incarnation=1), D) in effects
    assert 1 == tale.swim.counters.resurrections


def test_a_death_in_a_member_list_counts_as_a_suspicion(story, ann, bob):
    tale = story(ann, bob)

    verdict = ann._replace(state=D)
    tale.hears(PushPull(bob, answer=False, joining=False, members=(verdict,)))
    tale.until(tale.now + 3.0)

    assert S == tale.state(ann)


def test_a_death_is_accepted_if_the_member_was_suspect_for_a_period(story, ann, bob):
    tale = story(ann, bob)
    tale.hears(tale.gossip(bob, ann._replace(state=S)))
    tale.until(tale.now + 1.0)

    tale.hears(tale.gossip(bob, ann._replace(state=D)))

    assert D == tale.state(ann)


def test_a_death_is_accepted_if_the_connection_is_lost(story, ann, bob):
    tale = story(ann, bob)

    tale.buries(ann, by=bob)

    assert D == tale.state(ann)


def test_an_unexpected_death_report_leaves_one_period_to_refute(story, ann, bob):
    silent, well = story(ann, bob), story(ann, bob)
    for tale in (silent, well):
        tale.hears(tale.gossip(bob, ann._replace(state=D)))
        tale.until(tale.now + 0.9)
        assert S == tale.state(ann)

    well.hears(well.gossip(bob, ann._replace(incarnation=1)))

    assert A == well.state(ann)

    for tale in (silent, well):
        tale.until(tale.now + 0.2)

    assert D == silent.state(ann)
    assert D != well.state(ann)


def test_a_leave_in_a_member_list_is_accepted(story, ann, bob):
    tale = story(ann, bob)
    left = ann._replace(state=L)
    tale.hears(PushPull(bob, answer=False, joining=False, members=(left,)))

    assert L == tale.state(ann)


def test_unknown_dead_members_in_a_list_are_not_added(story, ann, bob):
    tale = story(bob)
    for state in (D, L):
        buried = ann._replace(state=state)
        tale.hears(PushPull(bob, answer=False, joining=False, members=(buried,)))

    assert tale.state(ann) is None


def test_a_newer_process_of_the_same_id_replaces_the_older(story, ann, bob):
    tale = story(ann, bob)
    tale.hears(tale.gossip(bob, ann._replace(state=D, incarnation=9)))
    tale.hears(tale.gossip(bob, ann._replace(epoch=1001)))

    assert ann._replace(epoch=1001) == tale.swim.member(ann.node_id)


def test_a_sender_that_reports_itself_dead_is_ignored(story, ann, bob):
    tale = story(ann)

    assert [] == tale.hears(tale.gossip(bob._replace(state=S), ann._replace(state=D)))
    assert (A, None) == (tale.state(ann), tale.state(bob))


def test_a_full_roster_evicts_its_oldest_dead_member_or_refuses_new_ones(
    story, member, ann
):
    others = crowd(member, 3)
    tale = story(ann, *others[:2], max_members=4)
    tale.hears(tale.gossip(ann, others[2]))

    assert tale.state(others[2]) is None
    assert 1 == tale.swim.counters.refused

    tale.buries(others[0], by=ann)
    tale.hears(tale.gossip(ann, others[2]))

    assert (None, A) == (tale.state(others[0]), tale.state(others[2]))


def test_dead_members_are_removed_after_the_retention_time(story, ann, bob):
    tale = story(ann, bob, forget_after=100.0)
    tale.hears(tale.gossip(bob, ann._replace(state=L)))
    tale.until(tale.now + 90)
    assert L == tale.state(ann)

    tale.until(tale.now + 45)

    assert tale.state(ann) is None
    assert 1 <= tale.swim.counters.forgotten


def test_a_departed_observer_is_removed_sooner_than_an_owner(story, member, ann, bob):
    looker = member("looker", weight=0)
    tale = story(ann, bob, looker)
    gone = [ann._replace(state=L), looker._replace(state=L)]
    tale.hears(tale.gossip(bob, *gone))
    tale.until(tale.now + 50)
    assert (L, L) == (tale.state(ann), tale.state(looker))

    tale.until(tale.now + 45)

    assert (L, None) == (tale.state(ann), tale.state(looker))


def test_the_list_of_members_is_the_same_object_until_something_changes(
    story, ann, bob
):
    tale = story(ann)
    before = tale.swim.members()
    tale.hears(ping_to(tale.me, ann))
    assert before is tale.swim.members()

    tale.meets(bob)

    assert (*before, bob) == tale.swim.members()


def test_the_checksum_covers_live_members_and_ignores_suspicion(story, ann, bob):
    tale = story(ann, bob)
    before = tale.swim.checksum
    tale.hears(tale.gossip(bob, ann._replace(state=S)))
    assert before == tale.swim.checksum

    tale.buries(ann, by=bob)

    assert story(bob).swim.checksum == tale.swim.checksum != before


def test_list_exchanges_back_off_while_checksums_keep_differing(story, ann, sent):
    tale = story(ann)
    times = []
    for seq in range(1200):
        for ping in sent(tale.until(tale.now + 0.1), Ping, to=ann):
            if ping.target:
                tale.hears(ack(ping, ann, checksum=tale.swim.checksum + seq + 1))
        answer = Ack(seq, ann, ann.node_id, 12345, ())
        times += [tale.now] * len(sent(tale.hears(answer), PushPull, to=ann))

    gaps = [round(b - a) for a, b in pairwise(times)]
    assert [1, 2, 4, 8, 16, 30] == gaps[:6]


# --- connections and proof ----------------------------------------------------------


def test_a_lost_connection_triggers_a_probe_but_no_verdict(story, ann, bob, sent):
    tale = story(ann, bob)

    effects = tale.calls("connection_lost", ann.address)

    [ping] = sent(effects, Ping, to=ann)
    assert ann.node_id == ping.target
    assert A == tale.state(ann)


def test_a_lost_connection_triggers_short_direct_and_indirect_probes(
    story, ann, bob, sent
):
    tale = story(ann, bob)

    assert 1 == len(sent(tale.calls("connection_lost", ann.address), PingReq, to=bob))
    assert [] == tale.calls("connection_lost", ann.address)
    tale.until(tale.now + 0.49)
    assert A == tale.state(ann)

    tale.until(tale.now + 0.02)
    assert S == tale.state(ann)
    assert [] == tale.calls("connection_lost", ann.address)


def test_a_connection_lost_during_a_probe_shortens_it(story, ann, bob, sent):
    tale = story(ann, bob)
    tale.calls("suspect", ann.address)
    tale.until(tale.now + 0.1)

    assert 1 == len(sent(tale.calls("connection_lost", ann.address), PingReq, to=bob))
    tale.until(tale.now + 0.51)

    assert S == tale.state(ann)


def test_an_external_suspicion_triggers_a_probe_with_the_full_timeouts(
    story, ann, bob, sent
):
    tale = story(ann, bob)

    assert [ann.node_id] == [
        ping.target for ping in sent(tale.calls("suspect", ann.address), Ping, to=ann)
    ]
    assert 1 == len(sent(tale.calls("suspect", ann.address), PingReq, to=bob))
    assert [] == tale.calls("suspect", ann.address)
    tale.until(tale.now + 0.99)
    assert A == tale.state(ann)

    tale.until(tale.now + 0.02)
    assert S == tale.state(ann)


NORMAL, UNLINKED = 4.0, 3.5


@pytest.fixture
def accused(story, member, ann):
    """A machine that has ann under a suspicion with all its confirmations."""
    others = crowd(member, 4)
    tale = story(ann, *others)
    names = [Accusation(ann.node_id, 1000, 0, other.node_id) for other in others]
    suspect = ann._replace(state=S)

    def time_to_object():
        tale.hears(tale.gossip(others[0], suspect, accusations=names))
        return tale.swim._view.deadline() - 100.0

    tale.time_to_object = time_to_object
    return tale


def test_a_confirmed_suspicion_ends_sooner_if_the_connection_is_lost(accused, ann):
    assert NORMAL == accused.time_to_object()

    accused.calls("connection_lost", ann.address)

    assert UNLINKED == accused.time_to_object()
    assert 1 == accused.swim.counters.links_lost


def test_a_connection_lost_before_the_suspicion_counts_as_well(accused, ann):
    accused.calls("connection_lost", ann.address)

    assert UNLINKED == accused.time_to_object()


def test_a_request_timeout_does_not_count_as_a_lost_connection(accused, ann):
    accused.calls("suspect", ann.address)

    assert NORMAL == accused.time_to_object()


def test_a_node_in_poor_health_does_not_shorten_a_suspicion(accused, ann):
    accused.calls("connection_lost", ann.address)
    accused.swim._core.awareness.raise_score()

    assert NORMAL == accused.time_to_object()


def test_any_message_from_the_suspect_clears_the_lost_connection(accused, ann):
    accused.calls("connection_lost", ann.address)
    accused.hears(accused.gossip(ann))

    assert NORMAL == accused.time_to_object()


def test_a_message_from_its_earlier_process_does_not_clear_the_lost_connection(
    accused, ann
):
    accused.calls("connection_lost", ann.address)
    accused.hears(accused.gossip(ann._replace(epoch=999)))

    assert UNLINKED == accused.time_to_object()


def test_gossip_about_the_suspect_does_not_clear_the_lost_connection(
    accused, member, ann
):
    accused.calls("connection_lost", ann.address)
    accused.hears(accused.gossip(member("m1"), ann))

    assert UNLINKED == accused.time_to_object()


def test_reconnecting_clears_the_lost_connection(accused, ann):
    accused.time_to_object()
    accused.calls("connection_lost", ann.address)
    accused.calls("connection_made", ann.address)

    assert NORMAL == accused.time_to_object()


def test_connecting_to_another_address_does_not_clear_the_lost_connection(
    accused, member, ann
):
    accused.calls("connection_lost", ann.address)
    accused.calls("connection_made", member("m1").address)

    assert UNLINKED == accused.time_to_object()


@pytest.mark.parametrize(
    "change", [{"epoch": 1001}, {"address": "tcp://moved:1", "incarnation": 1}]
)
def test_a_lost_link_to_an_earlier_process_or_address_is_ignored(
    accused, member, ann, change
):
    accused.calls("connection_lost", ann.address)
    newer = ann._replace(**change)
    accused.meets(newer)
    accused.hears(accused.gossip(member("m1"), newer._replace(state=S)))

    assert not accused.swim._view.suspicions.get(ann.node_id).unlinked


def test_an_ack_after_a_failed_probe_is_counted_and_clears_the_lost_connection(
    story, ann, bob, sent
):
    tale = story(ann, bob)
    [ping] = sent(tale.calls("connection_lost", ann.address), Ping, to=ann)
    tale.until(tale.now + 0.51)
    suspicion = tale.swim._view.suspicions.get(ann.node_id)
    assert suspicion.unlinked

    tale.hears(ack(ping, bob, subject=ann.node_id))

    assert not suspicion.unlinked
    assert 1 == tale.swim.counters.late_acks
    assert S == tale.state(ann)

    tale.hears(ack(ping, bob, subject=ann.node_id))
    assert 1 == tale.swim.counters.late_acks


def test_an_ack_about_another_member_is_not_counted_as_late(story, ann, bob, sent):
    tale = story(ann, bob)
    [ping] = sent(tale.calls("connection_lost", ann.address), Ping, to=ann)
    tale.until(tale.now + 0.51)

    tale.hears(ack(ping, bob))

    assert 0 == tale.swim.counters.late_acks


def test_a_duplicate_ack_is_not_counted_as_late(story, ann, bob, sent):
    tale = story(ann, bob)
    [ping] = sent(tale.calls("connection_lost", ann.address), Ping, to=ann)

    tale.hears(ack(ping, ann))
    tale.hears(ack(ping, bob, subject=ann.node_id))

    assert 1 == tale.swim.counters.acks
    assert 0 == tale.swim.counters.late_acks


def test_remembered_failed_probes_are_bounded(story, ann, bob):
    tale = story(ann, bob)
    for seq in range(MAX_FAILED + 10):
        probe = Probe(seq, ann.node_id, ann.epoch, 0.0, 0.0)
        tale.swim._detector._probes[seq] = probe
        tale.swim._detector._fail(probe)

    assert MAX_FAILED == len(tale.swim._detector._failed)


def test_a_lost_connection_to_an_unknown_address_is_ignored(story, ann):
    assert [] == story(ann).calls("connection_lost", "tcp://nobody:1")


def test_a_member_that_is_alive_or_has_left_is_not_presumed_dead(
    story, member, ann, bob
):
    cleo = member("cleo")
    here = story(ann, bob, cleo)

    here.hears(here.gossip(bob._replace(state=L)))
    here.buries(cleo, by=ann)

    assert [A, L, D] == [*map(here.state, (ann, bob, cleo))]
    assert [cleo._replace(state=D)] == here.swim.list_presumed_dead()


def test_proof_of_death_declares_the_member_dead_and_is_gossiped(story, ann, bob, sent):
    tale = story(ann, bob)

    effects = tale.calls("proof_of_death", ann.node_id, ann.epoch)

    assert [Changed(ann._replace(state=D), A)] == effects
    told = sent(tale.until(tale.now + 0.3), Gossip, to=bob)
    assert ann._replace(state=D) in [m for gossip in told for m in gossip.updates]


def test_proof_of_death_overrides_earlier_messages_of_the_process(story, ann, bob):
    tale = story(ann, bob)
    tale.calls("proof_of_death", ann.node_id, ann.epoch)

    tale.hears(tale.gossip(bob, ann._replace(incarnation=4)))

    assert ann._replace(incarnation=4, state=D) == tale.swim.member(ann.node_id)


def test_proof_of_death_applies_to_a_member_learned_later(story, ann, bob):
    tale = story(bob)
    tale.calls("proof_of_death", ann.node_id, ann.epoch)

    tale.hears(tale.gossip(bob, ann))

    assert State.DEAD is tale.swim.member(ann.node_id).state


def test_stored_proofs_of_death_are_bounded(story, ann, bob):
    tale = story(bob)
    for number in range(MAX_PROOFS):
        tale.calls("proof_of_death", b"%016d" % number, 1)
    tale.calls("proof_of_death", ann.node_id, ann.epoch)

    tale.hears(tale.gossip(bob, ann))

    assert State.ALIVE is tale.swim.member(ann.node_id).state


def test_proof_of_death_does_not_apply_to_the_next_process_with_that_id(
    story, ann, bob
):
    tale = story(bob)
    tale.calls("proof_of_death", ann.node_id, ann.epoch)

    tale.hears(tale.gossip(bob, ann._replace(epoch=ann.epoch + 1)))

    assert State.ALIVE is tale.swim.member(ann.node_id).state


def test_proof_about_another_process_or_this_one_is_ignored(story, ann):
    tale = story(ann)

    assert [] == tale.calls("proof_of_death", ann.node_id, ann.epoch + 1)
    assert [] == tale.calls("proof_of_death", b"y" * 16, 1)
    assert [] == tale.calls("proof_of_death", tale.me.node_id, tale.me.epoch)


# --- strangers --------------------------------------------------------------------


@pytest.fixture
def liar(member):
    """Who knows the secret, and lives nowhere."""
    return member("liar")


@pytest.mark.parametrize(
    "lie",
    [
        {"state": D, "incarnation": 2**32 - 1},
        {"epoch": 2**64 - 1, "address": "tcp://nowhere:1"},
    ],
)
def test_gossip_from_a_stranger_is_ignored(story, ann, liar, lie):
    tale = story(ann)

    tale.hears(tale.gossip(liar, ann._replace(**lie)))
    tale.hears(ping_to(tale.me, liar, ann._replace(**lie)))
    tale.hears(
        PushPull(liar, answer=False, joining=False, members=(ann._replace(**lie),))
    )

    assert ann == tale.swim.member(ann.node_id)


def test_members_invented_by_a_stranger_are_not_admitted(
    story, member, ann, liar, sent
):
    tale = story(ann)
    before = tale.swim.members()

    effects = []
    for _ in range(20):
        effects += tale.hears(tale.gossip(liar, *crowd(member, 50)))

    assert before == tale.swim.members()
    assert [liar.address] == [e.address for e in effects if isinstance(e, Send)]


def test_concurrent_checks_of_strangers_are_bounded(story, member, ann, sent):
    tale = story(ann)
    strangers = crowd(member, 1000)

    def visited():
        effects = [e for s in strangers for e in tale.hears(tale.gossip(s))]
        return len(sent(effects, Ping))

    assert [32, 0] == [visited(), visited()]
    tale.until(tale.now + tale.swim.settings.probe_timeout)
    assert 32 == visited()


def test_a_stranger_that_guesses_an_ack_is_not_admitted(story, ann, liar):
    tale = story(ann)
    tale.hears(tale.gossip(liar))

    for seq in range(100):
        tale.hears(Ack(seq, liar, liar.node_id, 0, ()))

    assert tale.state(liar) is None


def test_a_node_reported_dead_by_a_stranger_refutes(story, ann):
    tale = story()

    tale.hears(tale.gossip(ann, tale.me._replace(state=D)))

    assert 1 == tale.swim.me.incarnation


def test_a_new_address_is_accepted_once_the_member_answers_from_it(story, ann, sent):
    tale = story(ann)
    moved = ann._replace(incarnation=1, address="tcp://elsewhere:1")

    [question] = sent(tale.hears(tale.gossip(moved)), Ping, to=moved)
    assert ann == tale.swim.member(ann.node_id)
    tale.hears(ack(question, moved))
    assert moved == tale.swim.member(ann.node_id)


def test_a_node_takes_partitions_only_if_alone_or_reachable(story, ann, bob):
    tale = story()
    assert (tale.me,) == tale.swim.owners()

    tale.meets(ann)
    assert (ann,) == tale.swim.owners()

    tale.hears(ping_to(tale.me, bob))
    assert {tale.me, ann} == set(tale.swim.owners())


def unreached(effects):
    return [effect.address for effect in effects if isinstance(effect, Unreached)]


def test_a_stranger_at_an_unreachable_address_is_reported_once(story, ann, bob):
    tale, told = story(ann), []
    for _ in range(50):
        tale.until(tale.now + tale.swim.settings.probe_interval)
        told.append(unreached(tale.hears(tale.gossip(bob))))

    assert [[]] * 10 + [[bob.address]] + [[]] * 39 == told


def test_a_node_that_no_member_connects_to_reports_it_once(story, ann):
    tale = story(suspicion_alpha=20)
    assert [] == unreached(tale.until(tale.now + 100))

    tale.meets(ann)
    assert [] == unreached(tale.until(tale.now + 9))
    assert [tale.me.address] == unreached(tale.until(tale.now + 100))


def test_members_known_from_the_start_get_the_full_time_to_connect(story, ann):
    tale = story(ann, suspicion_alpha=20)

    assert [] == unreached(tale.until(tale.now + 9))
    assert [tale.me.address] == unreached(tale.until(tale.now + 100))


@pytest.mark.parametrize("has_agreed", [False, True])
def test_a_node_that_other_hosts_never_list_reports_it_once(story, member, has_agreed):
    ann = member("ann", store=7)
    tale, told = story(suspicion_alpha=20), []
    tale.hears(tale.gossip(ann))
    tale.hears(ping_to(tale.me, ann))
    if has_agreed:
        tale.hears(Ack(1, ann, ann.node_id, tale.swim.checksum, ()))

    for _ in range(5):
        told += unreached(tale.hears(PushPull(ann, False, False, ())))
        tale.now += 4

    assert [tale.me.address] * (not has_agreed) == told


def test_a_node_that_a_member_has_connected_to_reports_nothing(story, ann):
    tale = story(ann)
    tale.hears(ping_to(tale.me, ann))

    assert [] == unreached(tale.until(tale.now + 100))


# --- addresses used again -----------------------------------------------------------


def replacement(member, old):
    return member("new", epoch=old.epoch + 1, address=old.address)


def test_a_second_claim_to_an_address_triggers_a_probe_but_no_verdict(
    story, member, ann, bob, sent
):
    tale = story(ann, bob)

    effects = tale.hears(tale.gossip(bob, replacement(member, ann)))

    [question] = sent(effects, Ping, to=ann)
    assert b"" == question.target
    assert A == tale.state(ann)


def test_a_newer_process_that_answers_at_the_address_makes_the_older_dead(
    story, member, ann, bob, sent
):
    tale = story(ann, bob)
    new = replacement(member, ann)
    [question] = sent(tale.hears(tale.gossip(bob, new)), Ping, to=ann)

    effects = tale.hears(ack(question, new))

    assert Changed(ann._replace(state=D), A) in effects
    assert A == tale.state(new)
    assert 1 == tale.swim.counters.displaced


def test_an_older_process_that_answers_at_the_address_kills_no_member(
    story, member, ann, bob, sent
):
    tale = story(ann, bob)
    new = replacement(member, ann)
    [question] = sent(tale.hears(tale.gossip(bob, new)), Ping, to=ann)

    tale.hears(ack(question, ann))

    assert (A, A) == (tale.state(ann), tale.state(new))


def test_an_unsolicited_ack_kills_no_member(story, member, ann, bob):
    tale = story(ann, bob)
    new = replacement(member, ann)
    tale.hears(tale.gossip(bob, new))

    tale.hears(Ack(1, new, new.node_id, 0, ()))

    assert A == tale.state(ann)


def test_a_displaced_process_that_others_reach_is_left_to_probing(
    story, member, ann, bob, sent
):
    tale = story(ann, bob)
    new = replacement(member, ann)
    [question] = sent(tale.hears(tale.gossip(bob, new)), Ping, to=ann)
    tale.hears(ack(question, new))

    effects = tale.hears(tale.gossip(bob, ann._replace(incarnation=1)))
    for again in sent(effects, Ping, to=ann):
        tale.hears(ack(again, new))
    for again in sent(tale.calls("seeds", [ann.address]), Ping, to=ann):
        tale.hears(ack(again, new))

    assert A == tale.state(ann)


def test_an_older_process_reported_at_our_own_address_is_dead(story, member, bob):
    tale = story(bob)
    before = member("before", epoch=999, address=tale.me.address)

    tale.hears(tale.gossip(bob, before))

    assert D == tale.state(before)


# --- healing ------------------------------------------------------------------------


def test_dead_members_are_retried_indefinitely_with_their_verdict(
    story, ann, bob, sent
):
    tale = story(ann, gossip_to_dead=1.0)
    verdict = ann._replace(state=D)
    tale.hears(tale.gossip(bob, verdict, bob._replace(state=L)))
    tale.until(tale.now + 5)

    pings = sent(tale.until(tale.now + 600), Ping, to=ann)

    assert 18 <= len(pings) <= 23
    assert all(verdict == ping.updates[0] for ping in pings)


def test_a_dead_member_that_answers_is_asked_for_its_list(story, ann, bob, sent):
    tale = story(ann, gossip_to_dead=1.0)
    tale.hears(tale.gossip(bob, ann._replace(state=D), bob._replace(state=L)))
    ping = first_ping(tale, sent, to=ann)

    effects = tale.hears(ack(ping, ann._replace(incarnation=1), checksum=99))

    assert A == tale.state(ann)
    assert 1 == len(sent(effects, PushPull, to=ann))


def test_members_that_have_left_are_not_retried(story, ann, sent):
    tale = story(ann)
    tale.hears(tale.gossip(ann._replace(state=L)))

    effects = tale.until(tale.now + 600)

    assert [] == [e for e in effects if isinstance(e, Send)]


def test_recently_dead_members_are_notified_so_that_they_can_refute(
    story, ann, bob, sent
):
    tale = story(ann, bob)
    tale.buries(ann, by=bob)

    told = sent(tale.until(tale.now + 0.5), Gossip, to=ann)

    assert told
    assert {(ann._replace(state=D),)} == {gossip.updates for gossip in told}


@pytest.mark.parametrize("difference", [0, 1])
def test_member_lists_are_compared_periodically(story, ann, sent, difference):
    tale = story(ann)
    requests = 0
    until = tale.now + 320
    while tale.now < until:
        effects = tale.until(tale.swim.deadline())
        for ping in sent(effects, Ping):
            checksum = tale.swim.checksum + difference * (not ping.target)
            effects = tale.hears(ack(ping, ann, checksum=checksum))
            requests += len(sent(effects, PushPull))

    assert 10 * difference <= requests <= 11 * difference


# --- leaving ------------------------------------------------------------------------


def test_a_leave_is_announced_in_three_rounds_to_different_members(story, member, sent):
    tale = story(*crowd(member, 9))

    effects = tale.calls("leave")
    assert not tale.swim.left
    assert Changed(tale.me._replace(state=L), A) == effects[0]
    effects += tale.until(tale.now + 1)

    told = [e.address for e in effects if isinstance(e, Send)]
    assert 9 == len(told) == len(set(told))
    assert {L} == {gossip.sender.state for gossip in sent(effects, Gossip)}
    assert tale.swim.left
    assert tale.swim.deadline() is None


def test_a_single_node_leaves_at_once(story):
    tale = story()
    tale.calls("leave")

    assert tale.swim.left


def test_a_node_that_leaves_before_it_has_joined_has_left_and_never_joins(member):
    swim = Swim(member("me"), Settings(), random.Random(1))

    assert [] == swim.leave(1.0)
    assert swim.left
    assert [] == swim.join(["ann:1"], 2.0)
    assert swim.left


def test_a_leaving_node_still_answers_and_does_not_refute(story, ann, replied):
    tale = story(ann)
    tale.calls("leave")

    effects = tale.hears(ping_to(tale.me, ann, tale.me._replace(state=S)))

    [answer] = replied(effects, Ack)
    assert tale.me._replace(state=L) == answer.sender


def test_a_member_that_announces_its_leave_is_marked_as_left(story, ann):
    tale = story(ann)

    effects = tale.hears(tale.gossip(ann._replace(state=L)))

    assert [Changed(ann._replace(state=L), A)] == effects


def test_a_node_that_has_left_is_silent(story, ann):
    tale = story()
    tale.calls("leave")

    assert [] == tale.hears(ping_to(tale.me, ann))
    assert [] == tale.until(NEVER)
    assert [] == tale.calls("connection_lost", ann.address)
    assert [] == tale.calls("seeds", ["tcp://seed"])

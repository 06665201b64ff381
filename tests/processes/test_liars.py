"""Who knows the secret and tells lies: what it says of members does not count.

The liar speaks the protocol over the real wire, and lives nowhere.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import zmq

from meshcache.model import Member, State, make_node_id
from meshcache.transport.curve import Curve
from meshcache.transport.keys import derive_key
from meshcache.wire.frames import FrameCodec
from meshcache.wire.messages import Ack, Gossip, Ping

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]

SECRET = "a secret of these tests"
NOWHERE = "127.0.0.1:9"  # The discard port, where nobody answers.


def invented(number: int) -> Member:
    """Make up a member of which nobody has ever heard."""
    node_id = make_node_id(b"FAKE" + number.to_bytes(12, "big"))
    address = f"127.0.0.{2 + number % 250}:{1024 + number}"
    return Member(node_id, 1, 0, State.ALIVE, address, address, "nowhere", 1)


NOBODY = invented(0)


class Liar:
    """One connection to a node's control listener, made as members make it."""

    def __init__(self, cluster: str, address: str) -> None:
        self._codec = FrameCodec(cluster)
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.setsockopt(zmq.SNDTIMEO, 10_000)
        self._socket.setsockopt(zmq.RCVTIMEO, 10_000)
        Curve(derive_key(SECRET, cluster)).configure_client(self._socket)
        self._socket.connect(f"tcp://{address}")

    def say(self, *lies: Member, sender: Member = NOBODY) -> Member:
        """Gossip lies; return who has heard them, as that one sees itself."""
        self._socket.send(self._codec.encode(Gossip(sender, lies)))
        self._socket.send(self._codec.encode(Ping(7, sender, b"", 0, 0, ())))
        while True:
            message = self._codec.decode(self._socket.recv())
            if isinstance(message, Ack):
                return message.sender

    def close(self) -> None:
        self._context.destroy(0)


@pytest.fixture
def three(agents, rarely) -> Iterator[list[tuple]]:
    """Return members, each with somebody who tells it lies."""
    settings = rarely | {"probe_interval": "1m", "probe_timeout": "30s"}
    cluster = agents.start(3, secret=SECRET, **settings)
    agents.watch(cluster)
    liars = [Liar(agents.cluster, each.ask("about")["address"]) for each in cluster]
    yield list(zip(cluster, liars, strict=True))
    for liar in liars:
        liar.close()


@pytest.mark.parametrize(
    "lie",
    [
        {"state": State.DEAD, "incarnation": 2**32 - 1},
        pytest.param(
            {"epoch": 2**64 - 1, "incarnation": 2**32 - 1, "address": NOWHERE},
            marks=pytest.mark.release,
        ),
    ],
    ids=["dead", "replaced"],
)
def test_forged_gossip_about_a_member_is_ignored(agents, three, lie):
    _, to_the_victim = three[0]
    victim = to_the_victim.say()
    for _, liar in three:
        liar.say(victim._replace(**lie))

    cluster = [agent for agent, _ in three]
    agents.agree(cluster)
    told = [agents.changes(cluster, state.name) for state in State]
    assert [] == [change for changes in told for change in changes]


def test_forged_members_are_not_admitted(agents, three):
    agent, liar = three[0]
    before = agent.ask("about"), agent.ask("stats")["transport"]["links_opened"]
    for number in range(1, 1001):
        liar.say(sender=invented(number))

    assert before[0] == agent.ask("about")
    opened = agent.ask("stats")["transport"]["links_opened"] - before[1]
    print(json.dumps({"links opened": opened}))
    assert 0 < opened <= 32
    assert "value of 7" == agent.ask("call", "by_caller", 7)["value"]

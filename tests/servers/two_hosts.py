"""Check a server's host from a node on a second host, the fixture `other`."""

from __future__ import annotations

import http.client
import socket
from contextlib import ExitStack, closing, suppress

from meshcache import Cache, Node, State

KEYS = range(400)
SECRET = "a secret of these tests only"
LATE = "joined the cluster only when"
ABRUPT = "handed this host's entries over"
GRACEFUL = "--hook-master-start 'unix_signal:15 gracefully_kill_them_all'"


def is_listening(address: str) -> bool:
    with suppress(OSError), socket.create_connection(address.split(":")):
        return True
    return False


def count_owners(node: Node) -> int:
    return sum(m.state is State.ALIVE and m.weight > 0 for m in node.members())


def read_log(shop) -> str:
    return (shop.at / "server.log").read_text()


def fill(other: Node) -> Cache:
    things = Cache("things", ttl=600, node=other)
    assert [] == things.set_many(dict.fromkeys(KEYS, "value"))
    owners = {other.explain("things", key).owner.name == other.me.name for key in KEYS}
    assert {True, False} == owners
    return things


def count_by_request(port: int, stack: ExitStack) -> int:
    """Leave the connection open and idle, as a load balancer does."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    stack.enter_context(closing(connection)).request("GET", "/things")
    return int(connection.getresponse().read())


def count_by_job(shop, name, until) -> int:
    url = shop.environ["REDIS"]
    if name.startswith("rq"):
        send = f"rq enqueue --url {url} quiet_app.write_count"
    else:
        send = f"celery --broker {url} call quiet_app.write_count"
    assert 0 == shop.start(send.split()).process.wait(60)
    until((shop.at / "count").exists, 60)
    return int((shop.at / "count").read_text())

"""Channels and python-socketio fan out over two hosts, each with its own gateway."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

pytest.importorskip("channels_redis")
pytest.importorskip("socketio")
connect = pytest.importorskip("websockets.sync.client").connect

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WORKER = Path(__file__).with_name("websocket_worker.py")
ENDINGS = signal.SIGTERM, signal.SIGKILL


class ChannelsClient:
    path = "/room"

    def __init__(self, stack, port):
        url = f"ws://127.0.0.1:{port}{self.path}"
        self.socket = stack.enter_context(connect(url, proxy=None, max_queue=None))

    def send(self, text):
        self.socket.send(text)

    def receive(self, timeout=10):
        return self.socket.recv(timeout)


class SocketIoClient(ChannelsClient):
    path = "/socket.io/?EIO=4&transport=websocket"

    def __init__(self, stack, port):
        super().__init__(stack, port)
        self.socket.recv(10)
        self.socket.send("40")  # Join the default namespace.
        self.socket.recv(10)

    def send(self, text):
        self.socket.send("42" + json.dumps(["say", text]))

    def receive(self, timeout=10):
        while (packet := self.socket.recv(timeout)) == "2":  # A ping.
            self.socket.send("3")
        return json.loads(packet[2:])[1]


def is_listening(port):
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


def wait_for_delivery(clients, until):
    """Send until a message from each client has reached all, and discard the rest."""
    for number, sender in enumerate(clients):
        waiting = set(clients)

        def has_reached_all(sender=sender, waiting=waiting, probe=f"probe {number}"):
            sender.send(probe)
            for client in [*waiting]:
                with suppress(TimeoutError):
                    while client.receive(0.05) != probe:
                        pass
                    waiting.remove(client)
            return not waiting

        until(has_reached_all, 30)


def receive_numbers(client, last):
    numbers = []
    while last not in numbers:
        if (text := client.receive()).isdigit():
            numbers.append(int(text))
    return numbers


def check_takeover(rooms, holder, ending, until):
    """End *holder* amid messages. Some may be lost, but delivery resumes in order."""
    for number in range(60):
        if number == 10:
            holder.send_signal(ending)
        for sender, _ in rooms:
            sender.send(str(number))
        time.sleep(0.01)
    holder.wait(20)
    for sender, remote in rooms:
        received = []

        def has_resumed(sender=sender, remote=remote, received=received):
            sender.send("60")
            with suppress(TimeoutError):
                while 60 not in received:
                    text = remote.receive(0.1)
                    received += [int(text)] if text.isdigit() else []
            return 60 in received

        until(has_resumed, 30)
        assert sorted(received) == received
        wait_for_delivery([sender, remote], until)


@pytest.mark.release
def test_messages_reach_both_hosts_also_after_the_gateway_moves(
    tmp_path, cluster, free_port, until
):
    gateways = {"a": free_port(), "b": free_port()}
    with ExitStack() as stack:

        def start(host):
            (tmp_path / host).mkdir(mode=0o700, exist_ok=True)
            port, environ = free_port(), os.environ.copy()
            environ["MESHCACHE_CLUSTER"] = cluster
            environ["MESHCACHE_RUNTIME_DIR"] = str(tmp_path)
            environ["MESHCACHE_ARENA_DIR"] = str(tmp_path / host)
            command = [sys.executable, WORKER, str(port), str(gateways[host])]
            worker = stack.enter_context(subprocess.Popen(command, env=environ))
            stack.callback(worker.kill)
            return worker, port

        def wait_for(*workers):
            until(lambda: all(is_listening(port) for _, port in workers), 60)
            return workers

        # The first worker of a host holds its gateway's port.
        holders = wait_for(start("a"), start("b"))
        others = wait_for(start("a"), start("b"))
        rooms = [
            [kind(stack, port) for _, port in others]
            for kind in (ChannelsClient, SocketIoClient)
        ]
        for clients in rooms:
            wait_for_delivery(clients, until)
            for number in range(200):
                clients[0].send(str(number))
            for client in clients:
                assert list(range(200)) == receive_numbers(client, 199)

        for (holder, _), ending in zip(holders, ENDINGS, strict=True):
            check_takeover(rooms, holder, ending, until)

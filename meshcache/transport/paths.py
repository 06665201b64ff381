"""Find out whether the path to a host drops large packets, as with a wrong MTU.

Probes and health checks are small, so such a host seems healthy, while every larger
value or list of partitions waits until it times out.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.logs import Logger
from meshcache.threads import start_detached
from meshcache.transport.keys import Keyring
from meshcache.transport.tcp import connect_with_keyring
from meshcache.wire.requests import READ, encode_request

MTU_PROBLEM: Final = "answers small requests, but large ones do not reach it"
MTU_REMEDY: Final = (
    "Lower the MTU of the hosts' interfaces to that of the path between them, or let "
    "ICMP messages pass, so that TCP can find it."
)

LARGE_BYTES: Final = 12_000
"""More than a jumbo frame, and less than TCP sends before it waits for an answer."""

TIMEOUT: Final = 2.0
TEST_INTERVAL: Final = 60.0
"""Seconds between a node's tests, whose connections add to the work of a late host."""

_log = Logger("meshcache.transport", defer=True)


def drops_large_packets(address: str, keyring: Keyring) -> bool:
    """Return whether a data port answers only small requests, twice. This blocks."""

    def is_large_one_lost() -> bool:
        link = connect_with_keyring(
            address, keyring, LARGE_BYTES, TIMEOUT, is_unwanted=lambda _silence: True
        )
        with closing(link):
            # No node has the epoch 0, so it replies without reading its store.
            link.send(encode_request(READ, 1, 0, ()))
            link.recv()
            link.send(encode_request(READ, 2, 0, [bytes(LARGE_BYTES)]))
            try:
                link.recv()
            except BlockingIOError:
                return link.is_delivering  # A paused host's kernel would have it.
        return False

    with suppress(OSError):
        return is_large_one_lost() and is_large_one_lost()
    return False


@final
class PathTests:
    """Tests the paths to hosts that keep being late, and logs what it finds."""

    def __init__(self, keyring: Keyring) -> None:
        self._keyring = keyring
        self._tested_at = -NEVER

    def start(self, address: str) -> None:
        """Test the path to a data port in the background, unless one just was."""

        def test() -> None:
            if drops_large_packets(address, self._keyring):
                _log.warning("the host at %s %s. %s", address, MTU_PROBLEM, MTU_REMEDY)

        if (now := monotonic()) >= self._tested_at + TEST_INTERVAL:
            self._tested_at = now
            with suppress(RuntimeError):  # The interpreter is exiting.
                start_detached(test)

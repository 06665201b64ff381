"""The keys that a node tries when it connects, which lets a cluster rotate its secret.

A CURVE listener can have only one key, so every listener uses the key of its `secret`.
The caller adapts: after a refused handshake it tries the keys of `accepted_secrets`.
Two nodes can talk as long as each knows the other's `secret`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

MAX_HINTS: Final = 8192


@final
class Keyring:
    """A node's keys, and the one that last worked for each peer. Thread-safe.

    Attributes:
        keys: the node's own key first. None stands for an insecure cluster.
    """

    def __init__(self, own: bytes | None, accepted: Iterable[bytes] = ()) -> None:
        self.keys: Final = tuple(dict.fromkeys((own, *accepted)))
        self._hints: dict[str, bytes | None] = {}

    def list_keys(self, address: str) -> list[bytes | None]:
        """Return all keys, starting with the one that *address* most likely uses."""
        hint = self._hints.get(address) or self._hints.get(_host_of(address))
        return sorted(self.keys, key=lambda key: key != hint)

    def remember(self, address: str, key: bytes | None) -> None:
        """Record that a handshake with *address* succeeded with *key*."""
        if len(self.keys) > 1:
            if len(self._hints) >= MAX_HINTS:
                self._hints.clear()
            self._hints[address] = self._hints[_host_of(address)] = key


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]

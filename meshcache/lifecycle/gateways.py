"""Load and run a node's gateways.

A gateway is an entry point in the group `meshcache.gateways`, named after the setting
with its address. The entry point is called with the node.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Protocol, final

from meshcache.clock import monotonic
from meshcache.config import Address, Config
from meshcache.counters import Counters, counter, gauge
from meshcache.errors import ConfigError

GROUP: Final = "meshcache.gateways"
SETTINGS: Final = "redis", "memcached"


@dataclass(slots=True, repr=False, eq=False)
class ClientCounters(Counters):
    """Clients of Redis and Memcached that this process serves."""

    clients: int = gauge("connections that are open")
    accepted: int = counter("connections that were accepted")
    refused: int = counter("connections closed because there were too many")
    requests: int = counter("requests that were answered")
    garbage: int = counter("connections closed for what they sent")
    slow: int = counter("connections closed because they did not read")
    unsupported: int = counter("commands and scripts refused as unsupported")
    unconfirmed: int = counter("times a member did not acknowledge published messages")


class Gateway(Protocol):
    """A server for clients of another protocol. Thread-safe."""

    @property
    def setting(self) -> str:
        """The setting with its address."""

    @property
    def address(self) -> Address | None:
        """Where it listens; None while another process of this host has the port."""

    @property
    def counters(self) -> ClientCounters:
        """The gateway's counters."""

    def stop(self, timeout: float) -> bool:
        """Close it within *timeout* seconds; False if that took longer."""

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Pass a message that was published on another member to subscribers."""

    def abandon_after_fork(self) -> None:
        """In a forked child: close what was inherited, and touch nothing else."""


@final
class Gateways:
    """The gateways of one node. Except for `stats`, callers hold the node's lock."""

    def __init__(self) -> None:
        self._open: list[Gateway] = []

    def open(self, node: object, config: Config) -> None:
        """Start the configured gateways, unless they are running.

        Raises:
            ConfigError: a gateway cannot listen. None is left running.
        """
        if self._open:
            return
        try:
            for setting in SETTINGS:
                if getattr(config, setting) is not None:
                    self._open.append(_load_gateway(setting, node))
        except ConfigError:
            self.stop(0.0)
            raise

    def ensure(self, node: object, setting: str) -> Gateway:
        """Return a gateway. If none runs, start it, by default on a free port."""
        for gateway in self._open:
            if gateway.setting == setting:
                return gateway
        self._open.append(_load_gateway(setting, node))
        return self._open[-1]

    def stop(self, timeout: float) -> bool:
        """Stop all gateways; return False on timeout."""
        end = monotonic() + timeout
        closing, self._open = self._open, []
        ended = [gateway.stop(max(0.0, end - monotonic())) for gateway in closing]
        return all(ended)

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Deliver a message that another member has published."""
        for gateway in list(self._open):
            gateway.deliver(channel, message)

    def abandon_after_fork(self) -> None:
        """Close the parent's sockets in a forked child."""
        for gateway in self._open:
            gateway.abandon_after_fork()
        self._open = []

    def stats(self) -> dict[str, int]:
        """Return the summed counters of all gateways."""
        total = ClientCounters().as_dict()
        for gateway in list(self._open):
            for name, number in gateway.counters.as_dict().items():
                total[name] += number
        return total


def _load_gateway(setting: str, node: object) -> Gateway:
    from importlib.metadata import entry_points  # noqa: PLC0415 - it is slow to import

    for point in entry_points(group=GROUP, name=setting):
        gateway: Gateway = point.load()(node)
        return gateway
    raise ConfigError(
        f"{setting}: no gateway of that name is installed; reinstall meshcache to "
        "register its entry points"
    )

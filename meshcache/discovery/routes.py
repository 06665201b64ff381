"""Find some addresses of the cluster before a node listens.

A node that listens on all interfaces advertises its address on the route to them.
"""

from __future__ import annotations

from contextlib import suppress

from meshcache.config import Config, Seed
from meshcache.config.address import parse
from meshcache.config.seed import is_numeric
from meshcache.discovery.directory import Directories
from meshcache.discovery.seeds import addresses_of
from meshcache.errors import ConfigError
from meshcache.threads import start_thread


def list_destinations(
    config: Config, directory: Directories | None, store: int
) -> list[str]:
    """Return the seeds' addresses, as far as they are known after `request_timeout`.

    A process that joins a running host looks no name up. It follows its siblings, so
    that a slow name server neither delays it nor gives it another address.
    """
    if config.advertise or not config.bind_address.wildcard:
        return []
    found: list[str] = []

    def look_up(seeds: list[Seed]) -> None:
        for seed in seeds:
            with suppress(OSError, ConfigError):  # Discovery reports that.
                found.extend(addresses_of(seed))

    look_up([*filter(is_numeric, config.seeds)])
    if names := [seed for seed in config.seeds if not is_numeric(seed)]:
        records = () if directory is None else directory.list_alive()
        siblings = [r.address for r in records if r.store == store]
        if siblings := [each for each in siblings if not parse(each).loopback]:
            return found + siblings
        start_thread("seeds", lambda: look_up(names))(config.request_timeout)
    return [*found]

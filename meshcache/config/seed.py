"""Seeds: where a node looks for its first peers, as the application writes them.

A seed is `host[:port]`, `dns://name[:port]` or a callable that returns an iterable of
those. This module reads and checks them; `meshcache.discovery` resolves them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from meshcache.config import address

Seed: TypeAlias = str | Callable[[], Iterable[str]]

DNS: Final = "dns://"
SEEDS_MAX: Final = 1024


def canonical(text: str) -> str:
    """Return the canonical spelling of a seed, or raise `ValueError` naming it."""
    text = text.strip()
    prefix = DNS if text.lower().startswith(DNS) else ""
    try:
        rest = address.normalize(text[len(prefix) :])
        return prefix + str(address.parse(rest, default_port=address.DEFAULT_PORT))
    except ValueError as error:
        raise ValueError(
            f"{text!r:.80} is not a valid seed: {error}; write host:port or dns://name:port"
        ) from None


def read(value: object) -> tuple[Seed, ...]:
    """Read seeds: a string that lists them, a callable, or an iterable of both.

    At most `SEEDS_MAX + 1` items are read, so an endless iterable fails the bound.
    """
    seeds: list[Seed] = []
    for item in _items(value):
        if len(seeds) > SEEDS_MAX:
            break
        if isinstance(item, str):
            if re.search("[\"']", item):
                raise ValueError("seeds are listed without quotes, as in a:7946,b:7946")
            found = [canonical(part) for part in re.findall(r"[^\s,;]+", item)]
            seeds.extend(text for text in found if text not in seeds)
        elif callable(item):
            seeds.append(item)
        else:
            raise ValueError(  # noqa: TRY004 - one error for every reader
                f"{item!r:.80} is not a valid seed: neither a string nor a callable"
            )
    return tuple(seeds)


def show(seeds: tuple[Seed, ...]) -> str:
    """Format seeds for display; a callable is shown by its name."""
    return (
        ", ".join(
            seed if isinstance(seed, str) else getattr(seed, "__qualname__", repr(seed))
            for seed in seeds
        )
        or "none"
    )


def _items(value: object) -> Iterable[object]:
    if isinstance(value, str) or callable(value):
        return (value,)
    if isinstance(value, Iterable):
        return value
    raise ValueError(
        "not valid seeds; write a list of host:port, dns://name:port, callables"
    )


def is_numeric(seed: Seed) -> bool:
    """Return whether a canonical seed needs no lookup."""
    return isinstance(seed, str) and address.parse(seed.removeprefix(DNS)).numeric

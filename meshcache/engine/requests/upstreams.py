"""Which node of each other host this one reads from, and hears of writes from.

    reader -- Follow ----> node      tell me what is written on your host
    reader <-- Followed -- node

Any node of a host can do both, so one is picked by chance. Reads go there past the
engine (`codec.requests`), and only while it tells this node of writes: what was read
may be kept near on the strength of that. It is asked again now and then as long as it
is read from, and given up as soon as it is silent, gone, or has told nothing for long.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial
from typing import Final, final

from meshcache.codec.mail import Reply, Route
from meshcache.codec.messages import Follow, Followed, Gossip, Invalidate, Refused
from meshcache.engine.core import Core
from meshcache.engine.ops import Done, FollowHosts, Ticket
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls
from meshcache.engine.requests.gather import Gather
from meshcache.hashing import PARTITIONS
from meshcache.placement.sets import held_by, members

__all__ = ["Upstream", "Upstreams"]

RENEW: Final = 30.0
"""Seconds after which a node that was read from is asked again to tell of writes, and
one that was not is given up. It forgets its readers after `readers.READER_IDLE`."""

EXPECTED: Final = 32
"""Hosts that are connected to before anything is read there, of those that come at the
same time. The others are at the first read."""

CONNECTING: Final = 0.03
"""Seconds for a connection to a node, while the one before it answers yet."""


@final
@dataclass(slots=True, eq=False)
class Upstream:
    """The node of another host that this one reads from. Thread-safe.

    Attributes:
        peer: as the engine knows it, and for the engine alone.
        address: where it answers.
        epoch: which process it is.
        used: set by those who read from it.
        gone: whether to wait for its answers no more.
    """

    peer: Peer
    address: str
    epoch: int
    used: bool = True
    gone: bool = False


@final
class Upstreams:
    """One upstream for each host that is read from.

    Confined to the driver thread, but for its attributes.

    Attributes:
        by_host: whom to read from, by `Member.home`.
        prepare: is told of upstreams for which nobody waits yet.
        heard: of each partition of other hosts, the generation that this process has
            last heard of, by a read or by an invalidation.
    """

    __slots__ = (
        "_asking",
        "_calls",
        "_core",
        "_wrote",
        "by_host",
        "heard",
        "prepare",
    )

    def __init__(self, core: Core, calls: Calls) -> None:
        self._core = core
        self._calls = calls
        self._asking: dict[bytes, list[Callable[[], None]]] = {}
        self._wrote: dict[int, int] = {}
        self.by_host: Final[dict[bytes, Upstream]] = {}
        self.prepare: Callable[[Upstream], None] = lambda _upstream: None
        self.heard: Final = array("Q", bytes(8 * PARTITIONS))
        core.timers.at(core.now + RENEW, self._renew)

    def ask(self, ticket: Ticket, op: FollowHosts) -> None:
        """Find an upstream on each of these hosts, as far as there is any."""
        core = self._core
        gather = Gather[None](
            len(op.hosts), None, lambda _: core.complete(ticket, Done())
        )
        for index, host in enumerate(op.hosts):
            done = partial(gather.put, index, None)
            known = self.by_host.get(host)
            if known is not None and not known.gone:
                done()
            elif host in self._asking:
                self._asking[host].append(done)
            else:
                self._asking[host] = [done]
                self._follow(host)

    def expect(self, hosts: AbstractSet[bytes]) -> None:
        """Find upstreams on hosts that are new, and have connections made there.

        So no read waits for them: not the first of this process, nor the first after
        partitions have moved.
        """

        def found(host: bytes) -> None:
            upstream = self.by_host.get(host)
            if upstream is not None:
                self.prepare(upstream)

        new = hosts - self.by_host.keys() - self._asking.keys()
        for host in sorted(new)[:EXPECTED]:
            self._asking[host] = [partial(found, host)]
            self._follow(host)

    def leave(self, peer: Peer) -> None:
        """Read from another node of a host than *peer*, which is about to end.

        It answers for a moment yet, so nobody has to wait until the other one does.
        """
        for host, upstream in list(self.by_host.items()):
            if upstream.peer is peer and host not in self._asking:
                self._asking[host] = [partial(self._left, upstream)]
                self._follow(host, but=peer)

    def _left(self, upstream: Upstream) -> None:
        """Use *upstream* no more, and end what was read since it tells of no writes."""
        self.distrust(upstream.peer)
        self.give_up(upstream.peer)
        upstream.gone = True

    def _follow(self, host: bytes, but: Peer | None = None, until: float = 0.0) -> None:
        """Follow a node of a host; if it ends meanwhile, another, for one time-out."""
        core = self._core
        until = until or core.now + core.config.request_timeout

        def answered(answer: Answer | None) -> None:
            if isinstance(answer, Followed):
                member = peer.member
                if core.config.replicas:
                    # Copies here may lack what was written before it was followed.
                    for partition in self._held_by(host):
                        self.heard[partition] = 0
                upstream = Upstream(peer, member.data_address, member.epoch)
                before = self.by_host.get(host)
                if before is not None and not before.gone:
                    self.prepare(upstream)
                    when = core.now + CONNECTING
                    core.timers.at(when, lambda _now: use(upstream))
                else:
                    use(upstream)
                return
            ends = isinstance(answer, Refused) and but is None
            if peers and (ends or not peer.usable) and core.now < until:
                self._follow(host, peer, until)
                return
            core.renew(core.routes.left(host))
            self._asked(host)

        def use(upstream: Upstream) -> None:
            self.by_host[host] = upstream
            self._asked(host)

        peers = [p for p in core.peers.of(host) if p.usable and p is not but]
        if peers:
            peer = core.rng.choice(peers)
            peer.follow(core.now)
            self._calls.ask(peer, Follow, answered)
        else:
            answered(None)

    def _asked(self, host: bytes) -> None:
        for done in self._asking.pop(host):
            done()

    def serve(self, route: Route, message: Follow) -> None:
        """Tell another host's node of writes from now on."""
        core = self._core
        core.readers.add(route, core.now)
        core.reply(route, Followed(message.rid))
        if not core.me.weight:  # Those who read here before were told when it retired.
            core.out.append(Reply(route, Gossip(core.me, ())))

    def hear(self, message: Invalidate) -> None:
        """Take note of what another host has written."""
        core = self._core
        peer = core.peers.get(message.sender)  # type: ignore[arg-type]
        if peer is None or peer.member.epoch != message.sender_epoch:
            return
        core.counters.invalidations_received += 1
        gap = peer.has_missed(message, core.now)
        core.counters.invalidation_gaps += gap
        # First: what was read elsewhere until now ends below.
        core.routes.told(message.partitions, peer.member.home)
        if gap or message.everything:
            self.distrust(peer)
        elif message.partitions:
            self.written(message.partitions, message.generations)

    def written(self, partitions: Sequence[int], generations: Sequence[int]) -> None:
        """End what is near of partitions that another host has written."""
        told = dict(zip(partitions, generations, strict=False))
        heard, wrote = self.heard, self._wrote
        known = {p for p in filter(wrote.__contains__, told) if wrote[p] == told[p]}
        self._core.renew({*partitions} - known if known else partitions)
        for partition, generation in told.items():
            heard[partition] = generation

    def wrote(self, partition: int, generation: int) -> None:
        """Hear how a partition stands that this process has written. Thread-safe.

        Nothing older is near by then, so the invalidation of that write is no news.
        """
        self.heard[partition] = self._wrote[partition] = generation

    def distrust(self, peer: Peer) -> None:
        """End what is near of a peer's host: we may not have heard of every write."""
        if peer.member.home != self._core.me.home:
            self._core.renew(self._held_by(peer.member.home))

    def _held_by(self, host: bytes) -> list[int]:
        """Return the partitions that another host is asked for."""
        return members(held_by(self._core.routes.homes, {host}))

    def give_up(self, peer: Peer) -> None:
        """Read from another node than *peer* from now on."""
        for host, upstream in list(self.by_host.items()):
            if upstream.peer is peer:
                upstream.gone = True
                del self.by_host[host]

    def _renew(self, now: float) -> None:
        for upstream in list(self.by_host.values()):
            peer = upstream.peer
            if upstream.used:
                upstream.used = False
                self._calls.ask(peer, Follow, partial(self._renewed, peer))
            else:
                self.give_up(peer)
        self._core.timers.at(now + RENEW, self._renew)

    def _renewed(self, peer: Peer, answer: Answer | None) -> None:
        if answer is None:
            self.give_up(peer)

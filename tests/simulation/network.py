"""A simulated network with virtual time and configurable faults.

It carries encoded frames. Like TCP, it preserves the order on a connection, buffers for
a paused process, and reports refused or reset connections. It can also lose, duplicate
and reorder frames, as reconnects do. A seed replays a run.

A connection to a dead host, or across a cut, fails once a frame has gone unconfirmed
for too long, and is restored soon after the fault ends. An idle one does not fail. A
slow or paused process keeps its connections.

An *owner* is a process, with its addresses and a codec. The caller supplies the time.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final, NamedTuple, TypeAlias, cast, final

from xxhash import xxh3_64

from meshcache.errors import RemoteProtocolError
from meshcache.wire.frames import FrameCodec
from meshcache.wire.messages import Message
from meshcache.wire.outgoing import Route

HELD_MAX: Final = 10_000
"""Frames kept for one process that does not read, or one cut connection."""

HEARTBEAT_TIMEOUT: Final = 1.5
"""Seconds until an unconfirmed frame ends its connection; twice as many for data."""

CONNECT_TIMEOUT: Final = 2.0

LINK_IDLE: Final = 30.0
"""Seconds without a message after which a connection is closed, as by default."""

REMADE_WITHIN: Final = 1.0
"""Seconds within which a lost connection is restored after a fault ends."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """How a connection behaves. Times in seconds, chances between 0 and 1.

    Attributes:
        delay: the least time a frame takes.
        jitter: up to so much more, at random; order is kept all the same.
        loss: the chance that a frame is lost silently.
        duplicate: the chance that a frame arrives twice.
        reorder: the chance that a frame arrives out of its order, up to `straggle`
            late.
        straggle: see `reorder`.
    """

    delay: float = 0.0002
    jitter: float = 0.0003
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    straggle: float = 0.5


class Arrival(NamedTuple):
    """A message has arrived at *owner*. Replies are sent along *route*.

    It is bytes if it was sent by `MemoryNetwork.send_direct`.
    """

    owner: str
    message: Message | bytes
    route: Route


class Lost(NamedTuple):
    """The connection of *owner* to *address* was refused or reset, or fell silent."""

    owner: str
    address: str


class Made(NamedTuple):
    """A connection of *owner* to *address* that was lost has been made again."""

    owner: str
    address: str


_DIRECT_LINE: Final = "direct:"

Event: TypeAlias = Arrival | Lost | Made


class Way(NamedTuple):
    """The route back to one process, but not to a later one with the same name."""

    owner: str
    life: int


class _Frame(NamedTuple):
    to: Way
    sender: Way
    data: bytes
    direct: bool


class _Reset(NamedTuple):
    to: Way
    address: str


class _Restored(NamedTuple):
    to: Way
    address: str


class _LinkCheck(NamedTuple):
    """A frame's time-out, or without `since` a new attempt to connect."""

    to: Way
    address: str
    since: float | None


_Flying: TypeAlias = _Frame | _Reset | _Restored | _LinkCheck
_Line: TypeAlias = tuple[str, str]
"""A connection: its owner, and the address it goes to."""


class _Outgoing(NamedTuple):
    owner: str
    address: str
    way: Way | None
    """Set for a reply, which has no address."""
    data: bytes


@final
@dataclass(slots=True)
class Traffic:
    """The messages and bytes that one process has sent, by message type."""

    messages: Counter[str] = field(default_factory=Counter)
    octets: Counter[str] = field(default_factory=Counter)


@final
class MemoryNetwork:
    """Frames between processes. Confined to the thread that drives the simulation."""

    def __init__(
        self,
        rng: random.Random,
        conditions: Conditions | None = None,
        *,
        heartbeats: bool = True,
    ) -> None:
        self.conditions = conditions or Conditions()
        self.traffic: dict[str, Traffic] = {}
        self.lost = 0
        self.held_back = 0
        self.refused: Counter[str] = Counter()
        self._rng = rng
        self._overrides: dict[tuple[str, str], Conditions] = {}
        self._codecs: dict[str, FrameCodec] = {}
        self._lives: dict[str, int] = {}
        self._listening: dict[str, str] = {}
        self._dark: dict[str, str] = {}
        self._heartbeats = heartbeats
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._data_addresses: set[str] = set()
        self._dialled: dict[str, dict[str, None]] = {}
        self._lines: dict[str, dict[str, bool]] = {}
        """By address, the processes that dial it, and whether each is connected."""
        self._used: dict[_Line, float] = {}
        self._severed_at: dict[_Line, float] = {}
        self._broken: set[_Line] = set()
        self._latest: dict[tuple[str, str], float] = {}
        self._paused: dict[str, deque[_Flying]] = {}
        self._unsent: dict[str, deque[_Outgoing]] = {}
        self._slow: dict[str, float] = {}
        self._cut: dict[tuple[str, str], bool] = {}
        self._firewalled: set[tuple[str, str]] = set()
        self._behind_cut: dict[tuple[str, str], deque[_Frame]] = {}
        self._flying: list[tuple[float, int, _Flying]] = []
        self._order = 0
        self._transcript = xxh3_64()

    # --- processes --------------------------------------------------------------

    def attach(self, owner: str, codec: FrameCodec, *addresses: str) -> None:
        """Start a process that listens at *addresses*."""
        assert owner not in self._codecs
        self._codecs[owner] = codec
        self._lives[owner] = self._lives.get(owner, 0) + 1
        self.traffic.setdefault(owner, Traffic())
        self._addresses[owner] = addresses
        self._data_addresses.update(addresses[1:])
        for address in addresses:
            assert address not in self._listening
            self._listening[address] = owner
            self._dark.pop(address, None)

    def crash(self, owner: str, now: float, *, silent: bool = False) -> None:
        """Kill a process, and lose the frames in flight to it.

        Its connections are reset, unless *silent*, which simulates losing the host.
        """
        del self._codecs[owner]
        self._paused.pop(owner, None)
        self._unsent.pop(owner, None)
        self._slow.pop(owner, None)
        self._close_outgoing(owner)
        for address in self._addresses[owner]:
            del self._listening[address]
            if silent:
                self._dark[address] = owner
                continue
            lines = [(peer, address) for peer in self._lines.get(address, ())]
            self._close_idle(lines, now)
            for peer in self._lines.pop(address, {}):
                self._dialled[peer].pop(address, None)
                self._severed_at.pop((peer, address), None)
                self._report_lost(peer, owner, address, now)

    def pause(self, owner: str) -> None:
        """Pause a process, as SIGSTOP does; frames queue up."""
        self._hold(owner)

    def block(self, owner: str) -> None:
        """Stop a process from reading and sending; frames queue in both directions."""
        self._hold(owner)
        self._unsent.setdefault(owner, deque(maxlen=HELD_MAX))

    def resume(self, owner: str, now: float) -> None:
        """Resume a process, starting with its queued frames."""
        for frame in self._paused.pop(owner, ()):
            self._push(now, frame)
        for waiting in self._unsent.pop(owner, ()):
            self._post(waiting, now)

    def slow(self, owner: str, seconds: float) -> None:
        """Delay all frames to a process by *seconds*."""
        self._slow[owner] = seconds

    # --- the state of the lines -------------------------------------------------

    def between(self, source: str, target: str, conditions: Conditions) -> None:
        """Set how frames from one process to another travel; one direction only."""
        self._overrides[source, target] = conditions

    def cut(self, source: str, target: str, now: float, *, hold: bool = False) -> None:
        """Block all frames from one process to another, in that direction only.

        *hold* keeps the frames and delivers them after `heal`, as TCP does when the
        network recovers before its timeout.
        """
        self._cut[source, target] = hold

    def firewall(self, source: str, target: str, now: float) -> None:
        """Block the connections that *source* makes to *target*, not the reverse."""
        self._firewalled.add((source, target))

    def heal(self, now: float) -> None:
        """Undo every `cut`, `firewall` and `between`."""
        self._cut.clear()
        self._firewalled.clear()
        self._overrides.clear()
        self._schedule_checks(list(self._severed_at), now)
        held, self._behind_cut = self._behind_cut, {}
        for frames in held.values():
            for frame in frames:
                self._push(now, frame)

    # --- sending ----------------------------------------------------------------

    def send(self, owner: str, address: str, message: Message, now: float) -> None:
        """Send a message to the listener at *address*."""
        frame = self._encode(owner, message)
        self._post(_Outgoing(owner, address, None, frame), now)

    def reply(self, owner: str, route: Route, message: Message, now: float) -> None:
        """Send a message back along *route*."""
        frame = self._encode(owner, message)
        self._post(_Outgoing(owner, "", cast("Way", route), frame), now)

    def send_direct(self, owner: str, target: str, frame: bytes, now: float) -> None:
        """Send a frame of `wire.requests` to a process, on a separate connection."""
        is_request = frame[:1] != b"\0"
        is_blocked = is_request and (owner, target) in self._firewalled
        if target in self._codecs and not is_blocked:
            self._transmit(owner, target, _DIRECT_LINE + target, frame, now)
        else:
            self.lost += 1

    # --- arriving ---------------------------------------------------------------

    def deadline(self) -> float | None:
        """Return when the next frame arrives."""
        return self._flying[0][0] if self._flying else None

    def deliver(self, now: float) -> Event | None:
        """Return the next event due by *now*; None also for a dropped frame."""
        if not self._flying or self._flying[0][0] > now:
            return None
        _, _, flying = heappop(self._flying)
        owner, life = flying.to
        codec = self._codecs.get(owner)
        if codec is None or self._lives[owner] != life:
            self.lost += isinstance(flying, _Frame)
            return None
        if isinstance(flying, _LinkCheck):
            self._check_link(flying, now)
            return None
        if owner in self._paused:
            self.held_back += 1
            self._paused[owner].append(flying)
            return None
        if not isinstance(flying, _Frame):
            event = Lost if isinstance(flying, _Reset) else Made
            return event(owner, flying.address)
        return self._arrive(owner, codec, flying, now)

    def _arrive(
        self, owner: str, codec: FrameCodec, flying: _Frame, now: float
    ) -> Arrival | None:
        self._transcript.update(flying.data)
        self._transcript.update(f"{now!r} {owner}".encode())
        if flying.direct:
            return Arrival(owner, flying.data, flying.sender)
        try:
            return Arrival(owner, codec.decode(flying.data), flying.sender)
        except RemoteProtocolError as error:
            self.refused[error.reason] += 1
            return None

    @property
    def transcript(self) -> str:
        """A hash of all delivered frames, with their times and receivers."""
        return self._transcript.hexdigest()

    # --- inside -----------------------------------------------------------------

    def _encode(self, owner: str, message: Message) -> bytes:
        frame = self._codecs[owner].encode(message)
        kind = type(message).__name__
        traffic = self.traffic[owner]
        traffic.messages[kind] += 1
        traffic.octets[kind] += len(frame)
        return frame

    def _post(self, outgoing: _Outgoing, now: float) -> None:
        owner, address, way, data = outgoing
        if owner in self._unsent:
            self._unsent[owner].append(outgoing)
        elif way is None:
            self._post_to(address, owner, data, now)
        elif way.owner in self._codecs and self._lives[way.owner] == way.life:
            self._transmit(owner, way.owner, way.owner, data, now)
        else:
            self.lost += 1

    def _post_to(self, address: str, owner: str, data: bytes, now: float) -> None:
        target = self._listening.get(address)
        if target is not None or address in self._dark:
            self._dial(owner, address, now)
        if target is not None and (owner, target) not in self._firewalled:
            self._transmit(owner, target, address, data, now)
        elif target is not None or address in self._dark:
            self.lost += 1
        else:
            self._report_lost(owner, address, address, now)

    def _transmit(
        self, source: str, target: str, line: str, data: bytes, now: float
    ) -> None:
        pair = (source, target)
        frame = _Frame(
            Way(target, self._lives[target]),
            Way(source, self._lives[source]),
            data,
            line.startswith(_DIRECT_LINE),
        )
        if self._cut and pair in self._cut:
            self._hold_or_drop(pair, frame)
            return
        conditions = self._overrides.get(pair, self.conditions)
        if conditions.loss and self._rng.random() < conditions.loss:
            self.lost += 1
            return
        self._push(self._draw_arrival_time(conditions, pair, line, now), frame)
        if conditions.duplicate and self._rng.random() < conditions.duplicate:
            self._push(self._draw_arrival_time(conditions, pair, line, now), frame)

    def _hold_or_drop(self, pair: tuple[str, str], frame: _Frame) -> None:
        if self._cut[pair]:
            self._behind_cut.setdefault(pair, deque(maxlen=HELD_MAX)).append(frame)
        else:
            self.lost += 1

    def _draw_arrival_time(
        self, conditions: Conditions, pair: tuple[str, str], line: str, now: float
    ) -> float:
        source, target = pair
        at = now + conditions.delay + conditions.jitter * self._rng.random()
        at += self._slow.get(target, 0.0) if self._slow else 0.0
        if conditions.reorder and self._rng.random() < conditions.reorder:
            return at + conditions.straggle * self._rng.random()
        at = max(at, self._latest.get((source, line), at))
        self._latest[source, line] = at
        return at

    def _report_lost(self, owner: str, target: str, address: str, now: float) -> None:
        conditions = self._overrides.get((owner, target), self.conditions)
        if (target, owner) not in self._cut:
            way = Way(owner, self._lives[owner])
            self._broken.add((owner, address))
            self._push(now + conditions.delay, _Reset(way, address))

    def _hold(self, owner: str) -> None:
        self._paused.setdefault(owner, deque(maxlen=HELD_MAX))

    # --- connections ------------------------------------------------------------

    def _dial(self, owner: str, address: str, now: float) -> None:
        """Open a connection if there is none."""
        peers = self._lines.setdefault(address, {})
        line = (owner, address)
        self._close_idle([line], now)
        self._used[line] = now
        if owner in peers:
            is_data = address in self._data_addresses
            self._schedule_checks([line], now, HEARTBEAT_TIMEOUT * (1 + is_data))
            return
        peers[owner] = True
        self._dialled.setdefault(owner, {})[address] = None
        self._schedule_checks([line], now)
        if line in self._broken and line not in self._severed_at:
            self._broken.discard(line)
            way = Way(owner, self._lives[owner])
            self._push(now + self.conditions.delay, _Restored(way, address))

    def _close_outgoing(self, owner: str) -> None:
        """Drop the connections that a process has made."""
        for address in self._dialled.pop(owner, ()):
            self._lines[address].pop(owner, None)
            self._used.pop((owner, address), None)
            self._severed_at.pop((owner, address), None)
            self._broken.discard((owner, address))

    def _close_idle(self, lines: list[_Line], now: float) -> list[_Line]:
        """Drop those connections that were closed meanwhile; return the others."""
        open_ = []
        for line in lines:
            owner, address = line
            if now - self._used.get(line, now) <= LINK_IDLE or line in self._severed_at:
                open_.append(line)
                continue
            del self._used[line]
            self._lines[address].pop(owner, None)
            self._dialled.get(owner, {}).pop(address, None)
        return open_

    def _is_dialled(self, line: _Line) -> bool:
        owner, address = line
        return owner in self._lines.get(address, ())

    def _is_disconnected(self, line: _Line) -> bool:
        """Return whether a connection's ends cannot reach each other."""
        owner, address = line
        if address in self._dark:
            return True
        target = self._listening[address]
        is_cut = (owner, target) in self._cut or (target, owner) in self._cut
        return is_cut or (owner, target) in self._firewalled

    def _schedule_checks(
        self, lines: list[_Line], now: float, timeout: float = CONNECT_TIMEOUT
    ) -> None:
        """Schedule the failure or the restoration of these connections."""
        if not self._heartbeats:
            return
        for line in self._close_idle(lines, now):
            owner, address = line
            way = Way(owner, self._lives[owner])
            if not self._is_disconnected(line):
                silent = self._severed_at.pop(line, None) is not None
                if silent and not self._lines[address][owner]:
                    at = now + REMADE_WITHIN * self._rng.random()
                    self._push(at, _LinkCheck(way, address, None))
            elif line not in self._severed_at:
                self._severed_at[line] = now
                self._push(now + timeout, _LinkCheck(way, address, now))

    def _check_link(self, check: _LinkCheck, now: float) -> None:
        """Fail a silent connection, or restore one."""
        line = (check.to.owner, check.address)
        if not self._is_dialled(line) or self._severed_at.get(line) != check.since:
            return
        made = check.since is None
        if self._lines[check.address][check.to.owner] is made:
            return
        self._lines[check.address][check.to.owner] = made
        event = _Restored if made else _Reset
        self._push(now, event(check.to, check.address))

    def _push(self, at: float, flying: _Flying) -> None:
        self._order += 1
        heappush(self._flying, (at, self._order, flying))

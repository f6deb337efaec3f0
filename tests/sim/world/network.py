"""The simulated network: one link for each direction between two machines.

It decides whether a frame is delayed, duplicated or lost, and ignores the frame's contents.
`reorders` is the fraction of frames that may overtake earlier ones on their stream. By default all
may, which is harsher than TCP, where only frames of different streams (bulk, or a reopened
connection) overtake each other. Bandwidth is not simulated.

Invariants:
- Each link has its own random stream, so a fault on one link does not affect another.
- A cut link loses both new frames and those in flight.
- A clogged link delivers all its frames when it is unclogged.
- A held message stays held until it is released.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from kvnode.core.messages.events import NodeNumber, PeerMessage

Arrival = tuple[Callable[..., None], *tuple[object, ...]]
"""The callback for an arriving frame, followed by its arguments."""
Slot = int
"""A machine's number: that of the member running on it, or a number above all members'."""


class Agenda(Protocol):
    """The scheduler of virtual time."""

    now_us: int

    def after(self, delay_us: int, act: Callable[..., Any], *args: object) -> None:
        """Schedule a call."""

    def inject(self, source: NodeNumber, target: NodeNumber, message: PeerMessage) -> None:
        """Deliver a message to a node directly, bypassing the streams."""


@dataclass(slots=True)
class Link:
    """One direction between two nodes."""

    chance: random.Random
    delay_us: tuple[int, int] = (200, 2_000)
    distance_us: int = 0
    """The further delay of every frame, if the link joins two regions."""
    drops: float = 0.0
    """The share of frames that is lost."""
    duplicates: float = 0.0
    reorders: float = 1.0
    """The share of frames that may overtake those before them."""
    is_cut: bool = False
    has_lost: bool = False
    """Whether a frame was lost from a stream that may have stayed open, which TCP never allows."""
    clogged_until_us: int = 0
    """Frames are held until this time and then all delivered. 0 if the link is not clogged."""
    stuck: list[Arrival] = field(default_factory=list)
    """The frames that are waiting because the link is clogged."""
    holds: Callable[[PeerMessage], bool] | None = None
    """A predicate that selects the messages to hold until `release`."""
    held: list[PeerMessage] = field(default_factory=list)

    def hold(self, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Hold the messages that `holds` selects, and return the others."""
        assert self.holds is not None
        left: list[PeerMessage] = []
        for message in messages:
            (self.held if self.holds(message) else left).append(message)
        return left


class Way(NamedTuple):
    """Both directions between two nodes."""

    there: Link
    back: Link

    def round_trip_us(self) -> int:
        """Return a random round-trip time, or 0 if either direction has a fault."""
        there, back = self
        if (
            there.is_cut or there.drops or there.duplicates or there.clogged_until_us
            or back.is_cut or back.drops or back.duplicates or back.clogged_until_us
        ):  # fmt: skip
            return 0
        (low, high), (back_low, back_high) = there.delay_us, back.delay_us
        spread = int((high - low + back_high - back_low) * there.chance.random())
        return low + back_low + spread + there.distance_us + back.distance_us


class Network:
    """All links between nodes 1 to `nodes`, and to any machine that is added later."""

    def __init__(self, world: Agenda, *, nodes: int, seed: int) -> None:
        self._world = world
        self._seed = seed
        self.links: dict[tuple[Slot, Slot], Link] = {}
        for source in range(1, nodes + 1):
            for target in range(1, nodes + 1):
                self.link(source, target)

    def link(self, source: Slot, target: Slot) -> Link:
        """Return the link from one machine to another."""
        found = self.links.get((source, target))
        if found is None:
            chance = random.Random(f"{self._seed} link {source} {target}")
            found = self.links[source, target] = Link(chance)
        return found

    def transmit(
        self,
        slots: tuple[Slot, Slot],
        latest_us: list[int],
        lane: int,
        arrival: Arrival,
        *,
        is_once: bool = False,
        is_reliable: bool = False,
    ) -> None:
        """Schedule a frame's arrival, unless the link drops it. The link may also duplicate it.

        Args:
            slots: The source and target machines.
            latest_us: The arrival time of the latest frame in each lane of the stream.
            lane: The lane whose order the frame keeps.
            arrival: The callback and its arguments.
            is_once: Whether the frame must not be duplicated.
            is_reliable: Whether the frame arrives once and in order unless the link is cut.
        """
        link = self.links[slots]
        chance = link.chance.random
        if link.is_cut or (link.drops and not is_reliable and chance() < link.drops):
            link.has_lost = True
            return
        now = self._world.now_us
        is_duplicated = (
            link.duplicates and not (is_once or is_reliable) and chance() < link.duplicates
        )
        for _ in range(2 if is_duplicated else 1):
            low, high = link.delay_us
            at = now + link.distance_us + low + int((high - low) * chance())
            if is_reliable or (
                link.reorders < 1.0 and (not link.reorders or chance() >= link.reorders)
            ):
                at = latest_us[lane] = max(at, latest_us[lane])
            self._world.after(at - now, self._arrive, link, arrival)

    def way(self, source: Slot, target: Slot) -> Way:
        """Return the links from one machine to another, and back."""
        return Way(self.link(source, target), self.link(target, source))

    def clog(self, source: Slot, target: Slot, for_us: int) -> None:
        """Hold all frames on a link for a while, then deliver them."""
        link, until_us = self.link(source, target), self._world.now_us + for_us
        if until_us > link.clogged_until_us:
            link.clogged_until_us = until_us
            self._world.after(for_us, self._free, link)

    def unclog_all(self) -> None:
        """Unclog every link, and deliver the waiting frames now."""
        for link in list(self.links.values()):
            link.clogged_until_us = 0
            self._free(link)

    def _free(self, link: Link) -> None:
        """Deliver a link's waiting frames, unless the clog has been extended."""
        if link.clogged_until_us > self._world.now_us:
            return
        link.clogged_until_us = 0
        stuck, link.stuck = link.stuck, []
        for arrival in stuck:
            self._arrive(link, arrival)

    def send(self, source: NodeNumber, target: NodeNumber, message: PeerMessage) -> None:
        """Deliver a message that a test made up after a short delay, bypassing the streams."""
        self._world.after(1_000, self._world.inject, source, target, message)

    def release(self, source: NodeNumber, target: NodeNumber) -> None:
        """Deliver a link's held messages at once and in order, and stop holding."""
        link = self.link(source, target)
        held, link.held, link.holds = link.held, [], None
        for message in held:
            self._world.inject(source, target, message)

    def forget(self, source: NodeNumber, target: NodeNumber) -> None:
        """Drop a link's held messages, and stop holding."""
        link = self.link(source, target)
        link.held, link.holds = [], None

    def _arrive(self, link: Link, arrival: Arrival) -> None:
        if link.is_cut:
            link.has_lost = True
            return
        if link.clogged_until_us:
            link.stuck.append(arrival)
        else:
            arrival[0](*arrival[1:])

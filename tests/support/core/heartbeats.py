"""Two failure detectors that monitor each other over a simulated network, in virtual time.

Each node has its own stream to the other, which carries its heartbeats and requests and their
responses. Frames are lost individually, which is harsher than TCP, where they would be delayed. The
same seed and the same calls produce the same state changes.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable

from kvnode.core.membership.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.messages.events import Instant
from kvnode.core.settings import Limits

MINUTE_US = 60_000_000


class Wire:
    """One direction of the network, with its loss rate and delay."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.loss = 0.0
        self.delay_us = (200, 2_000)

    def delay(self) -> int | None:
        """Return the delay of the next frame in microseconds, or None if the frame is lost."""
        delay = self._rng.randint(*self.delay_us)
        return None if self._rng.random() < self.loss else delay


class Pair:
    """Nodes 1 and 2, with their failure detectors and the network between them."""

    def __init__(self, seed: int, limits: Limits | None = None, *, is_remote: bool = False) -> None:
        self.now_us = 1_000_000
        self.limits = limits or Limits()
        self.wires = {one: Wire(random.Random(f"{seed} from {one}")) for one in (1, 2)}
        self.detectors = {one: FailureDetector(self.limits, Instant(self.now_us)) for one in (1, 2)}
        self.changes: dict[int, list[tuple[int, PeerStateChange]]] = {1: [], 2: []}
        self.request_every_us: int | None = None
        """The interval at which each node sends a request to the other, or None for no requests."""
        self.stopped: set[int] = set()
        """The nodes that are paused, as if by SIGSTOP."""
        self._unread: dict[int, list[Callable[[], None]]] = {1: [], 2: []}
        self._unanswered = {1: 0, 2: 0}
        self._is_open = {1: False, 2: False}
        self._order = itertools.count()
        self._agenda: list[tuple[int, int, Callable[[], None]]] = []
        for one in (1, 2):
            self.detectors[one].add(3 - one, self._now, is_remote=is_remote)
            self.open(one)
            self._later(0, lambda one=one: self._poll(one))  # type: ignore[misc]

    @property
    def _now(self) -> Instant:
        return Instant(self.now_us)

    def open(self, one: int, *, life: int = 1) -> None:
        """Open a node's link to the other node."""
        if not self._is_open[one]:
            self._is_open[one] = True
            self._note(one, self.detectors[one].on_opened(3 - one, life, self._now))
        self._unanswered[one] = 0

    def lose(self, one: int) -> None:
        """Break a node's link to the other."""
        self._is_open[one] = False
        self._note(one, self.detectors[one].on_lost(3 - one, "connection lost", self._now))

    def start_requests(self, every_us: int) -> None:
        """Make both nodes send requests at this interval from now on."""
        self.request_every_us = every_us
        for one in (1, 2):
            self._request(one)

    def run(self, for_us: int) -> None:
        """Advance virtual time."""
        end = self.now_us + for_us
        while self._agenda and self._agenda[0][0] <= end:
            self.now_us, _, act = heapq.heappop(self._agenda)
            act()
        self.now_us = end

    def resume(self, one: int) -> None:
        """Resume a paused node. Its timers fire before it reads the frames that have arrived."""
        self.stopped.discard(one)
        self._later(0, lambda: self._poll(one))
        unread, self._unread[one] = self._unread[one], []
        for act in unread:
            self._later(100, act)

    def event_names(self, one: int, *, since_us: int = 0) -> list[str]:
        """Return the event names of the peer state changes that a node has seen."""
        return [type(change.event).__name__ for at, change in self.changes[one] if at >= since_us]

    def most_in_a_minute(self, one: int, *, since_us: int = 0) -> int:
        """Return the most changes that a node saw within any minute."""
        instants = [at for at, _ in self.changes[one] if at >= since_us]
        return max(
            (sum(at <= it < at + MINUTE_US for it in instants) for at in instants), default=0
        )

    def _later(self, delay_us: int, act: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (self.now_us + delay_us, next(self._order), act))

    def _send(self, one: int, act: Callable[[], None]) -> None:
        """Send a frame from a node to the other, which calls `act` when it reads the frame."""
        delay = self.wires[one].delay()
        if delay is not None:
            self._later(delay, lambda: self._arrive(3 - one, act))

    def _arrive(self, one: int, act: Callable[[], None]) -> None:
        if one in self.stopped:
            self._unread[one].append(act)
        else:
            act()

    def _note(self, one: int, changes: list[PeerStateChange]) -> None:
        self.changes[one] += [(self.now_us, change) for change in changes]
        self.detectors[one].check()

    def _poll(self, one: int) -> None:
        if one in self.stopped:
            return
        detector = self.detectors[one]
        poll = detector.poll(self._now)
        self._note(one, poll.changes)
        for _ in poll.redials:
            self.lose(one)
            self._dial(one)
        for _ in poll.beats:
            self._beat(one)
        self._later(detector.next_poll() - self.now_us, lambda: self._poll(one))

    def _beat(self, one: int) -> None:
        number = self.detectors[one].begin_beat(3 - one, self._now)
        self._send(one, lambda: self._send(3 - one, lambda: self._echo(one, number)))

    def _dial(self, one: int) -> None:
        """Retry connecting a node to the other until a handshake gets through."""
        self._send(one, lambda: self._send(3 - one, lambda: self.open(one)))
        self._later(200_000, lambda: None if self._is_open[one] else self._dial(one))

    def _echo(self, one: int, number: int) -> None:
        self._note(one, self.detectors[one].on_echo(3 - one, number, self._now))

    def _request(self, one: int) -> None:
        if self.request_every_us is None:
            return
        self._later(self.request_every_us, lambda: self._request(one))
        if one not in self.stopped:
            self._unanswered[one] += 1
            self.detectors[one].on_requests(3 - one, self._now)
            self._send(one, lambda: self._send(3 - one, lambda: self._respond(one)))

    def _respond(self, one: int) -> None:
        self._unanswered[one] -= 1
        has_more = self._unanswered[one] > 0
        self._note(one, self.detectors[one].on_responses(3 - one, self._now, has_more=has_more))

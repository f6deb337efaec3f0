"""What the failure detector knows of one peer: its standing, what it owes, and its past.

Laws: a peer without a link is down; the more often it has returned, the longer it must be heard.
Tests: tests/unit/core/liveness/test_detector.py. Left out: when a standing changes
(kvnode.core.liveness.detector).
"""

from __future__ import annotations

from collections import deque
from enum import Enum, auto

from kvnode.core.liveness.accrual import WINDOW, RoundTripWindow

UNASKED = -1
UNHEARD = -1
_FIRST_HEARING_US = 250_000
_LONGEST_HEARING_US = 30_000_000


class PeerState(Enum):
    """What a peer is good for."""

    DOWN = auto()
    SILENT = auto()
    """Linked, but not to be waited for."""
    UP = auto()


class PeerHealth:
    """What is known of one peer. Instants are attended time."""

    __slots__ = (
        "alarms",
        "asked_at",
        "beat_at",
        "beats",
        "changed_at",
        "echoed",
        "heard_at",
        "hearing_since",
        "is_fresh",
        "is_leaving",
        "is_open",
        "is_spared",
        "life",
        "returns",
        "said",
        "standing",
        "waits",
        "was_brief",
    )

    def __init__(self, at: int) -> None:
        self.standing = PeerState.DOWN
        self.is_open = False
        self.is_fresh = False
        """Its link was opened since it was last up."""
        self.is_leaving = False
        self.is_spared = False
        """Was given another chance since it was last heard, because we were away."""
        self.life = 0
        self.returns = -1
        """Since the last quiet minute; the coming of a new life is none."""
        self.alarms = 0
        """False ones since the last quiet minute: it was silent, and back without going down."""
        self.heard_at = at
        self.hearing_since = UNHEARD
        self.changed_at = at
        self.asked_at = UNASKED
        """Since when it has owed answers."""
        self.beat_at = at
        self.said = 0
        self.echoed = 0
        self.beats: deque[tuple[int, int]] = deque(maxlen=WINDOW)
        """Number and instant of heartbeats that were not echoed yet."""
        self.waits = RoundTripWindow()
        self.was_brief = False
        """It was up only briefly the last time."""

    @property
    def is_mended(self) -> bool:
        """Whether what was wrong is over, by all signs: a new link, and no habit of losing it."""
        return self.returns < 0 or (self.is_fresh and not self.was_brief)

    def hearing_needed_us(self) -> int:
        """Return how long it must be heard before it is believed to be back. A first false alarm is
        taken back at once: where all are starved, all would else be gone around for long."""
        if self.is_mended or (self.standing is PeerState.SILENT and not self.alarms):
            return 0
        return min(_FIRST_HEARING_US << self.returns, _LONGEST_HEARING_US)

    def forget(self) -> None:
        """A minute was quiet: bear no grudge."""
        self.returns = min(self.returns, 0)
        self.alarms = 0

    def check(self) -> None:
        """Assert what always holds."""
        assert self.is_open or self.standing is PeerState.DOWN
        assert self.echoed <= self.said
        assert self.returns >= 0 or self.standing is not PeerState.UP

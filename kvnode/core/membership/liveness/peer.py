"""The state that the failure detector keeps for one peer."""

from __future__ import annotations

from collections import deque
from enum import Enum, auto

from kvnode.core.membership.liveness.accrual import WINDOW, RoundTripWindow
from kvnode.core.membership.liveness.timeouts import Timeouts

NOT_WAITING = -1
NOT_RESPONDING = -1
_FIRST_PROBATION_US = 250_000
_LONGEST_PROBATION_US = 30_000_000


class PeerState(Enum):
    """A peer's state as the failure detector sees it."""

    DOWN = auto()
    SILENT = auto()
    """Suspect: the peer is connected, but operations do not wait for it."""
    UP = auto()


class PeerHealth:
    """The failure detector's recent history of one peer.

    Its timestamps are monotonic microseconds minus the time for which this process was stalled.
    """

    __slots__ = (
        "alarms",
        "beat_at",
        "beats",
        "changed_at",
        "incarnation",
        "is_constant",
        "is_fresh",
        "is_leaving",
        "is_open",
        "is_quiet",
        "is_remote",
        "is_reported",
        "is_timeout_restarted",
        "last_beat",
        "last_echo",
        "late_echoes",
        "responded_at",
        "responding_since",
        "returns",
        "round_trips",
        "silences",
        "state",
        "timeouts",
        "used_at",
        "waiting_since",
        "was_brief",
    )

    def __init__(self, at: int, timeouts: Timeouts, *, is_remote: bool = False) -> None:
        self.timeouts = timeouts
        self.is_remote = is_remote
        """Whether the peer is in another region."""
        self.state = PeerState.DOWN
        self.is_open = False
        self.is_fresh = False
        """Whether a new connection has been opened since the peer was last up."""
        self.is_leaving = False
        self.is_constant = True
        """Whether the peer is watched even while it is not in use."""
        self.is_quiet = False
        """Whether the peer is not watched at the moment, so that no timeout runs for it."""
        self.is_reported = False
        """Whether another node has reported the peer as silent since its last response."""
        self.used_at = at - timeouts.silence_us
        """When the peer was last sent work, or responded to it."""
        self.is_timeout_restarted = False
        """Whether a stall of this process has already restarted the peer's timeout since the peer's
        last response.
        """
        self.incarnation = 0
        self.returns = -1
        """How often the peer has come back up since it was last stable for a minute. A restart of
        the peer does not count.
        """
        self.alarms = 0
        """How often the peer was suspected and then responded again without going down (false
        alarms), since it was last stable for a minute.
        """
        self.responded_at = at
        self.responding_since = NOT_RESPONDING
        self.changed_at = at
        self.waiting_since = NOT_WAITING
        """The time since which requests to the peer have gone unanswered, or NOT_WAITING if no
        request is outstanding.
        """
        self.beat_at = at
        self.last_beat = 0
        self.last_echo = 0
        self.late_echoes = 0
        """How many echoes have taken most of `failover_ms`, or longer."""
        self.silences = 0
        """How often the peer has gone down because it did not respond on an open connection."""
        self.beats: deque[tuple[int, int]] = deque(maxlen=WINDOW)
        """The number and send time of each heartbeat that has not been echoed yet."""
        self.round_trips = RoundTripWindow()
        self.was_brief = False
        """Whether the peer's most recent period of being up lasted only a few seconds."""

    @property
    def skips_probation(self) -> bool:
        """Whether the peer may count as up immediately: it has just started, or it has reconnected
        and is not flapping.
        """
        return self.returns < 0 or (self.is_fresh and not self.was_brief)

    @property
    def is_on_probation(self) -> bool:
        """Whether the peer has responded again on its connection, but does not count as up yet."""
        return self.responding_since != NOT_RESPONDING and self.is_open and not self.is_leaving

    def probation_us(self) -> int:
        """Return for how many microseconds the peer must keep responding before it counts as up
        again.

        A peer that was wrongly suspected for the first time counts as up at once. Otherwise, on an
        overloaded machine, all nodes would avoid each other for a long time.
        """
        if self.skips_probation or (self.state is PeerState.SILENT and not self.alarms):
            return 0
        return min(_FIRST_PROBATION_US << self.returns, _LONGEST_PROBATION_US)

    @property
    def is_calm(self) -> bool:
        """Whether the peer is up, and has no request to answer."""
        return self.state is PeerState.UP and self.waiting_since == NOT_WAITING

    def forget(self) -> None:
        """Reset the flapping counters, because the peer's state has been stable for a minute."""
        self.returns = min(self.returns, 0)
        self.alarms = 0

    def check(self) -> None:
        """Assert the invariants of this state."""
        assert self.is_open or self.state is PeerState.DOWN
        assert self.last_echo <= self.last_beat
        assert not (self.is_quiet and self.is_open) or self.is_calm
        assert self.returns >= 0 or self.state is not PeerState.UP

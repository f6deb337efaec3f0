"""The failure detector, which judges each peer by round trips.

A peer is in one of three states:

- UP: it responds. It becomes SILENT (suspect) if requests are outstanding and nothing arrives for
  `failover_ms`.
- SILENT: operations do not wait for it. It becomes UP again after responding for long enough.
- DOWN: its connection is lost, or nothing has arrived for `silence_ms`.

Only responses count: the echo of a numbered heartbeat, or the response to a request. Other incoming
traffic proves only one direction, so a link that is cut one way would appear up on one side.

The timeouts adapt to the last 256 round trips (phi accrual). A clean link uses `failover_ms` and
`silence_ms`. A lossy link gets longer, up to 2 and 1.75 times those values. Heartbeats are sent
four or eight times as often while a response would decide something. Time during which this node
itself was stalled does not count against its peers, as in Lifeguard. If several peers have
outstanding requests and none responds for `failover_ms`, this node is the one that is cut off, and
no link gets extra time. A peer in another region has `remote_failover_ms` and `remote_silence_ms`
instead.

Only *watched* peers get regular heartbeats and have timeouts: a few constant ones, those in recent
use, and those that are not up. All others are *quiet*. They are probed one at a time at a fixed
rate, so an idle node's cost does not depend on their number. A request has its peer watched at
once. A node that finds a peer silent reports that to all others, which then probe the peer. A
report alone changes no state, since what matters is whether *this* node gets responses.

While the node is idle and every heartbeat has been echoed, the detector *rests*: it skips the polls
until the next heartbeats are due.

Flapping is damped. A peer that returns on the same connection, or after being up for less than 3 s,
must respond for 0.25 s before it counts as up, and this time doubles up to 30 s. Each false alarm
doubles its `failover_ms`. A quiet minute resets both. A restarted peer counts as up at once. A peer
that announces its shutdown stays SILENT until it reconnects.

This *probation* lasts only while every other peer in this node's region is up. Otherwise the node
would do without two replicas although one of them responds, and a sloppy quorum could miss a write.

See Hayashibara et al., "The phi accrual failure detector" (2004), and Dadgar et al., "Lifeguard"
(2018).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from kvnode.core.membership.liveness.accrual import WINDOW, RoundTripWindow
from kvnode.core.membership.liveness.peer import NOT_RESPONDING, NOT_WAITING, PeerHealth, PeerState
from kvnode.core.membership.liveness.timeouts import Timeouts
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    PeerDown,
    PeerResponsive,
    PeerSuspect,
    PeerUp,
)
from kvnode.core.settings import Limits

_LONGEST = 1.75
"""The longest time before an unresponsive peer is marked down, as a multiple of `silence_ms`. With
the default settings, this time is under 2 s.
"""
_REDIAL = 3
"""A connection that is silent for this multiple of `silence_ms` is closed and dialled again."""
_PROBE_BEATS = 3
"""One quiet peer is probed in this many heartbeat intervals."""
_RETURNS = 16
"""The upper limit of a peer's two flapping counters, `PeerHealth.returns` and
`PeerHealth.alarms`.
"""
_QUIET_US = 60_000_000
_BRIEF_US = 3_000_000
_LATE_US = 50_000
"""A poll of the detector may be this many microseconds late under normal load. Any further delay
counts as a stall of this process.
"""


_COUNTED = {PeerState.UP: WINDOW, PeerState.SILENT: 1, PeerState.DOWN: 0}
"""For each peer state, the maximum number of round-trip samples taken from one heartbeat echo.

One echo acknowledges all earlier heartbeats too. Delays during an outage say nothing about the
link's normal latency, so a peer that is down gives no samples and a suspected peer gives one.
"""


class PeerStateChange(NamedTuple):
    """A change of a peer's state, with the reason that the node logs for it."""

    event: PeerUp | PeerDown | PeerSuspect | PeerResponsive
    why: str


class PollResult(NamedTuple):
    """The actions that result from one poll of the detector."""

    changes: list[PeerStateChange]
    beats: list[NodeNumber]
    """The peers to send a heartbeat to."""
    redials: list[NodeNumber]
    """The peers whose connections must be closed and dialled again."""
    silent: list[NodeNumber]
    """The peers that have gone down by silence, and that no other node has reported yet."""


class FailureDetector:
    """Tracks the state of all peers of one node.

    The runtime reports link events to it, and calls `poll` at the time that `next_poll` returns.
    Events of unknown peers are ignored.

    Args:
        limits: The node's limits.
        now: The present time.
        is_needed: Returns whether a peer must stay watched although it has no request to answer.
        can_rest: Returns whether the node is idle. If it ceases to be, call `resume`.
        on_rescheduled: Called when `next_poll` changes between two polls.
    """

    def __init__(
        self,
        limits: Limits,
        now: Instant,
        *,
        is_needed: Callable[[NodeNumber], bool] = lambda _: False,
        can_rest: Callable[[], bool] = lambda: False,
        on_rescheduled: Callable[[], None] = lambda: None,
    ) -> None:
        self._limits = limits
        self._is_needed, self._can_rest, self._on_rescheduled = is_needed, can_rest, on_rescheduled
        self._failover_us = 1_000 * limits.failover_ms
        self._beat_us = 1_000 * limits.heartbeat_ms
        self._idle_us = max(1_000, self._beat_us // 4)
        self._busy_us = max(1_000, min(self._idle_us, self._failover_us // 8))
        self._peers: dict[NodeNumber, PeerHealth] = {}
        self.watched: dict[NodeNumber, PeerHealth] = {}
        """The peers that are not quiet."""
        self._rotation: deque[NodeNumber] = deque()
        """The peers that can be quiet, in the order in which they are probed."""
        self._due_us: int = now
        self._polled_at = self._probed_at = self._alert_until = int(now)
        self.is_resting = False
        self.stalled_us = 0
        """The total time in microseconds for which this process was stalled."""

    # ---- link events ---------------------------------------------------------------------

    def add(self, node: NodeNumber, now: Instant, *, is_remote: bool = False) -> None:
        """Start tracking a peer. It counts as down until its handshake completes."""
        limits = self._limits.between_regions() if is_remote else self._limits
        peer = PeerHealth(self._active_time_us(now), Timeouts(limits), is_remote=is_remote)
        self._peers[node] = self.watched[node] = peer

    def follow(
        self, order: Iterable[NodeNumber], constant: Collection[NodeNumber], now: Instant
    ) -> None:
        """Watch the `constant` peers from now on, and probe the others in the given order."""
        at = self._active_time_us(now)
        self._rotation = deque(node for node in order if node not in constant)
        for node, peer in self._peers.items():
            peer.is_constant = node in constant
            if peer.is_constant and peer.is_quiet:
                self._watch(node, peer, at)
            elif not (peer.is_constant or peer.is_open):
                self._unwatch(node, peer)

    def drop(self, node: NodeNumber, why: str, now: Instant) -> list[PeerStateChange]:
        """Stop tracking a peer, and return its change to DOWN unless it was already down."""
        changes = self.on_lost(node, why, now)
        self._peers.pop(node, None)
        self.watched.pop(node, None)
        return changes

    def on_opened(self, node: NodeNumber, incarnation: int, now: Instant) -> list[PeerStateChange]:
        """Handle a completed handshake, which counts as the peer's first response.

        `incarnation` identifies one run of the peer's process, and changes when the peer restarts.
        """
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None:
            return []
        changes = self.on_lost(node, "reconnected", now) if peer.is_open else []
        if incarnation != peer.incarnation:  # The peer has restarted, which is not flapping.
            peer.incarnation, peer.returns, peer.round_trips = incarnation, -1, RoundTripWindow()
        peer.is_open, peer.is_fresh, peer.is_leaving = True, True, False
        self._watch(node, peer, at)
        peer.beats.clear()
        peer.last_echo = peer.last_beat
        peer.waiting_since = NOT_WAITING
        peer.responding_since = NOT_RESPONDING
        return changes + self._on_response(node, peer, at)

    def on_lost(self, node: NodeNumber, why: str, now: Instant) -> list[PeerStateChange]:
        """Mark a peer as down because its connection is lost."""
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None:
            return []
        peer.is_open = False
        if not peer.is_constant:
            self._unwatch(node, peer)
        return self._set(node, peer, PeerState.DOWN, why, at)

    def on_requests(self, node: NodeNumber, now: Instant) -> None:
        """Record that requests were sent to a peer."""
        peer = self._peers.get(node)
        if peer is not None and peer.waiting_since == NOT_WAITING:
            peer.waiting_since = at = self._active_time_us(now)
            if peer.is_quiet or self.is_resting:
                self._watch(node, peer, at)

    def on_use(self, node: NodeNumber, now: Instant) -> None:
        """Record that a peer was sent work that need not be answered within `failover_ms`."""
        if (peer := self._peers.get(node)) is not None:
            peer.used_at = at = self._active_time_us(now)
            self._watch(node, peer, at)

    def probe(self, node: NodeNumber, now: Instant) -> None:
        """Watch a peer until it has answered a heartbeat."""
        if (peer := self._peers.get(node)) is not None and peer.is_open:
            self._watch(node, peer, self._active_time_us(now))

    def on_reported(self, node: NodeNumber, now: Instant) -> None:
        """Probe a peer that another node has found silent.

        The reporter has already waited for `silence_ms`, so a quiet peer gets half of that here.
        """
        if (peer := self._peers.get(node)) is not None and peer.is_open:
            was_quiet, peer.is_reported = peer.is_quiet, True
            self.probe(node, now)
            if was_quiet:
                peer.responded_at -= peer.timeouts.silence_us // 2

    def on_responses(
        self, node: NodeNumber, now: Instant, *, has_more: bool
    ) -> list[PeerStateChange]:
        """Record a peer's responses. `has_more` means that other requests are still outstanding."""
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None:
            return []
        peer.waiting_since, peer.used_at = at if has_more else NOT_WAITING, at
        if peer.is_quiet or self.is_resting:
            self._watch(node, peer, at)
        return self._on_response(node, peer, at)

    def begin_beat(self, node: NodeNumber, now: Instant) -> int:
        """Return the sequence number for a heartbeat that is sent now, or 0 for an unknown peer."""
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None:
            return 0
        peer.last_beat += 1
        peer.beats.append((peer.last_beat, at))
        return peer.last_beat

    def on_echo(self, node: NodeNumber, number: int, now: Instant) -> list[PeerStateChange]:
        """Handle the echo of a heartbeat. An unknown or repeated number is ignored."""
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None or not peer.last_echo < number <= peer.last_beat:
            return []
        peer.last_echo = number
        counted = _COUNTED[peer.state]
        if peer.beats and 4 * (at - peer.beats[0][1]) >= 3 * peer.timeouts.failover_us:
            peer.late_echoes += 1
        while peer.beats and peer.beats[0][0] <= number:
            wait_us = at - peer.beats.popleft()[1]
            if counted > 0:
                counted -= 1
                peer.round_trips.add(min(wait_us, 2 * peer.timeouts.failover_us))
        changes = self._on_response(node, peer, at)
        is_unused = not peer.is_constant and at - peer.used_at >= peer.timeouts.silence_us
        if is_unused and peer.is_calm and not self._is_needed(node):
            self._unwatch(node, peer)
        if self._rest(at):
            self._on_rescheduled()
        return changes

    def on_beat_from(self, node: NodeNumber, now: Instant) -> None:
        """Poll now if a constant peer's heartbeat has woken this node late in its rest.

        The idle nodes of a group thus fall into step, and each wakes once for all heartbeats.
        """
        peer = self._peers.get(node)
        is_near = self.is_resting and 0 < 2 * (self._due_us - now) <= self._beat_us
        if is_near and peer is not None and peer.is_constant:
            self._due_us = now
            self._on_rescheduled()

    def on_leaving(self, node: NodeNumber, now: Instant) -> list[PeerStateChange]:
        """Handle a peer's announcement that it is shutting down."""
        at, peer = self._active_time_us(now), self._peers.get(node)
        if peer is None or not peer.is_open:
            return []
        peer.is_leaving = True
        self._watch(node, peer, at)
        silent = peer.state is PeerState.UP
        return self._set(node, peer, PeerState.SILENT, "stopping", at) if silent else []

    # ---- polling -------------------------------------------------------------------------

    def state(self, node: NodeNumber) -> PeerState:
        """Return a peer's state. An unknown peer is DOWN."""
        peer = self._peers.get(node)
        return PeerState.DOWN if peer is None else peer.state

    def round_trip_us(self, node: NodeNumber) -> int:
        """Return the network's round-trip time to a peer, or 0 if it is unknown."""
        peer = self._peers.get(node)
        return 0 if peer is None else peer.round_trips.shortest_us()

    def next_poll(self) -> Instant:
        """Return when `poll` must be called next."""
        return Instant(self._due_us)

    def resume(self, now: Instant) -> None:
        """End a rest. The next poll is then the first of those that it would have skipped."""
        if self.is_resting:
            self.is_resting = False
            self._due_us -= max(0, self._due_us - now) // self._idle_us * self._idle_us
            self._on_rescheduled()

    def poll(self, now: Instant) -> PollResult:
        """Check every peer's timeouts, and return the state changes, heartbeats and reconnections
        that are due. This takes a microsecond or two per watched peer.
        """
        at, found = self._active_time_us(now), PollResult([], [], [], [])
        # Local variables are faster in the loop.
        up, beat_us = PeerState.UP, self._beat_us
        is_busy, is_cut_off = False, self._is_cut_off(at)
        for node, peer in self.watched.items():
            if not peer.is_open:
                continue
            if (
                at - peer.responded_at < peer.timeouts.calm_us
                and peer.waiting_since == NOT_WAITING
                and peer.state is up
            ):  # The usual case: the peer is healthy and idle.
                # After a rest all heartbeats leave together, so that they share a wake-up.
                if at - peer.beat_at >= beat_us or self.is_resting:
                    peer.beat_at = at
                    found.beats.append(node)
                continue
            if at - peer.responded_at >= peer.timeouts.grace_us:
                changes = self._check_timeouts(node, peer, at, is_cut_off=is_cut_off)
                found.changes.extend(changes)
                if changes and peer.state is PeerState.DOWN and not peer.is_reported:
                    found.silent.append(node)
            pace_us = self._pace_us(peer, at)
            if at - peer.responded_at >= _REDIAL * peer.timeouts.silence_us:
                peer.is_open = False
                found.redials.append(node)
            elif at - peer.beat_at >= pace_us:
                peer.beat_at = at
                found.beats.append(node)
            is_busy |= pace_us < beat_us or peer.waiting_since != NOT_WAITING
        self._due_us = now + (self._busy_us if is_busy else self._idle_us)
        self._polled_at, self.is_resting = at, False
        if self._rotation and at - self._probed_at >= _PROBE_BEATS * beat_us - self._busy_us:
            self._probed_at = at
            found.beats.extend(self._probe_next(at))
        if not found.beats:
            self._rest(at)
        return found

    def check(self) -> None:
        """Assert the invariants of every peer's state."""
        for node, peer in self._peers.items():
            peer.check()
            assert peer.is_quiet == (node not in self.watched)

    # ---- internals -----------------------------------------------------------------------

    def _watch(self, node: NodeNumber, peer: PeerHealth, at: int) -> None:
        """Start the timeouts of a quiet peer, and end any rest."""
        if peer.is_quiet and (peer.is_open or peer.is_constant):
            peer.is_quiet, self.watched[node] = False, peer
            if peer.state is PeerState.UP:
                peer.responded_at = at
        self.resume(Instant(at + self.stalled_us))

    def _unwatch(self, node: NodeNumber, peer: PeerHealth) -> None:
        peer.is_quiet = True
        self.watched.pop(node, None)

    def _probe_next(self, at: int) -> list[NodeNumber]:
        """Watch the quiet peer whose turn it is, and return it if there is one."""
        for _ in range(len(self._rotation)):
            peer = self._peers.get(node := self._rotation[0])
            self._rotation.rotate(-1)
            if peer is not None and peer.is_quiet and peer.is_open:
                self._watch(node, peer, at)
                peer.beat_at = at
                return [node]
        return []

    def _rest(self, at: int) -> bool:
        """Skip the polls before the next heartbeat if they have nothing to do. Return if so."""
        if self.is_resting or at < self._alert_until:
            return False
        beat_at = self._polled_at
        for peer in self.watched.values():
            if peer.is_open:
                if peer.beats or not peer.is_calm:
                    return False
                beat_at = min(beat_at, peer.beat_at)
        left_us = beat_at + self._beat_us + self.stalled_us - self._due_us
        if left_us > 0 and self._can_rest():
            self._due_us += left_us + -left_us % self._idle_us
            self.is_resting = True
        return self.is_resting

    def _active_time_us(self, now: Instant) -> int:
        """Return monotonic time minus the time for which this process was stalled.

        A local pause therefore makes no peer look dead.
        """
        late_us = now - self._due_us - _LATE_US
        if late_us > 0:
            self.stalled_us += late_us
            self._due_us = now
            # A rest would hide a part of each further stall from
            # kvnode.core.membership.liveness.symptoms.
            self._alert_until = now - self.stalled_us + _BRIEF_US
            if 2 * late_us >= self._failover_us:
                self._restart_timeouts(now - self.stalled_us)
        return now - self.stalled_us

    def _restart_timeouts(self, at: int) -> None:
        """Restart the peers' timeouts after this process has stalled, since their responses may be
        waiting unread.

        A peer's timeout is restarted at most once between two of its responses. Otherwise a node
        that stalls often would never notice a failure.
        """
        for peer in self.watched.values():
            if peer.state is not PeerState.DOWN and not peer.is_timeout_restarted:
                peer.is_timeout_restarted = True
                peer.responded_at = at

    def _is_cut_off(self, at: int) -> bool:
        """Return whether this node itself appears to be cut off from the network.

        It appears so if no peer has responded for `failover_ms`, although several peers have
        requests to answer.
        """
        since, unresponsive = at - self._failover_us, 0
        for peer in self.watched.values():
            if peer.responded_at > since:
                return False  # The usual case: some peer has responded recently.
            unresponsive += (
                peer.state is not PeerState.DOWN
                and NOT_WAITING < peer.waiting_since <= at - peer.timeouts.failover_us
            )
        return unresponsive > 1

    def _check_timeouts(
        self, node: NodeNumber, peer: PeerHealth, at: int, *, is_cut_off: bool
    ) -> list[PeerStateChange]:
        if peer.state is PeerState.DOWN:
            return []
        silent_us = at - peer.responded_at
        allowed_us = max(
            peer.timeouts.silence_us, 2 * self._beat_us + peer.round_trips.longest_us()
        )
        if silent_us >= min(allowed_us, _LONGEST * peer.timeouts.silence_us):
            peer.silences += 1
            return self._set(node, peer, PeerState.DOWN, "silent", at)
        if peer.state is PeerState.UP and peer.waiting_since != NOT_WAITING:
            sent_at = min(peer.waiting_since, peer.beats[0][1] if peer.beats else at)
            waited_us = at - max(peer.responded_at, sent_at)
            doubled_us = min(peer.timeouts.failover_us << peer.alarms, peer.timeouts.silence_us)
            usual_us = doubled_us if is_cut_off else max(self._usual_us(peer), doubled_us)
            if at - peer.waiting_since >= peer.timeouts.probe_us and waited_us >= usual_us:
                return self._set(node, peer, PeerState.SILENT, "requests are unanswered", at)
        return []

    def _usual_us(self, peer: PeerHealth) -> int:
        """Return how many microseconds can pass between this peer's responses in normal
        operation.
        """
        least_us = peer.timeouts.failover_us
        learnt_us = 2 * peer.timeouts.probe_us + peer.round_trips.longest_us()
        return max(least_us, min(learnt_us, 2 * least_us))

    def _pace_us(self, peer: PeerHealth, at: int) -> int:
        """Return the heartbeat interval for a peer, in microseconds.

        The interval is shorter while the peer's state is in question, for example while the peer is
        suspected or has requests to answer.
        """
        silent_us = at - peer.responded_at
        if silent_us >= 2 * peer.timeouts.silence_us:
            return self._beat_us
        calm_us = self._beat_us if peer.waiting_since == NOT_WAITING else 0
        if peer.state is PeerState.UP and silent_us < calm_us + peer.timeouts.probe_us:
            return self._beat_us
        # If the peer was recently suspected by mistake, probe it twice as often.
        return peer.timeouts.probe_us // 2 if peer.alarms else peer.timeouts.probe_us

    def _on_response(self, node: NodeNumber, peer: PeerHealth, at: int) -> list[PeerStateChange]:
        silent_us, peer.responded_at = at - peer.responded_at, at
        peer.is_timeout_restarted = peer.is_reported = False
        if peer.state is PeerState.UP or not peer.is_open or peer.is_leaving:
            return []
        if silent_us >= _QUIET_US:
            peer.forget()
        if peer.responding_since == NOT_RESPONDING or silent_us > self._usual_us(peer):
            peer.responding_since = at
        if at - peer.responding_since >= peer.probation_us():
            peer.returns = max(
                0, peer.returns if peer.skips_probation else min(peer.returns + 1, _RETURNS)
            )
        elif self._can_spare(peer):
            return []
        return self._mark_up(node, peer, at)

    def _can_spare(self, peer: PeerHealth) -> bool:
        """Return whether all other peers in this node's region are up."""
        return all(
            other.state is PeerState.UP or other.is_remote or other is peer
            for other in self._peers.values()
        )

    def _end_probations(self, at: int) -> list[PeerStateChange]:
        """Mark the responding peers as up, if they are on probation and cannot be spared."""
        changes = []
        for node, peer in self.watched.items():
            is_responding = peer.is_on_probation and at - peer.responded_at <= self._usual_us(peer)
            if is_responding and not self._can_spare(peer):
                changes += self._mark_up(node, peer, at)
        return changes

    def _mark_up(self, node: NodeNumber, peer: PeerHealth, at: int) -> list[PeerStateChange]:
        peer.is_fresh = False
        peer.alarms = min(peer.alarms + (peer.state is PeerState.SILENT), _RETURNS)
        return self._set(node, peer, PeerState.UP, "heard", at)

    def _set(
        self, node: NodeNumber, peer: PeerHealth, state: PeerState, why: str, at: int
    ) -> list[PeerStateChange]:
        was = peer.state
        if was is state:
            return []
        if was is PeerState.UP:
            peer.was_brief = at - peer.changed_at < _BRIEF_US
            if at - peer.changed_at >= _QUIET_US:
                peer.forget()
        peer.state, peer.changed_at = state, at
        peer.responding_since = NOT_RESPONDING
        # The returns come first, so that the core never sees both peers as unavailable.
        returns = self._end_probations(at) if was is PeerState.UP else []
        return [*returns, PeerStateChange(_event(node, was, state), why)]


def _event(
    node: NodeNumber, was: PeerState, state: PeerState
) -> PeerUp | PeerDown | PeerSuspect | PeerResponsive:
    if state is PeerState.DOWN:
        return PeerDown(node)
    if state is PeerState.SILENT:
        return PeerSuspect(node)
    return PeerUp(node) if was is PeerState.DOWN else PeerResponsive(node)

"""Passes events and timers to the calls of the change feed that this node coordinates.

The runtime limits the number of calls. Invariant: a turn does no work for a call that is idle.
"""

from __future__ import annotations

from kvnode.core.base.timer_wheel import earliest
from kvnode.core.messages.events import ErrorCode, Instant, NodeNumber, Outbox, SessionId
from kvnode.core.messages.feed import ChangesAbandoned, ClientChanges
from kvnode.core.messages.journal import JournalResponse, JournalWake
from kvnode.core.requests.feed.call import FeedCall, Moment, failed
from kvnode.core.requests.feed.cursor import decode_cursor
from kvnode.core.requests.feed.local_requests import LocalRequests
from kvproto.formats.reasons import Reason


class FeedCoordinator:
    """The calls of the change feed that are in progress on one node."""

    __slots__ = ("_calls", "_ready", "_rounds", "due_at", "local")

    def __init__(self, local: LocalRequests) -> None:
        self.local = local
        self._calls: dict[FeedCall, SessionId] = {}
        self._rounds: dict[int, FeedCall] = {}
        """The calls by the id of their latest requests for journals."""
        self._ready: dict[FeedCall, None] = {}
        self.due_at: Instant | None = None
        """No call's timer is due before this time. It is None if there are no calls."""

    def on_call(self, event: ClientChanges, out: Outbox, now: Instant) -> None:
        """Accept a client's call, which `run` then starts."""
        session, request = SessionId(event.session), event.request
        try:
            cursor = decode_cursor(request.cursor) if request.cursor else None
        except ValueError as exc:
            failure = failed(
                request, ErrorCode.INVALID_REQUEST, f"invalid cursor: {exc}", Reason.INVALID_CURSOR
            )
            out.changes += ((session, failure),)
            return
        call = FeedCall(request, cursor, self.local, now, self._schedule)
        self._calls[call] = session
        self._schedule(call)
        self.due_at = earliest(self.due_at, Instant(request.deadline_us))

    def on_abandoned(self, event: ChangesAbandoned) -> None:
        """End the call of a client that has gone."""
        for call, session in self._calls.items():
            if (session, call.request.id) == (event.session, event.id):
                call.abandon()

    def on_response(self, member: NodeNumber, response: JournalResponse | JournalWake) -> None:
        """Handle a message from a member's journal."""
        if isinstance(response, JournalWake):
            for call in self._calls:
                if call.filter == response.filter:
                    call.wake()
        elif response.id in self._rounds:
            self._rounds[response.id].on_response(member, response)

    def on_members_changed(self) -> None:
        """Wake all calls, because the topology or the state of a peer has changed."""
        for call in self._calls:
            call.wake()

    def run(self, out: Outbox, now: Instant, wall_ms: int) -> None:
        """Continue the calls for which this turn has brought an event, a result or a timer."""
        if self.due_at is not None and now >= self.due_at:
            self._ready |= {call: None for call in self._calls if call.due_at <= now}
            self.due_at = earliest(*(call.due_at for call in self._calls if call.due_at > now))
        while True:
            if self.local.coordinator.internal.callbacks:
                self.local.coordinator.end()
            if not self._ready:
                break
            ready, self._ready = self._ready, {}
            for call in ready:
                self._step(call, Moment(out, now, wall_ms))
        if not self._calls:
            self.due_at = None

    def _schedule(self, call: FeedCall) -> None:
        if call in self._calls:  # A read can outlast its call.
            self._ready[call] = None

    def _step(self, call: FeedCall, at: Moment) -> None:
        self._rounds.pop(call.round_id, None)
        call.step(at)
        if call.result is not None:
            at.out.changes += ((self._calls.pop(call), call.result),)
            return
        if call.round_id:
            self._rounds[call.round_id] = call
        self.due_at = earliest(self.due_at, call.due_at)

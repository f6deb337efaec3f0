"""The streams that carry data commands. They detect silent nodes, and end the attempts there.

While calls are outstanding, a stream sends heartbeats. Each request and each heartbeat *allows* the
stream's attempts to write for a little longer (`until` in kv.proto). A heartbeat is sent only once
the node has responded to the previous one. A slow call therefore goes on for as long as its node is
responsive, and the attempts at a frozen node end within a fraction of a second.

Invariants:
- A call is given up only if its node has sent nothing since a heartbeat, and never before the
  allowance has run out.
- `end` is at or after the end of every attempt that the stream has cancelled or lost.
- Times are derived from the node's own reports, so this machine's wall clock is irrelevant.

See docs/internals/retries.md.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from kvclient._transport.call_methods import COMMANDS
from kvclient._transport.call_streams import TIMED_OUT, CallStream, CallStreams
from kvclient.errors import KVError
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import LOGICAL_BITS, ms_of_hlc
from kvproto.process.real_time import since_boot
from kvproto.transport.status import Code, Status, StreamEnded
from kvproto.transport.tls import TLS

_SILENT = Status(Code.UNAVAILABLE, "the node does not respond")
_HEARTBEAT_ID = 0
_PER_CALL_S = 0.001
"""The allowance grows by this for each outstanding call, behind which a heartbeat may queue."""
_PER_BYTE_S = 1e-6
_ROUND_TRIPS = 3
"""The allowance also includes this many of the longest recent round trips."""
_HALF_LIFE_S = 2.0
_FINAL_FACTOR = 1.75
"""A call that cannot be repeated is given up after this multiple of the allowance."""
_NEAR_S = 0.01
"""A node is near if a round trip takes less than this."""
_FRESH_S = 1.0
"""For this long, a report of the node's time outranks later ones that were delayed more."""


class Patience(Enum):
    """How long a call waits for a silent node."""

    REPEATABLE = auto()
    """Until the allowance has run out."""
    FINAL = auto()
    """Somewhat longer, because the call then ends as uncertain."""
    UNLIMITED = auto()
    """Until the stream ends, because the call is meant to wait, or the node is too old."""


class End(NamedTuple):
    """The end of an attempt, as a timestamp of the nodes and as a time of the event loop."""

    until: int = 0
    at: float = 0.0


class CommandStreams(CallStreams[pb.CommandsResponse]):
    """One client's command streams.

    Args:
        tls: The credentials, or None for plaintext.
        silence_s: Returns the time after which the silent node at an address is suspected.
        max_skew_ms: Returns how far ahead of their own time the nodes accept a timestamp.
        on_unwanted: Gets the keyspace and the claims of items that a pop has taken too late.
        round_trip_s: Returns the round trip that a new stream expects.
    """

    def __init__(
        self,
        tls: TLS | None,
        *,
        silence_s: Callable[[str], float],
        max_skew_ms: Callable[[], int],
        on_unwanted: Callable[[str, pb.PopClaims], None],
        round_trip_s: Callable[[], float],
    ) -> None:
        super().__init__(COMMANDS, tls)
        self.round_trip_s = round_trip_s
        self.silence_s, self.max_skew_ms, self.on_unwanted = silence_s, max_skew_ms, on_unwanted
        self.after = 0
        """The timestamp that this client's next write must exceed."""

    def stream_to(self, address: str) -> CommandStream:
        """Return the stream to a node, and open a new one if there is none that takes calls."""
        stream = super().stream_to(address)
        assert isinstance(stream, CommandStream)
        return stream

    def _open(self, address: str, *, is_retry: bool) -> CommandStream:
        return CommandStream(self, address, self._tls, is_retry=is_retry)


class CommandStream(CallStream[pb.CommandsResponse]):
    """The command stream to one node."""

    def __init__(
        self, streams: CommandStreams, address: str, tls: TLS | None, *, is_retry: bool
    ) -> None:
        super().__init__(COMMANDS, address, tls, streams.cluster_id, is_retry=is_retry)
        self._streams, self._silence_s = streams, streams.silence_s(address)
        self.ends_attempts = False
        """Whether the node is recent enough to know attempts. This is known once it `is_ready`."""
        self.end = End()
        """The end of the attempts that are running."""
        self._offset_ms, self._offset_at = 0, -math.inf
        """The node's hybrid time minus the local time, and when that was measured."""
        self._round_trip_s, self._round_trip_at = streams.round_trip_s(), self.opened_at
        self._is_near = True
        self._asked_at = self.opened_at
        """When the node was last asked for a sign of life."""
        self._beat_at: float | None = None
        """When the oldest unanswered heartbeat was sent, unless the node was given up since."""
        self._was_stalled = False
        self._patience: dict[int, Patience] = {}
        self._blocking: set[int] = set()
        """The calls that are meant to wait. While there are no others, heartbeats are rarer."""
        self._pops: dict[int, str] = {}
        """The keyspaces of the pops that the node has not answered, even if they were given up."""
        self.arrived_pops = 0
        """The number of pops that have their response, but whose callers have not yet run."""
        self._next_sign: asyncio.Future[Status | None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    @property
    def is_failing(self) -> bool:
        """Whether other nodes should be preferred."""
        if super().is_failing:
            return True
        return self._is_silent and self._loop.time() - self._asked_at > self._allowance_s() / 2

    @property
    def may_have_frozen(self) -> bool:
        """Whether the node has been quiet for a while, and a round trip would be cheap."""
        return self._is_near and self._loop.time() - self.received_at > self._silence_s / 2

    @property
    def _is_silent(self) -> bool:
        return not self.is_ready or self.received_at < self._asked_at

    def timestamp(self) -> int:
        """Return the node's estimated time, but at least what the next write must exceed."""
        now_ms = self._local_ms() + self._offset_ms
        streams, limit_ms = self._streams, now_ms + self._streams.max_skew_ms() // 2
        if ms_of_hlc(streams.after) > limit_ms:  # It has come from a wrong clock.
            streams.after = 0
        return max(now_ms << LOGICAL_BITS, streams.after + 1)

    # ---- calls ----

    async def require_response(self, deadline: float, least_s: float) -> None:
        """Wait for a sign of life, or raise StreamEnded if the node stays silent for `least_s`."""
        if (sign := self._next_sign) is None:
            sign = self._next_sign = self._loop.create_future()
        if self.is_ready and not self._is_silent:
            self._send_heartbeat()
        self._extend(least_s)
        self._watch(self._silence_s / 2)
        await asyncio.wait((sign,), timeout=deadline - self._loop.time())
        if status := (sign.result() if sign.done() else TIMED_OUT):
            raise StreamEnded(*status)
        if self.is_over:
            raise StreamEnded(Code.UNAVAILABLE, "the node closed the stream")

    def attempt(
        self,
        request: pb.CommandsRequest,
        deadline: float,
        patience: Patience,
        *,
        least_s: float = 0,
        is_blocking: bool = False,
        is_pop: bool = False,
        may_write: bool = True,
    ) -> asyncio.Future[pb.CommandsResponse | KVError]:
        """Do as `call`, and allow the request at least `least_s`. The stream must be ready."""
        if may_write:
            request.until = self._extend(least_s, request.ByteSize())
        else:
            self._wait_longer(least_s, request.ByteSize())
        answer = self.call(request, deadline)
        if answer.done():
            return answer
        self._patience[request.id] = patience
        if is_blocking:
            self._blocking.add(request.id)
        if is_pop:
            self._pops[request.id] = request.keyspace
        self._watch(self._beat_s)
        return answer

    def _on_call_ended(self, number: int, timer: asyncio.TimerHandle | None, _: object) -> None:
        self._patience.pop(number, None)
        self._blocking.discard(number)
        super()._on_call_ended(number, timer, _)

    def _on_message(self, response: pb.CommandsResponse) -> None:
        now = self._loop.time()
        self.ends_attempts = response.wall_ms > 0
        if hlc := response.hlc:
            self._streams.after = max(self._streams.after, hlc)
            offset_ms = ms_of_hlc(hlc) - self._local_ms()
            is_step = self._offset_ms - offset_ms > self._streams.max_skew_ms() // 2
            if offset_ms >= self._offset_ms or is_step or now - self._offset_at > _FRESH_S:
                self._offset_ms, self._offset_at = offset_ms, now
        if not self.is_ready:
            self._note_round_trip(now - self.greeted_at, now)
        elif response.id == _HEARTBEAT_ID and self._beat_at is not None:
            self._note_round_trip(now - self._beat_at, now)
            self._beat_at = None
        keyspace = self._pops.pop(response.id, None)
        if keyspace is not None and response.HasField("claims"):
            answer = self._waiting.get(response.id)
            if answer is None or answer.done():
                self._streams.on_unwanted(keyspace, response.claims)
            else:
                self.arrived_pops += 1
        if self.is_ready:
            self._wake(None)

    def _on_ready(self) -> None:
        self._wake(None)

    def _fail_all(self, _: object) -> None:
        super()._fail_all(_)
        self._wake(self._why)
        if self._timer is not None:
            self._timer.cancel()

    def _wake(self, status: Status | None) -> None:
        sign, self._next_sign = self._next_sign, None
        if sign is not None:
            sign.set_result(status)

    # ---- the allowance ----

    def _local_ms(self) -> int:
        return int(1_000 * since_boot())

    def _recent_round_trip_s(self, now: float) -> float:
        return self._round_trip_s * math.exp2((self._round_trip_at - now) / _HALF_LIFE_S)

    def _note_round_trip(self, seconds: float, now: float) -> None:
        self._is_near = seconds < _NEAR_S
        if seconds > self._recent_round_trip_s(now):
            self._round_trip_s, self._round_trip_at = seconds, now

    def _allowance_s(self) -> float:
        queued_s = _PER_CALL_S * (len(self._patience) - len(self._blocking))
        round_trips_s = _ROUND_TRIPS * self._recent_round_trip_s(self._loop.time())
        return 2 * self._silence_s + queued_s + round_trips_s

    def _wait_longer(self, least_s: float, size: int) -> float:
        """Put off giving up the node, and return by how many seconds from now."""
        seconds = max(least_s, self._allowance_s() + _PER_BYTE_S * size)
        self.end = End(self.end.until, max(self.end.at, self._loop.time() + seconds))
        return seconds

    def _extend(self, least_s: float = 0, size: int = 0) -> int:
        """Move the end of the running attempts on, and return the `until` that announces it."""
        seconds = self._wait_longer(least_s, size)
        if not (self.is_ready and self.ends_attempts):
            return 0
        # The nodes refuse an end that is too far ahead, and a retry must be able to follow it.
        limit_ms, now = self._streams.max_skew_ms() // 2, self.timestamp()
        until = now + (min(int(1_000 * seconds), limit_ms) << LOGICAL_BITS)
        is_earlier_valid = ms_of_hlc(self.end.until - now) <= 2 * limit_ms
        self.end = End(max(until, self.end.until * is_earlier_valid), self.end.at)
        return until

    # ---- heartbeats ----

    @property
    def _beat_s(self) -> float:
        is_blocked = len(self._patience) == len(self._blocking) and self._next_sign is None
        # No allowance exceeds half of max_skew_ms, however long the client's `silence_ms` is.
        return min(
            self._silence_s * (1 if is_blocked else 0.5), self._streams.max_skew_ms() / 8_000
        )

    def _watch(self, delay_s: float) -> None:
        if (at := self._loop.time() + delay_s) < self._timer_at and not self.task.done():
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self._loop.call_at(at, self._check), at

    def _send_heartbeat(self) -> None:
        self._asked_at = self._loop.time()
        self._beat_at = self._beat_at or self._asked_at
        self._send(_HEARTBEAT_ID, pb.CommandsRequest(until=self._extend()).SerializeToString())

    def _check(self) -> None:
        """Send a heartbeat if the node has responded, or else give up the calls that are due."""
        now = self._loop.time()
        is_stalled = now - self._timer_at > self._silence_s / 2
        self._timer, self._timer_at = None, math.inf
        if not self._waiting and self._next_sign is None:
            return
        if not self._is_silent:
            self._was_stalled = False
            self._send_heartbeat()
        elif is_stalled and not self._was_stalled:
            # The whole machine may have been paused. This is granted once, as the failure detector
            # does, so that a process which stalls all the time still notices a failure.
            self._was_stalled, self._asked_at = True, now
            self.end = self.end._replace(at=max(self.end.at, now + self._allowance_s()))
        elif now >= self.end.at:
            self._give_up(now)
        is_due_soon = self._is_silent and now < self.end.at
        self._watch(min(self._beat_s, self.end.at - now) if is_due_soon else self._beat_s)

    def _give_up(self, now: float) -> None:
        self._beat_at = None  # The length of an outage says nothing about the node's speed.
        self._wake(_SILENT)
        is_final_due = now - self._asked_at >= _FINAL_FACTOR * self._allowance_s()
        for number, patience in self._patience.items():
            if patience is Patience.REPEATABLE or (patience is Patience.FINAL and is_final_due):
                self._fail(number, _SILENT)

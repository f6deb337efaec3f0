"""Carries latch requests, grants and releases between two nodes (kvnode.core.latches).

They use the stream for small messages, and those of one pass of the event loop share a frame. Every
frame carries the hybrid clock, so a holder's timestamps exceed those of the holder before it.

Invariants:
- Latches belong to the stream that requested them, and are dropped soon after it ends.
- A replica drops latches only by ending their stream, so their holder learns of it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from kvnode.core.latches.requester import PART_LATCHES_MAX
from kvnode.core.latches.table import LatchRequest, LatchTable
from kvnode.runtime.clock import Clock
from kvnode.runtime.peers.codec import BadFrame
from kvproto import peer_pb2

_GRACE_S = 0.15
"""How long latches outlive their stream. Meanwhile the last writes of a dead holder arrive, and a
live one finishes its command or takes a latch at another replica.
"""


class OutgoingLatches:
    """This node's requests and releases that wait for the next frame to one peer.

    Args:
        request_frame: Makes the stream write a frame, for which it calls `fill`.
    """

    def __init__(self, request_frame: Callable[[], None]) -> None:
        self._request_frame = request_frame
        self._requests: OrderedDict[int, LatchRequest] = OrderedDict()
        self._releases: list[int] = []
        self.is_due = False
        """Whether the next frame must be filled."""

    def request(self, request: LatchRequest) -> None:
        """Send a request."""
        self._requests[request.id] = request
        if not self.is_due:
            self._schedule()

    def release(self, request: LatchRequest) -> None:
        """Release or cancel a request. There is no response."""
        if self._requests.pop(request.id, None) is None:
            self._releases.append(request.id)
            if not self.is_due:
                self._schedule()

    def fill(self, frame: peer_pb2.PeerFrame) -> bool:
        """Move the releases and the next requests into a frame. Return whether it has a request."""
        batch, count = frame.latches, 0
        batch.released.extend(self._releases)
        self._releases, self.is_due = [], False
        while self._requests and count < PART_LATCHES_MAX:
            _, each = self._requests.popitem(last=False)
            batch.requests.add(
                id=each.id, names=[*each.modes], modes=[*each.modes.values()], waits=each.waits,
                overtakes=each.overtakes,
            )  # fmt: skip
            count += len(each.modes)
        if self._requests:
            self._schedule()
        return count > 0

    def clear(self) -> None:
        """Drop what was meant for an earlier stream."""
        self._requests.clear()
        self._releases, self.is_due = [], False

    def _schedule(self) -> None:
        self.is_due = True
        self._request_frame()


class IncomingLatches:
    """The latches that one accepted stream holds or waits for.

    Args:
        table: This node's table.
        clock: Schedules the checks.
        request_frame: Makes the stream write a frame, for which it calls `fill`.
        end_if_silent: Ends the stream if its peer has been silent for too long. Otherwise it
            returns the seconds until that can be so.
    """

    def __init__(
        self,
        table: LatchTable,
        clock: Clock,
        request_frame: Callable[[], None],
        end_if_silent: Callable[[], float | None],
    ) -> None:
        self._table, self._clock = table, clock
        self._request_frame, self._end_if_silent = request_frame, end_if_silent
        self._requests: dict[int, LatchRequest] = {}
        self._granted: list[int] = []
        self._refused: list[int] = []
        self._is_watching = False
        self.is_due = False
        """Whether the next frame must be filled."""

    def take(self, batch: peer_pb2.LatchBatch) -> None:
        """Apply a frame's releases and requests to the table.

        Raises:
            BadFrame: A request is malformed.
        """
        requests, table = self._requests, self._table
        for request_id in batch.released:
            if (request := requests.pop(request_id, None)) is not None:
                table.release(request)
        for each in batch.requests:
            names, modes = each.names[:], each.modes[:]
            if each.id in requests or not len(modes) == len(names) <= PART_LATCHES_MAX:
                raise BadFrame("a latch request repeats an id, or has a wrong number of latches")
            wanted = dict(zip(names, modes, strict=True))
            request = LatchRequest(each.id, wanted, each.waits, each.overtakes, self._on_granted)
            if table.request(request):
                self._granted.append(request.id)
            elif not request.waits:
                self._refused.append(request.id)
                continue
            requests[request.id] = request
        if self._granted or self._refused:
            self._schedule()
        if not self._is_watching:
            self._watch()

    def fill(self, frame: peer_pb2.PeerFrame) -> None:
        """Move the grants and refusals into a frame."""
        frame.latches.granted.extend(self._granted)
        frame.latches.refused.extend(self._refused)
        self._granted, self._refused, self.is_due = [], [], False

    def close(self) -> None:
        """Drop the latches soon, because the stream has ended."""
        if self._requests:
            self._clock.call_later(_GRACE_S, self._release_all)

    def _release_all(self) -> None:
        while self._requests:
            self._table.release(self._requests.popitem()[1])

    def _watch(self) -> None:
        delay_s = self._end_if_silent() if self._requests else None
        self._is_watching = delay_s is not None
        if delay_s is not None:
            self._clock.call_later(delay_s, self._watch)

    def _on_granted(self, request_id: int) -> None:
        self._granted.append(request_id)
        self._schedule()

    def _schedule(self) -> None:
        self.is_due = True
        self._request_frame()

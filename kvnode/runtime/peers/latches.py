"""Carries latch requests, grants and releases between two nodes (kvnode.core.requests.latches).

They use the stream for small messages, and those of one pass of the event loop share a frame. Every
frame carries the hybrid clock, so a holder's timestamps exceed those of the holder before it.

Invariants:
- Latches belong to the stream that requested them, and are dropped soon after it ends.
- A replica drops latches only by ending their stream, so their holder learns of it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice

from kvnode.core.requests.latches.requester import PART_LATCHES_MAX, Latches, prefixes_of
from kvnode.core.requests.latches.table import LatchRequest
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
        clock: Schedules the releases.
        request_frame: Makes the stream write a frame, for which it calls `fill`.
    """

    def __init__(self, clock: Clock, request_frame: Callable[[], None]) -> None:
        self._clock, self._request_frame = clock, request_frame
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
            if not self.is_due:  # The command's reply goes first, because its caller is waiting.
                self.is_due = True
                self._clock.call_soon(self._request_frame)

    def fill(self, frame: peer_pb2.PeerFrame) -> bool:
        """Move the releases and the next requests into a frame. Return whether it has a request."""
        batch, taken, names, modes = frame.latches, [], list[int](), list[int]()
        batch.released.extend(self._releases)
        self._releases, self.is_due = [], False
        while self._requests and len(names) < PART_LATCHES_MAX:
            _, request = self._requests.popitem(last=False)
            taken.append(request)
            names += request.modes
            modes += request.modes.values()
        if not taken:
            return False
        batch.id.extend([each.id for each in taken])
        batch.waits.extend([each.waits for each in taken])
        batch.overtakes.extend([each.overtakes for each in taken])
        batch.count.extend([len(each.modes) for each in taken])
        batch.keyspace.extend([each.keyspace for each in taken])
        batch.names.extend(names)
        batch.modes.extend(modes)
        if self._requests:
            self._schedule()
        return True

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
        latches: This node's latches.
        clock: Schedules the checks.
        request_frame: Makes the stream write a frame, for which it calls `fill`.
        end_if_silent: Ends the stream if its peer has been silent for too long. Otherwise it
            returns the seconds until that can be so.
    """

    def __init__(
        self,
        latches: Latches,
        clock: Clock,
        request_frame: Callable[[], None],
        end_if_silent: Callable[[], float | None],
    ) -> None:
        self._table, self._own_copy, self._clock = latches.table, latches.own_copy, clock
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
        for request_id in batch.released[:]:
            if (request := requests.pop(request_id, None)) is not None:
                table.release(request)
        for request in self._requests_in(batch) if batch.id else ():
            if request.id in requests:
                raise BadFrame("a latch request has the id of an earlier one")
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
        """Move the grants with their leaves, and the refusals, into a frame."""
        batch, leaves = frame.latches, dict[int, int]()
        batch.granted.extend(self._granted)
        for request in map(self._requests.get, self._granted):
            if request is not None and request.keyspace:
                for prefix in prefixes_of(request):
                    if prefix not in leaves:
                        leaves[prefix] = self._own_copy.leaf(request.keyspace, prefix)
        if leaves:
            batch.prefixes.extend(leaves)
            batch.leaves.extend(leaves.values())
        if self._refused:
            batch.refused.extend(self._refused)
            self._refused = []
        self._granted, self.is_due = [], False

    def close(self) -> None:
        """Drop the latches soon, because the stream has ended."""
        if self._requests:
            self._clock.call_later(_GRACE_S, self._release_all)

    def _requests_in(self, batch: peer_pb2.LatchBatch) -> list[LatchRequest]:
        counts = batch.count[:]
        keyspaces = batch.keyspace[:] or [""] * len(counts)
        if not (
            len(batch.id) == len(batch.waits) == len(batch.overtakes) == len(counts)
            and len(keyspaces) == len(counts) <= sum(counts) == len(batch.names) == len(batch.modes)
            and len(batch.names) < 2 * PART_LATCHES_MAX
        ):
            raise BadFrame("the columns of latch requests are inconsistent or too long")
        latches = zip(batch.names[:], batch.modes[:], strict=True)
        rows = zip(batch.id[:], counts, batch.waits[:], batch.overtakes[:], keyspaces, strict=True)
        on_granted = self._on_granted
        return [
            LatchRequest(number, dict(islice(latches, count)), waits, overtakes, on_granted, name)
            for number, count, waits, overtakes, name in rows
        ]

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

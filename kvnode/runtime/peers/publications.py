"""Carries the messages of Redis's PUBLISH to one peer, without getting in the way of replication.

Publications wait in a queue of their own, and never in a link's send queue. They travel in batches
on the bulk stream, and the next batch is sent only when the peer has delivered the previous one.
However fast clients publish, a replica write therefore waits behind one batch at most.

Invariants:
- Publications keep their order, and are sent at most once. A lost link drops those that wait.
- A peer whose release does not know publications gets none.
- The queue is bounded. A publication that does not fit is dropped.

kvnode.redis.cluster.relay decides when publishers wait, and delivers the batches that arrive.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvnode.runtime.clock import Clock
from kvnode.runtime.peers.codec import BadFrame
from kvproto import peer_pb2

BATCH_BYTES = 256 << 10
"""A batch ends with the publication that takes it to this size."""
QUEUE_BYTES_MAX = 16 << 20
"""The most that waits for one peer. The queues of all peers share the messages' memory."""
_OVERHEAD_BYTES = 256
"""The memory that a publication needs besides its channel and message."""
STALL_US = 1_000_000
"""A peer is stalled if publications have waited for this long without any progress."""


class Publication(NamedTuple):
    """A published message."""

    keyspace: str
    """The publisher's keyspace, in which subscribers need the right to read the channel."""
    channel: bytes
    message: bytes
    is_sharded: bool
    key: bytes = b""
    """The key of a keyspace notification. Subscribers need the right to it, not to the channel."""

    @property
    def size(self) -> int:
        """The approximate size in memory."""
        return _OVERHEAD_BYTES + len(self.channel) + len(self.message) + len(self.key)


class PublicationQueue:
    """The publications that wait for one peer.

    Args:
        clock: Measures how long the peer takes.
        request_frame: Makes the bulk stream write a frame, if it is open. The stream then calls
            `fill`.
    """

    def __init__(self, clock: Clock, request_frame: Callable[[], None]) -> None:
        self._clock, self._request_frame = clock, request_frame
        self.waiting: deque[Publication] = deque()
        self.size = 0
        """The total size of the waiting publications."""
        self.on_progress: list[Callable[[], None]] = []
        """Each of these is called once, when publications next leave the queue."""
        self._is_batch_in_flight = False
        self._progress_us = 0

    @property
    def is_stalled(self) -> bool:
        """Whether the peer has stopped taking publications, so that nobody should wait for it."""
        return bool(self.waiting) and self._clock.now_us() - self._progress_us >= STALL_US

    def offer(self, publication: Publication) -> bool:
        """Queue a publication if it fits, and return whether it did."""
        if (size := self.size + publication.size) > QUEUE_BYTES_MAX:
            return False
        if not self.waiting:
            self._progress_us = self._clock.now_us()
        self.waiting.append(publication)
        self.size = size
        self.resume()
        return True

    def resume(self) -> None:
        """Request a frame if a batch can be sent."""
        if self.waiting and not self._is_batch_in_flight:
            self._request_frame()

    def fill(self, frame: peer_pb2.PeerFrame) -> None:
        """Move the next batch into a frame of the bulk stream, unless one is in flight."""
        if self._is_batch_in_flight or not self.waiting:
            return
        self._is_batch_in_flight, taken = True, 0
        while self.waiting and taken < BATCH_BYTES:
            keyspace, channel, message, is_sharded, key = publication = self.waiting.popleft()
            frame.publications.add(
                keyspace=keyspace, channel=channel, message=message, sharded=is_sharded, key=key
            )
            taken += publication.size
        self.size -= taken
        self._report_progress()

    def on_delivered(self) -> None:
        """Continue with the next batch, because the peer has delivered the previous one."""
        self._is_batch_in_flight = False
        self.resume()

    def clear(self, *, is_stream_lost: bool) -> None:
        """Drop the waiting publications. A lost bulk stream also takes its batch with it."""
        self._is_batch_in_flight &= not is_stream_lost
        self.waiting.clear()
        self.size = 0
        self._report_progress()

    def _report_progress(self) -> None:
        self._progress_us = self._clock.now_us()
        callbacks, self.on_progress = self.on_progress, []
        for callback in callbacks:
            callback()


def decode_publications(frame: peer_pb2.PeerFrame) -> list[Publication]:
    """Return the publications in a frame.

    Raises:
        BadFrame: There are more than a batch can hold.
    """
    if len(frame.publications) > BATCH_BYTES // _OVERHEAD_BYTES:
        raise BadFrame(f"a frame has too many published messages: {len(frame.publications):,}")
    return [
        Publication(each.keyspace, each.channel, each.message, each.sharded, each.key)
        for each in frame.publications
    ]

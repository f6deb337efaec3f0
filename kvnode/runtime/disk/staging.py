"""Writes large values to the store in advance, one chunk per pass of the event loop.

Writing a megabyte at once would delay every request that arrives meanwhile. An operation with a
large value therefore waits until most of the value is *staged*, that is, written as chunks
(kvnode.storage.chunks), and small operations run between the chunks. This applies to client writes,
replication, repair, rebalancing and hints alike.

Invariants:
- One chunk is written per pass, however many values are waiting.
- Values are staged in the order in which they arrived.
- Each operation is submitted exactly once, even if the store declines to stage its value.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import (
    ClientOps,
    ClientWrite,
    Event,
    PeerRequests,
    ReplicaWrite,
    Resume,
)
from kvnode.core.replica.hints import hint_key, split_hint_key
from kvnode.core.turns.prefetch import PrefetchKeys
from kvnode.core.versions.layout import VOTE, VOTE_HEAD, metadata_end
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.clock import Clock
from kvnode.storage.port import Engine

STAGED_FROM = 128 << 10
"""Values of at least this many bytes are written in advance, in chunks (staged).

The main loop writes a smaller value directly, in about 0.3 ms.
"""

End = tuple[Family, bytes, bytes]
"""A large value to write in advance: its column family, its key and its trailing bytes."""

_VALUE, _RECORD = attrgetter("operation.value"), attrgetter("record")


def has_large(events: Sequence[Event]) -> bool:
    """Return whether any event carries a value that is large enough to be written in chunks.

    This costs about 40 ns per operation.
    """
    values: list[bytes] = []
    for event in events:
        if isinstance(event, ClientOps):
            values += map(_VALUE, event.puts)
        elif isinstance(event, PeerRequests):
            values += map(_RECORD, event.writes)
            values += map(_VALUE, event.forwards)
        elif isinstance(event, Resume):
            values += event.incoming
    return bool(values) and max(map(len, values)) >= STAGED_FROM


def ends_of(event: Event, needs: PrefetchKeys) -> list[End]:
    """Return the large values of an event, with the keys under which they will be stored.

    `needs` holds the keys that handling the event will read. If this node is not a replica of a
    put's key, `needs` holds the key of the hint that the put may be stored as.
    """
    puts: Sequence[ClientWrite] = ()
    ends: list[End] = []
    if isinstance(event, ClientOps):
        puts = event.puts
    elif isinstance(event, PeerRequests):
        puts = event.forwards
        ends = [_end_of(write) for write in event.writes if len(write.record) >= STAGED_FROM]
    elif isinstance(event, Resume):
        copies = zip(event.keys, event.incoming, strict=False)
        ends = [
            (Family.RECORDS, key, _payload(data))
            for key, data in copies
            if len(data) >= STAGED_FROM
        ]
    for put in puts:
        operation = put.operation
        value = operation.request.value if type(operation) is Conditional else operation.value
        if len(value) < STAGED_FROM:
            continue
        if put.key in needs.records:
            ends.append((Family.RECORDS, put.key, value))
        elif type(operation) is not Conditional:  # A conditional write never becomes a hint.
            # A write of a commit has no hint either if it is only forwarded.
            names = [name for name in needs.hints if split_hint_key(name)[1] == put.key]
            ends += [(Family.HINTS, name, value) for name in names[:1]]
    return [end for end in ends if len(end[2]) >= STAGED_FROM]


def _end_of(write: ReplicaWrite) -> End:
    payload = _payload(write.record)
    if write.fallback_for:
        return Family.HINTS, hint_key(write.fallback_for, write.key), payload
    return Family.RECORDS, write.key, payload


def _payload(record: bytes) -> bytes:
    """Return the tail of a peer's encoded record that this node will store unchanged.

    The tail starts after the list of replica votes, which changes when the record is stored here.
    """
    votes = metadata_end(record) + VOTE_HEAD.size
    return record[votes + VOTE.size * int.from_bytes(record[votes - 2 : votes], "little") :]


class Staging:
    """The queue of large values that are being written in chunks, ahead of their operations."""

    def __init__(
        self, engine: Engine, clock: Clock, *, on_crash: Callable[[BaseException], None]
    ) -> None:
        self._engine = engine
        self._on_crash = on_crash
        self._clock = clock
        self._queue: deque[tuple[Iterator[None], Callable[[], None]]] = deque()

    def begin(self, ends: list[End], then: Callable[[], None]) -> None:
        """Stage these values, and then call `then`."""
        steps = (step for end in ends for step in self._engine.stage(*end))
        self._queue.append((steps, then))
        if len(self._queue) == 1:
            self._clock.call_soon(self._step)

    def _step(self) -> None:
        steps, then = self._queue[0]
        try:
            is_over = next(steps, self) is self
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._on_crash(exc)
            return
        if is_over:
            self._queue.popleft()
            then()
        if self._queue:
            self._clock.call_soon(self._step)

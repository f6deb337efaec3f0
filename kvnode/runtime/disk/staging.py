"""Large values are written before their turn, some of them in each pass of the event loop.

A turn that writes a megabyte holds up all that comes meanwhile. So the operations that bring one
wait until most of it is in the store (kvnode.storage.chunks), as they wait for what they replace
(kvnode.runtime.disk.cold_reads), and small ones are heard between the chunks.

Laws: one chunk is written in a pass, however many values wait; they are written in the order in
which they came; each operation is heard once, also where the store takes nothing ahead. So it is
whoever brings them: clients, other owners, who mends or moves copies, who has values kept for
owners that are away. Tests: tests/unit/runtime/disk/test_staging.py.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from kvnode.core.background_messages import BackgroundResponses, KeysResponse
from kvnode.core.batch import Family
from kvnode.core.handoff.hints import hint_key
from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientOps, ClientPut, Event, PeerRequests, ReplicaWrite
from kvnode.core.turns.prefetch import PrefetchKeys
from kvnode.core.versions.layout import VOTE, VOTE_HEAD, core_end
from kvnode.storage.port import Engine

STAGED_FROM = 128 << 10
"""Bytes. A turn writes less than that in a third of a millisecond."""

End = tuple[Family, bytes, bytes]
"""Where something will be stored: the family, the key, and how it will end."""


def is_large(event: Event) -> bool:
    """Say whether an event brings what is worth it. Costs some 40 ns an operation."""
    if isinstance(event, ClientOps):
        return bool(event.puts) and _has_large([put.value for put in event.puts])
    if isinstance(event, PeerRequests):
        brought = [write.record for write in event.writes] + [put.value for put in event.forwards]
        return bool(brought) and _has_large(brought)
    return isinstance(event, BackgroundResponses) and _has_large(
        [record for _, record in _copies(event)]
    )


def ends_of(event: Event, needs: PrefetchKeys) -> list[End]:
    """Return what an event brings of large values. `needs`: what its turn must see; of a put whose
    key this node does not own that is the hint that it may become."""
    puts: Sequence[ClientPut] = ()
    ends: list[End] = []
    if isinstance(event, ClientOps):
        puts = event.puts
    elif isinstance(event, PeerRequests):
        puts = event.forwards
        ends = [_end_of(write) for write in event.writes if _has_large([write.record])]
    elif isinstance(event, BackgroundResponses):
        copies = (each for each in _copies(event) if _has_large([each[1]]))
        ends = [(Family.RECORDS, key, _payload(record)) for key, record in copies]
    for put in puts:
        is_owned = put.key in needs.records
        place = (Family.RECORDS, put.key) if is_owned else (Family.HINTS, needs.hints[0])
        ends.append((*place, put.value))
    return [end for end in ends if len(end[2]) >= STAGED_FROM]


def _has_large(values: Sequence[bytes]) -> bool:
    return max(map(len, values), default=0) >= STAGED_FROM


def _copies(event: BackgroundResponses) -> list[tuple[StorageKey, bytes]]:
    """Return the records that an answer brings: copies move."""
    slices = (tell for tell in event.tells if isinstance(tell, KeysResponse) and tell.records)
    return [pair for tell in slices for pair in zip(tell.keys, tell.records, strict=False)]


def _end_of(write: ReplicaWrite) -> End:
    payload = _payload(write.record)
    if write.stand_in_for:
        return Family.HINTS, hint_key(write.stand_in_for, write.key), payload
    return Family.RECORDS, write.key, payload


def _payload(record: bytes) -> bytes:
    """Return what follows the votes of a record that another node sent: those are added to."""
    votes = core_end(record) + VOTE_HEAD.size
    return record[votes + VOTE.size * int.from_bytes(record[votes - 2 : votes], "little") :]


class Staging:
    """What is being written ahead."""

    def __init__(self, engine: Engine, *, on_crash: Callable[[BaseException], None]) -> None:
        self._engine = engine
        self._on_crash = on_crash
        self._loop = asyncio.get_running_loop()
        self._queue: deque[tuple[Iterator[None], Callable[[], None]]] = deque()

    def begin(self, ends: list[End], then: Callable[[], None]) -> None:
        """Write these ahead, and call `then`."""
        steps = (step for end in ends for step in self._engine.stage(*end))
        self._queue.append((steps, then))
        if len(self._queue) == 1:
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        steps, then = self._queue[0]
        try:
            is_over = next(steps, self) is self
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self._on_crash(exc)
            return
        if is_over:
            self._queue.popleft()
            then()
        if self._queue:
            self._loop.call_soon(self._step)

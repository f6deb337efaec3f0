"""Passes hinted writes on to their replicas at once, where a client's request depends on them.

Hinted handoff is throttled, and delivers in key order. Two kinds of request cannot wait for it:

- A coordinator sends a hint for a replica that this fallback node can reach. That replica does not
  know that it is behind, so it must get the write before the client is answered. The coordinator
  gets the records that the replicas return, because its own may be stale.
- A scan has found too many replicas behind, and needs the hints of one key range.

The writes go to all healthy replicas, because a hint's own replica may be down. The hints stay, and
are delivered as usual. A replica that refuses or is slow delays a request, but never fails it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce

from kvnode.core.base.batch import Family
from kvnode.core.constants import WEAK_WAIT_US
from kvnode.core.keys import StorageKey, has_head
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.messages.scans import KeyRange, SliceRequest, refuse_slice
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import (
    Hints,
    UnreadableHint,
    decode_hint,
    hint_key,
    owner_bounds,
    split_hint_key,
)
from kvnode.core.settings import Limits
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Ask, Responses, Steps, Together
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode, verify
from kvnode.core.versions.record_size import fits

RANGE_HINTS = 256
"""The most hints for one replica that a scan's request passes on."""


class HintRelay:
    """Sends a fallback node's hinted writes to the healthy replicas of their keys."""

    def __init__(
        self,
        runner: Runner,
        fallback: Fallback,
        hints: Hints,
        limits: Limits,
        *,
        is_healthy: Callable[[NodeNumber], bool],
    ) -> None:
        self._runner, self._fallback, self._hints = runner, fallback, hints
        self._limits, self._is_healthy = limits, is_healthy
        self._tasks: TaskGroup[object] = TaskGroup(runner)

    def on_write(self, sender: NodeNumber, write: ReplicaWrite, out: Outbox, now: Instant) -> None:
        """Store and acknowledge a hint. Pass it on first if the coordinator may be cut off."""
        reply = self._fallback.on_write(write, now)
        is_stored = reply.status is Status.DONE
        # A coordinator that is returning from an outage may not reach the other replicas yet.
        is_deliverable = write.kind is WriteKind.WRITE and (
            self._is_healthy(write.fallback_for) or not self._is_healthy(sender)
        )
        if is_stored and is_deliverable and len(self._tasks) < self._limits.operations_in_flight:
            self._tasks.start(object(), self._relay_write(sender, write, reply))
        elif write.id:
            out.send(sender, reply, durable=is_stored)

    def on_read(self, sender: NodeNumber, read: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Return a key's hints. They do not count towards r if all its replicas are healthy,
        because those may have newer writes, and only the coordinator cannot reach them.
        """
        reply = self._fallback.on_read(read, now)
        others = (node for node in self._fallback.owners_of(read.key) if node != sender)
        if reply.record and all(map(self._is_healthy, others)):
            return reply._replace(status=Status.UNPROVEN)
        return reply

    def _relay_write(
        self, sender: NodeNumber, write: ReplicaWrite, reply: ReplicaWriteReply
    ) -> Steps[None]:
        wait_us = min(WEAK_WAIT_US, (write.deadline_us - self._runner.tick.now) // 2)
        responses = yield from self._send(write._replace(fallback_for=0), wait_us, skipped=sender)
        reply = self._with_records(write.key, reply, responses.values())
        self._runner.tick.out.send(sender, reply, durable=True)

    def _with_records(
        self, key: StorageKey, reply: ReplicaWriteReply, responses: Iterable[ReplicaWriteReply]
    ) -> ReplicaWriteReply:
        """Return an acknowledgement with the records that the replicas have returned."""
        returned = [each.record for each in (reply, *responses) if each.record]
        if not returned:
            return reply
        try:
            merged = reduce(sync, [decode(key, each) for each in returned])
        except DamagedRecord:
            return reply
        return reply._replace(record=encode(key, merged)) if fits(merged) else reply

    def relay_range(self, sender: NodeNumber, request: SliceRequest) -> Steps[None]:
        """Pass on the first hints of a range, and respond with the position that they reach."""
        span, sends, places = request.span, [], []
        deadline = Instant(self._runner.tick.now + WEAK_WAIT_US)
        for owner in [owner for owner, each in self._hints.ledgers.items() if each.pending]:
            records, place = self._read_range(owner, span)
            for key, record in records:
                write = ReplicaWrite(0, key, record, deadline, WriteKind.HANDOFF, 0)
                sends.append(self._send(write, WEAK_WAIT_US))
            places += [place] if place else []
        yield Together(sends)
        place = (max if span.is_reverse else min)(places, default=b"")
        self._runner.tick.out.send(sender, refuse_slice(request, Status.DONE)._replace(place=place))

    def _read_range(
        self, owner: NodeNumber, span: KeyRange
    ) -> tuple[list[tuple[StorageKey, Encoded]], bytes]:
        """Return a replica's first hints in a range, and the position of any that remain."""
        end = hint_key(owner, StorageKey(span.end)) if span.end else owner_bounds(owner)[1]
        page = self._runner.store.scan(
            Family.HINTS, hint_key(owner, StorageKey(span.start)), end, RANGE_HINTS,
            is_reverse=span.is_reverse,
        )  # fmt: skip
        records, key = [], StorageKey(b"")
        for name, data in page.pairs:
            if has_head(key := split_hint_key(name)[1], span.head):
                try:
                    verify(key, record := decode_hint(data).record)
                except (UnreadableHint, DamagedRecord):
                    continue  # Hinted handoff reports the damage.
                records.append((key, record))
        return records, b"" if page.is_last else key + (b"" if span.is_reverse else b"\x00")

    def _send(self, write: ReplicaWrite, wait_us: int, skipped: NodeNumber = 0) -> Steps[Responses]:
        owners = self._fallback.owners_of(write.key)
        targets = [node for node in owners if node != skipped and self._is_healthy(node)]
        responses: Responses = yield Ask(dict.fromkeys(targets, write), wait_us)
        return responses

"""Builds increments, and applies them to one replica."""

from __future__ import annotations

from kvnode.core.messages.events import ClientWrite
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterState,
    encode,
)
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import RemoteRecord
from kvproto.policy.counter_writers import first_writer_id
from tests.unit.core.builders import KEY, NOW, WALL_MS, put, record, topology, version

WRITER = first_writer_id(WALL_MS + 60_000) + 5


class CounterReplica:
    """Node 1 with its stored record of the key."""

    def __init__(self) -> None:
        self.replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        self.held: bytes | None = None

    def take(self, request: ClientWrite) -> Record | None:
        """Return the record after the write, or None if other replicas must be read first."""
        self.replica.begin({KEY: self.held}, frozenset(), WALL_MS)
        try:
            applied = self.replica.coordinate(request, NOW)
            return applied and applied.decoded(KEY).record
        finally:
            self.held = self.replica.held(KEY)
            self.replica.end()

    def shows(self, now_ms: int = WALL_MS) -> bytes | None:
        self.replica.begin({KEY: self.held}, frozenset(), WALL_MS)
        return COUNTER.state_of(self.replica.peek(KEY).versions).value(now_ms)


def increment(
    number: int, total: int, writer: int = WRITER, expires_ms: int = 0, **changes: object
) -> ClientWrite:
    name = writer.to_bytes(8) + number.to_bytes(8)
    return put(operation=Increment(b"%d" % total, expires_ms), write_id=name, **changes)


def read(count: CounterState) -> RemoteRecord:
    """Return the result of a quorum read that found this counter state."""
    return RemoteRecord(record(version("b1", encode(count), type_tag=COUNTER.tag)), True)


ALONE = RemoteRecord(EMPTY, True)

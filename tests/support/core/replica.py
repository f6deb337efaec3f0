"""Drives one `Replica` directly, for the cases that a whole node cannot easily reach."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages.events import Instant, ReplicaRead, ReplicaWriteReply
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import decode, encode
from tests.unit.core.builders import (
    KEY,
    NOW,
    SECOND_US,
    WALL_MS,
    Written,
    at,
    decoded,
    put,
    replica_write,
    topology,
)

ME = 1
ACTOR_A = 1  # the builders' actor a
LAZY_KEY = encode_key("periodic", b"k")
PARTITION = partition_of_key(KEY, topology().partition_bits)


@dataclass
class ReplicaRig:
    """A replica with an in-memory store. Each call is one turn."""

    replica: Replica = field(
        default_factory=lambda: Replica(
            ME, ACTOR_A, topology(), HybridClock(max_skew_ms=60_000), NodeClock()
        )
    )
    store: dict[StorageKey, bytes] = field(default_factory=dict)
    unreadable: set[StorageKey] = field(default_factory=set)
    batch: WriteBatch = field(default_factory=WriteBatch)
    keys: tuple[StorageKey, ...] = (KEY, LAZY_KEY)

    def holding(self, state: Record, key: StorageKey = KEY) -> ReplicaRig:
        self.store[key] = encode(key, state)
        return self

    def held(self, key: StorageKey = KEY) -> Record:
        data = self.store.get(key)
        return EMPTY if data is None else decode(key, data)

    def begin(self) -> None:
        records = {key: self.store.get(key) for key in self.keys if key not in self.unreadable}
        self.replica.begin(records, self.unreadable, WALL_MS)

    def end(self) -> None:
        self.batch = self.replica.end()
        for family, key, value in self.batch.changes:
            if family is Family.RECORDS and value is None:
                self.store.pop(StorageKey(key), None)
            elif family is Family.RECORDS and value is not None:
                self.store[StorageKey(key)] = value

    def write(self, state: Record, written: str | None = None, **changes: Any) -> ReplicaWriteReply:
        self.begin()
        now = changes.pop("now", NOW)
        reply = self.replica.on_write(replica_write(state, written, **changes), now)
        self.end()
        return reply

    def coordinate(self, name: str = "put", now: Instant = NOW, **changes: Any) -> Written:
        self.begin()
        local = decoded(self.replica.coordinate(put(name, **changes), now), KEY)
        self.end()
        return local

    def read(self, key: StorageKey = KEY, now: Instant = NOW, watermark: bytes = b"") -> Any:
        self.begin()
        reply = self.replica.on_read(ReplicaRead(5, key, at(SECOND_US), watermark), now)
        self.end()
        return reply

    def changed(self, family: Family) -> list[tuple[bytes, bytes | None]]:
        return [(key, value) for each, key, value in self.batch.changes if each is family]

"""Three real replicas of one key that settle its conflicts, without a network or real clocks.

`run` delivers the frames. Frames that `holds` selects are delayed until `release`. Every batch is
durable at once.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence, Set
from typing import Any

from kvnode.core.background_messages import SETTLE_REQUESTS, SETTLE_RESPONSES
from kvnode.core.batch import Family
from kvnode.core.conflicts.pruning import Pruner
from kvnode.core.conflicts.settler import Settler
from kvnode.core.jobs.service import Registry
from kvnode.core.keys import Partition, StorageKey, partition_of_key
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaWrite,
    ReplicaWriteReply,
    Scan,
    Scanned,
)
from kvnode.core.replica.conflict_log import ConflictLog, ConflictLogEntry, decode_entry
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology, Transfer
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import decode, encode
from kvnode.storage.port import check_changes
from tests.support.core.peer_frames import check_sendable
from tests.support.core.services import tick
from tests.support.fakes.spaces import answer_scan
from tests.unit.core.builders import KEY, NOW, WALL_MS, topology

LIMITS = Limits(settle_after_ms=1_000)
A_WALK_US = 500_000
Frame = tuple[NodeNumber, NodeNumber, Any]


class Owner:
    """One replica, with a store that survives restarts."""

    def __init__(self, number: NodeNumber, members: Topology, limits: Limits) -> None:
        self.number = number
        self.limits = limits
        self.members = members
        self.store: dict[tuple[Family, bytes], bytes] = {}
        self.absent: set[NodeNumber] = set()
        self.incarnations = 0
        self.begin()

    def begin(self) -> None:
        """Start a new incarnation from the stored data."""
        self.incarnations += 1
        log = ConflictLog(bytes_max=self.limits.conflict_log_bytes)
        log.load(len(self.family(Family.CONFLICTS)), self.family(Family.CONFLICT_LOG))
        actor = 100 * self.number + self.incarnations
        clock = HybridClock(max_skew_ms=self.limits.max_skew_ms)
        self.replica = Replica(self.number, actor, self.members, clock, NodeClock(), conflicts=log)
        services = Registry(self.replica.request_ids)
        self.pruner = Pruner(services, self.replica, self.limits)
        self.settling = Settler(
            services, self.replica, self.limits, lambda node: node not in self.absent
        )

    def family(self, family: Family) -> list[tuple[bytes, bytes]]:
        return sorted((key, value) for (kind, key), value in self.store.items() if kind is family)

    def held(self, key: StorageKey = KEY) -> Record:
        data = self.store.get((Family.RECORDS, key))
        return decode(key, data) if data else EMPTY

    def log(self) -> list[ConflictLogEntry]:
        return [decode_entry(*pair) for pair in self.family(Family.CONFLICT_LOG)]

    def turn(self, act: Callable[[Outbox], None], wall_ms: int, *keys: StorageKey) -> Outbox:
        out = Outbox()
        self.replica.begin({k: self.store.get((Family.RECORDS, k)) for k in keys}, set(), wall_ms)
        act(out)
        batch = self.replica.end()
        check_changes(batch.changes, batch.ranges)
        assert not batch.ranges, "settling deletes no ranges"
        for family, name, value in batch.changes:
            if value is None:
                self.store.pop((family, name), None)
            else:
                self.store[family, name] = value
        return out


class Settlers:
    """All replicas of KEY, and the frames in flight between them."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        self.limits = limits
        self.members = topology()
        partition = partition_of_key(KEY, self.members.partition_bits)
        self.numbers = self.members.owner_numbers[partition]
        self.owners = {number: Owner(number, self.members, limits) for number in self.numbers}
        self.settler = self.owners[self.numbers[0]]
        self.now = NOW
        self.wall_ms = WALL_MS
        self.frames: list[Frame] = []
        self.held: list[Frame] = []
        self.holds: Callable[[Frame], bool] = lambda frame: False
        self.seen: list[Frame] = []
        """All settling frames that were delivered."""

    def hold(self, record: Record, *numbers: NodeNumber, key: StorageKey = KEY) -> None:
        """Merge a record into the given replicas, or by default into all."""
        write = ReplicaWrite(0, key, encode(key, record), Instant(1 << 62), 1, 0)  # type: ignore[arg-type]
        for number in numbers or self.numbers:
            owner = self.owners[number]
            owner.turn(lambda _, it=owner: it.replica.on_write(write, self.now), self.wall_ms, key)  # type: ignore[misc]

    def run(self, for_us: int) -> None:
        """Let time pass in small steps; every frame that is sent is delivered at once."""
        end = self.now + for_us
        while self.now < end:
            self.now = Instant(min(end, self.now + 20_000))
            self.wall_ms += 20
            for owner in self.owners.values():
                self.tick(owner)
            self.deliver()

    def tick(self, owner: Owner, *, is_allowed: bool = True, is_busy: bool = False) -> None:
        """Give one node a turn without events."""

        def act(out: Outbox) -> None:
            owner.settling.on_time(
                tick(self.now, out, self.wall_ms, is_busy=is_busy, is_time_sure=is_allowed)
            )

        self._send(owner, owner.turn(act, self.wall_ms))

    def deliver(self) -> None:
        """Deliver all frames in flight, and the frames that they cause."""
        while self.frames:
            self.deliver_one(self.frames.pop(0))

    def deliver_one(self, frame: Frame) -> None:
        source, target, message = frame
        owner = self.owners[target]
        if isinstance(message, (*SETTLE_REQUESTS, *SETTLE_RESPONSES)):
            self.seen.append(frame)

        def act(out: Outbox) -> None:
            settling = owner.settling
            if isinstance(message, SETTLE_REQUESTS):
                owner.pruner.on_request(source, message, tick(self.now, out, self.wall_ms))
            elif isinstance(message, SETTLE_RESPONSES):
                settling.on_response(source, message, tick(self.now, out, self.wall_ms))
            elif isinstance(message, ReplicaWriteReply):
                settling.on_write_reply(source, message, tick(self.now, out, self.wall_ms))
            else:
                reply = owner.replica.on_write(message, self.now)
                if message.id:
                    out.send(source, reply)

        keys = (message.key,) if hasattr(message, "key") else ()
        self._send(owner, owner.turn(act, self.wall_ms, *keys))

    def release(self) -> None:
        """Deliver the delayed frames, and stop delaying frames."""
        self.holds = lambda frame: False
        self.frames += self.held
        self.held = []
        self.deliver()

    def values(self) -> list[list[bytes]]:
        """Return each replica's values for KEY."""
        return [[v.value for v in owner.held().versions] for owner in self.owners.values()]

    def move(self, *numbers: NodeNumber, transfers: Sequence[Transfer] = ()) -> None:
        """Give some replicas a topology that swaps KEY's last two replicas and has `transfers`."""
        partition = partition_of_key(KEY, self.members.partition_bits)
        rows = list(self.members.owner_numbers)
        first, *others = rows[partition]
        rows[partition] = (first, *reversed(others))
        newer = dataclasses.replace(
            self.members, epoch=2, owner_numbers=tuple(rows), transfers=tuple(transfers)
        )
        self.install_topology(newer, {partition}, *numbers)

    def install_topology(
        self, topology: Topology, changed: Set[Partition], *numbers: NodeNumber
    ) -> None:
        """Install a topology, in which these partitions have changed, at some replicas."""
        for number in numbers:
            owner = self.owners[number]
            owner.replica.follow(topology)
            owner.settling.on_topology(changed, tick(self.now))

    def _send(self, owner: Owner, out: Outbox) -> None:
        for boxes in (out.peers, out.held_peers):
            for target, messages in boxes.items():
                if target != owner.number:
                    check_sendable(messages)
                for message in messages:
                    frame = (owner.number, target, message)
                    (self.held if self.holds(frame) else self.frames).append(frame)
        for scan in out.scans:
            owner.turn(lambda _, it=scan: self._scanned(owner, it), self.wall_ms)  # type: ignore[misc]

    def _scanned(self, owner: Owner, scan: Scan) -> None:
        owner.settling.on_scanned(
            Scanned(scan.id, answer_scan(scan, dict(owner.family(scan.family)))), tick(self.now)
        )

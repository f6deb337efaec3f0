"""Removes the parts of the large values that were overwritten, were deleted or have expired.

Every replica of a value's key notes when the manifest goes (kvnode.core.replica.replaced_values),
and removes the parts after a delay. The first replica normally does the work, and the others then
find no card. The delay is the grace period of the cleanup job, in which reads can finish. While any
disk is full, or after `kvnode compact`, it is only `cleanup_grace_ms`, in which a retry of the
manifest's write can still arrive.

Invariants:
- Parts are removed only after every member has responded, and neither the key's replicas nor any
  hints hold a version with the manifest that has not been superseded.
- A card that was written after its manifest announces another upload, such as a restore. It
  protects the parts for `UPLOAD_MS`, like that of any upload.
- The card is deleted last, so an interrupted removal is repeated.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from kvnode.core.base.batch import Family
from kvnode.core.jobs.eviction.removal import DELETES_PER_STEP
from kvnode.core.jobs.eviction.requests import Postponed, Requests, Write
from kvnode.core.jobs.reaping.cleanup import grace_ms
from kvnode.core.keys import StorageKey, called, encode_key, keyspace_of
from kvnode.core.messages.events import Instant, NodeNumber, ReplicaRead, Status
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import UnreadableHint, decode_hint
from kvnode.core.replica.replaced_values import REPLACED, REPLACED_END, ReplacedValue, cards_of
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Sleep, Steps, Together, Until
from kvnode.core.versions.dvvset import NOTHING_SEEN, Record
from kvnode.core.versions.hlc import timestamp, wall_ms
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.writes.put import Delete
from kvproto.formats.parts import Card, card_of

UPLOAD_MS = 86_400_000
"""For how long a card protects the parts of an upload, which no manifest refers to yet: one day."""
_POLL_US = 1_000_000
_TIMEOUT_US = 5_000_000
_RANK_MS = 2_000
"""How much longer each replica of a key waits than the one before it."""
_VALUES_AT_ONCE = 8
_LOAD_ENTRIES = 1_024


class PartRemover(Service):
    """Removes the parts of the large values that this node has seen replaced."""

    job = JobName.CLEANUP
    needs_disk_space = False  # A compaction that waits for this service must not wait for space.

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        fallback: Fallback,
        coordinator: Coordinator,
        latches: Latches,
        limits: Limits,
    ) -> None:
        super().__init__(runner)
        self._replica, self._fallback, self._limits = replica, fallback, limits
        self._is_healthy = coordinator.is_healthy
        self._requests = Requests(runner, replica, coordinator, latches, DELETES_PER_STEP)
        self._entries = replica.replaced.entries
        self._retry_at: dict[StorageKey, int] = {}
        self._paused_until = 0
        self.hurried: set[StorageKey] = set()
        """The cards of the values that `hurry` has selected, until their removal has been tried."""
        self.removed = 0
        """The number of parts deleted since the node started."""

    def hurry(self) -> None:
        """Remove the parts of all values that were replaced so far, as soon as that is safe."""
        self.hurried = {*self._entries}
        self._retry_at.clear()
        self.runner.wake()

    @property
    def removable_bytes(self) -> int:
        """The size of the values whose parts `hurry` is expected to remove."""
        if not self._entries or not self._is_cluster_ready():
            return 0
        return sum(
            value.size for card, value in self._entries.items() if card not in self._retry_at
        )

    def on_up(self, peer: NodeNumber) -> None:
        """Pause, because a peer that was stalled may be about to apply an old write."""
        self._paused_until = self.now + _TIMEOUT_US

    def run(self) -> Steps[None]:
        """Load the entries, and remove the parts of each when they are due."""
        start: bytes | None = REPLACED
        while start is not None:
            page = self.store.scan(Family.META, start, REPLACED_END, _LOAD_ENTRIES)
            self._replica.replaced.load(page.pairs)
            if (start := page.next) is not None:
                yield Sleep()
        while True:
            yield Until(lambda: self._entries)
            yield Sleep(max(self.now + _POLL_US, self._paused_until))
            yield from self._forget_dropped()
            if not self._is_cluster_ready():
                self.hurried.clear()
                continue
            due = iter(self._due())
            while self.now >= self._paused_until and (some := [*islice(due, _VALUES_AT_ONCE)]):
                yield Together([self._attempt(card, value) for card, value in some])

    def _forget_dropped(self) -> Steps[None]:
        """Forget the values of dropped and flushed keyspaces, which each node erases by itself."""
        topology = self._replica.topology
        dropped = iter([x for x in self._entries if topology.stored(keyspace_of(x)) is None])
        while self.tick.has_disk_space and (some := [*islice(dropped, _LOAD_ENTRIES)]):
            for card in some:
                self._forget(card)
            yield Sleep()

    def _forget(self, card: StorageKey) -> None:
        self._replica.replaced.forget(card, self._replica.batch)
        self._retry_at.pop(card, None)
        self.hurried.discard(card)

    def _is_cluster_ready(self) -> bool:
        members = self._replica.topology.active_members
        are_all_up = all(self._is_healthy(member.number) for member in members)
        return are_all_up and self.tick.is_time_sure and self.tick.has_disk_space

    def _due(self) -> list[tuple[StorageKey, ReplacedValue]]:
        replica, now_ms = self._replica, self.tick.wall_ms
        is_full = any(report.disk for report in replica.space.reports.values())
        due = []
        for card, value in self._entries.items():
            if is_full or card in self.hurried:
                delay_ms = self._limits.cleanup_grace_ms
            else:
                delay_ms = UPLOAD_MS if value.has_lost else grace_ms(self._limits)
            late_ms = now_ms - value.replaced_ms - delay_ms
            if late_ms >= 0 and self.now >= self._retry_at.get(card, 0):
                owners = self._fallback.owners_of(value.key)
                rank = owners.index(replica.number) if replica.number in owners else 0
                due += [(card, value)] if late_ms >= rank * _RANK_MS else []
        return due

    def _attempt(self, card: StorageKey, value: ReplacedValue) -> Steps[None]:
        try:
            if (keyspace := self._replica.topology.stored(keyspace_of(card))) is not None:
                yield from self._remove(keyspace, card, value)
            self._require_unchanged(card, value)
            self._forget(card)
        except Postponed:
            self._retry_at[card] = self.now + 1_000 * self._limits.exchange_interval_ms
            self.hurried.discard(card)

    def _require_unchanged(self, card: StorageKey, value: ReplacedValue) -> None:
        """Give up if the manifest has been stored and replaced again, which restarts the delay."""
        if self._entries[card] != value or not self._is_cluster_ready():
            raise Postponed

    def _remove(self, keyspace: Keyspace, name: StorageKey, value: ReplacedValue) -> Steps[None]:
        """Delete the parts and their card, unless they are gone or this node has their manifest."""
        if name in cards_of(value.key, (yield from self._requests.local_read(value.key))):
            return
        if (card := (yield from self._read_card(keyspace, name, value))) is None:
            return
        if name in cards_of(value.key, (yield from self._read_everywhere(value.key))):
            raise Postponed
        parts = card.parts(called(name))
        while keys := [*islice(parts, DELETES_PER_STEP)]:
            if (yield from self._read_card(keyspace, name, value)) is None:
                return  # Another replica has been faster.
            self._require_unchanged(name, value)
            yield from self._delete(keyspace, keys, value)
            self.removed += len(keys)
        yield from self._delete(keyspace, [called(name)], value)

    def _read_card(
        self, keyspace: Keyspace, name: StorageKey, value: ReplacedValue
    ) -> Steps[Card | None]:
        """Return a value's card, or None if it is gone. Postpone the removal during an upload."""
        record = yield from self._requests.quorum_read(keyspace, name, Consistency.EACH)
        found = None
        for version in record.versions:
            if (card := card_of(version.value)) is not None:
                found, written_ms = card, wall_ms(version.timestamp)
                if written_ms > max(value.written_ms, self.tick.wall_ms - UPLOAD_MS):
                    raise Postponed
        return found

    def _read_everywhere(self, key: StorageKey) -> Steps[Record]:
        """Merge the key's hints and records on all nodes.

        The hints are read first, so a hint that is delivered meanwhile is not missed.
        """
        replica, topology = self._replica, self._replica.topology
        try:
            found: list[bytes] = [
                decode_hint(hint).record
                for name in self._fallback.names_of(key)
                for _, hint in self.store.scan(Family.HINTS, name, name + b"\x00", 1).pairs
            ]
            members = [member.number for member in topology.active_members]
            found += yield from self._ask(key, members, is_fallback=True)
            owners = topology.active(self._fallback.owners_of(key))
            found += yield from self._ask(key, owners, is_fallback=False)
            merged = yield from self._requests.local_read(key)
            for data in filter(None, found):
                merged = sync(merged, decode(key, data))
        except (DamagedRecord, UnreadableHint) as exc:
            raise Postponed from exc
        is_moving = replica.topology.epoch != topology.epoch or self._fallback.is_moving(key)
        if is_moving or replica.may_lack_writes(key):
            raise Postponed
        return merged

    def _ask(
        self, key: StorageKey, nodes: Iterable[NodeNumber], *, is_fallback: bool
    ) -> Steps[list[bytes]]:
        """Return the other nodes' records of a key, or with `is_fallback` their hints."""
        others = [node for node in nodes if node != self._replica.number]
        read = ReplicaRead(0, key, Instant(self.now + _TIMEOUT_US), b"", is_fallback)
        replies = yield Ask(dict.fromkeys(others, read), _TIMEOUT_US)
        # Hints for a healthy replica are returned as unproven (kvnode.core.requests.hint_relay).
        usable = (Status.DONE, Status.UNPROVEN) if is_fallback else (Status.DONE,)
        records = [reply.record for reply in replies.values() if reply.status in usable]
        if len(records) < len(others):
            raise Postponed
        return records

    def _delete(self, keyspace: Keyspace, keys: list[bytes], value: ReplacedValue) -> Steps[None]:
        # The uploader's clock may have been ahead of this node's.
        stamp = max(self._replica.clock.tick(self.tick.wall_ms), timestamp(value.written_ms + 1))
        names = [encode_key(keyspace.name, key, generation=keyspace.generation) for key in keys]
        yield from self._requests.write(
            keyspace, [Write(name, Delete(), NOTHING_SEEN, stamp) for name in names]
        )

"""Recovers damaged records, and resolves disputes, from the records of the other owners.

A dispute means that replicas hold different payloads for the same version.

Damage is found by the scrub (the background checksum scan) or by any read. The node then discards
the partition's node clock (its summary of the writes it has seen) at once. Otherwise the node would
treat the versions that were lost with the record as superseded.

The node does not answer reads of a damaged key until the record has been recovered. Recovery never
replaces a valid record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.base.spans import single
from kvnode.core.constants import DAMAGED_KEYS_MAX, DISPUTED_KEYS_MAX
from kvnode.core.jobs.integrity.disputes import corrections, records_in
from kvnode.core.jobs.integrity.recovery import Recovered, RecoveryRule, recovered
from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.replica.record_store import UnreadableRecord
from kvnode.core.replica.replica import RecordLimitExceeded, Replica
from kvnode.core.ring.counting import sources_to_catch_up
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Fetch, Responses, Sleep, Steps
from kvnode.core.tasks.window import Window

TIMEOUT_US = 2_000_000
"""How long to wait for the owners' responses, in microseconds."""
REST_US = 5_000_000
"""Microseconds to wait before the owners are queried again for the same key."""
_RECOVERY_WINDOW = 16
"""The most damaged keys whose records are being requested at the same time."""
_DISPUTE_WINDOW = 8
"""The most disputed keys whose records are being requested at the same time."""


class Integrity(Service):
    """Has a task for each key that is damaged or disputed, which retries until it has succeeded."""

    job = JobName.SCRUBBING
    needs_disk_space = False

    def __init__(self, runner: Runner, replica: Replica) -> None:
        super().__init__(runner)
        self._replica = replica
        self._recoveries = Window(lambda: _RECOVERY_WINDOW)
        self._disputes = Window(lambda: _DISPUTE_WINDOW)
        self.damaged: TaskGroup[StorageKey] = self.new_group()
        self.disputed: TaskGroup[StorageKey] = self.new_group()
        self.recovered = self.settled = 0
        """The numbers of records replaced and of disputes resolved since the process started."""

    def on_found(self, damaged: Iterable[StorageKey], disputed: Iterable[StorageKey]) -> None:
        """Take up the keys that reads and writes have found damaged or disputed."""
        for key in damaged:
            self._take_up(key)
        for key in disputed:
            if key not in self.disputed and len(self.disputed) < DISPUTED_KEYS_MAX:
                self.disputed.start(key, self._resolve(key))

    def on_scrub_damage(self, key: StorageKey, why: str) -> None:
        """Take up a key that the scrub has found damaged."""
        if not self._replica.is_dropped(key):
            self._replica.alarms.append(f"the scrub found a damaged record: {why}")
            self._take_up(key)

    def _take_up(self, key: StorageKey) -> None:
        rule = self._rule_of(key)
        if rule is not None and not rule.others:
            self._verify_file(key)
            return  # No other replica exists to recover from. The next put replaces the record.
        if key not in self.damaged and len(self.damaged) < DAMAGED_KEYS_MAX:
            self._replica.note_lost(key)
            self.damaged.start(key, self._recover(key))

    def _recover(self, key: StorageKey) -> Steps[None]:
        is_retry = False
        while not (yield from self._recoveries.run(self._try_recovery(key, is_retry=is_retry))):
            is_retry = True
            yield Sleep(self.now + REST_US)

    def _try_recovery(self, key: StorageKey, *, is_retry: bool) -> Steps[bool]:
        """Replace a record from its current owners. Return False if that must be tried again."""
        rule = self._rule_of(key)
        if rule is None or not rule.others:
            return True
        decide = partial(recovered, key, rule, is_retry=is_retry)
        replies = yield from self._read(key, rule.others, decide)
        if (found := decide(replies)) is None:
            if sum(x.status is Status.ABSTAINED for x in replies.values()) == len(rule.others):
                self._verify_file(key)
            return False
        yield Fetch([key])
        self._replace(key, found)
        return True

    def _verify_file(self, key: StorageKey) -> None:
        """Read a record that cannot be recovered with a scan, which verifies the file's checksums.

        If the file is damaged, the node then rebuilds its store, which accounts for the loss.
        """
        self.store.scan(Family.RECORDS, *single(key), 1)

    def _resolve(self, key: StorageKey) -> Steps[None]:
        while not (yield from self._disputes.run(self._try_resolution(key))):
            yield Sleep(self.now + REST_US)

    def _try_resolution(self, key: StorageKey) -> Steps[bool]:
        """Overrule the minority of a key's owners. Return False if that must be tried again."""
        owners = self._owners_of(key)
        held = records_in(key, (yield from self._read(key, owners)))
        if len(held) < len(owners):
            return False
        deadline = Instant(self.now + TIMEOUT_US)
        writes = {
            node: ReplicaWrite(0, key, record, deadline, WriteKind.OVERRULE, 0)
            for node, record in corrections(key, held).items()
        }
        self.settled += bool(writes)
        yield Ask(writes, TIMEOUT_US)
        return True

    def _read(
        self,
        key: StorageKey,
        nodes: Sequence[NodeNumber],
        is_enough: Callable[[Responses], object] | None = None,
    ) -> Steps[Responses]:
        read = ReplicaRead(0, key, Instant(self.now + TIMEOUT_US), b"")
        replies: Responses = yield Ask(dict.fromkeys(nodes, read), TIMEOUT_US, is_enough)
        return replies

    def _owners_of(self, key: StorageKey) -> tuple[NodeNumber, ...]:
        """Return the n owners of a key, or nothing if this node is not one of them."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None:
            return ()
        owners = topology.current_replicas(
            partition_of_key(key, topology.partition_bits), keyspace.n
        )
        return owners if self._replica.number in owners else ()

    def _rule_of(self, key: StorageKey) -> RecoveryRule | None:
        """Return the nodes from which to recover a damaged key, and how many must respond.

        A former owner also recovers the key, so that it can still hand the record over.
        """
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None:
            return None
        owners = topology.current_replicas(
            partition_of_key(key, topology.partition_bits), keyspace.n
        )
        others = tuple(node for node in owners if node != self._replica.number)
        return RecoveryRule(
            others,
            keyspace.n - keyspace.w + 1,
            topology.has_conditional_writes,
            sources_to_catch_up(topology, keyspace, owners, self._replica.number),
        )

    def _replace(self, key: StorageKey, found: Recovered) -> None:
        replica = self._replica
        self.recovered += 1
        if not found.is_complete and replica.is_damaged(key):
            replica.alarms.append(
                "a damaged record was replaced by what too few other replicas could read of its "
                "key, so a write may be lost"
            )
            replica.mark_unproven([replica.trees.partition_of(key)], (single(key),))
        try:
            replica.replace_damaged(key, found.record)
        except (RecordLimitExceeded, UnreadableRecord) as exc:
            replica.alarms.append(f"cannot replace a damaged record: {exc}")

"""Invariants of single storage writes: each new record or hint is compared with the old one.

- 3-one-payload-a-dot: a dot permanently identifies one write of one key.
- 3-records-are-in-order: a record passes `dvvset.check`.
- 4-seen-never-shrinks: within an incarnation, what a node has seen (context plus node clock) only
  grows. A floor falls only if the node resets an unproven partition's node clock.
- 4-superseded-stays-so: a version that a record's context covers never returns to the record.
- 1-nothing-vanishes: a version is removed only if a write that saw it or a later plain put
  supersedes it, if w conflict logs have it, if it is logged as the oldest of too many siblings, or
  if it is reaped.
- 1-logged-before-pruned: a losing sibling is pruned only after w replicas have synced it to their
  conflict logs.
- 1-update-never-loses: no version of a mergeable write is logged as the loser of a conflict.
- 1-pruned-as-told: losing siblings are pruned only from the exact record that the replica reported
  to the resolving node.
- 1-hint-kept: a hint is deleted only when its replica has it durably, or w replicas if it is old.
- 10-former-owners-keep: a former replica keeps its data until w replicas have it.
- 2-reaped-with-proof: a tombstone or expired value is reaped only when every replica's node clock
  covers its context. A replica is left out only if the agreed topology of the node's epoch expels
  it.
- 5-votes-are-facts: a replica votes only for versions that came directly from a coordinator, and
  votes are never lost.
- 6-not-applied-unseen: a write reported as not applied is stored nowhere.

The checks do not affect the simulation. If damage makes the old state unknown, the write passes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from itertools import product
from typing import TYPE_CHECKING, Protocol

from kvnode.core.base.batch import Family
from kvnode.core.jobs.conflicts.pruning import digest
from kvnode.core.keys import Partition, StorageKey, partition_of_key
from kvnode.core.messages.background import Prune
from kvnode.core.messages.events import NodeNumber, PeerMessage, ReplicaWrite, WriteKind
from kvnode.core.replica.conflict_log import decode_entry
from kvnode.core.replica.hints import decode_hint, split_hint_key
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.sibling_limit import CROWDED_OUT
from kvnode.core.versions.duplicates import identity_of
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    check,
    covers,
    covers_all,
    join,
)
from kvnode.core.versions.hlc import wall_ms
from kvnode.core.versions.record import DamagedRecord, decode, encode
from kvnode.core.versions.touch_note import is_touched
from kvnode.storage.port import Reader
from kvproto.formats.mergeable import is_mergeable
from tests.sim.checks.floor_history import FloorHistory
from tests.sim.checks.history import NOT_APPLIED, OK, Write
from tests.sim.checks.stores import Stores, WriteOutcomes, one_dot
from tests.sim.checks.story import brief_context, brief_dot, brief_record, brief_version

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_BRINGS = (WriteKind.WRITE, WriteKind.HANDOFF)
_PASSING = 64
"""The number of recent versions kept per node and key, to explain why other versions disappear."""


class Judge(Protocol):
    """The part of the checker that `Steps` uses: its state, and how to report a violation."""

    stores: Stores
    write_outcomes: WriteOutcomes
    node_clock: FloorHistory
    writes_by_id: dict[bytes, Write]
    lead_ms: int

    def fail(self, name: str, key: StorageKey | None, message: str) -> None:
        """Report a violation."""
        ...

    def note_mistimed(self, node: NodeNumber, version: Version, new: Record) -> None:
        """Account for a removed version whose timestamp may exceed the allowed clock skew."""
        ...


class Steps:
    """Checks each single write to a store."""

    def __init__(self, cluster: Cluster, judge: Judge) -> None:
        self._cluster = cluster
        self._judge = judge
        self._stores, self._write_outcomes = judge.stores, judge.write_outcomes
        self._payloads: dict[tuple[int, Dot], tuple[StorageKey, int]] = {}
        """The key and checksum of each version, by (partition, dot)."""
        self._cast: set[tuple[StorageKey, NodeNumber, Dot]] = set()
        self._offered: dict[tuple[NodeNumber, StorageKey], dict[Dot | bytes, None]] = {}
        """The dots and write ids that each node has received from coordinators and clients."""
        self._passing: dict[tuple[NodeNumber, StorageKey], deque[Version]] = {}
        """Versions that a node sent to peers, but that its store did not have shortly
        afterwards.
        """
        self._came: dict[tuple[NodeNumber, StorageKey], deque[Version]] = {}
        """Versions that a node received other than by repair, or has reaped. A plain put among
        them may supersede.
        """
        self._newest_plain: dict[StorageKey, Version] = {}
        """The newest plain put of each key that any store has held."""
        self._prunes: dict[tuple[NodeNumber, StorageKey], Prune] = {}
        """The latest prune request to each node, unless the node has received a write since."""
        self.reaped: dict[StorageKey, Context] = {}
        """The joined contexts of each key's reaped records."""
        self.unknown: dict[StorageKey, Context] = {}
        """The reaped contexts that no replica's node clock covers any more."""
        self._gone: set[NodeNumber] = set()
        """The nodes whose machines are lost."""
        self.issuers: dict[int, NodeNumber] = {}
        """The node of each actor."""
        self._dropped: dict[tuple[NodeNumber, int], dict[int, int]] = {}
        """The floors (by actor) that a node discarded for a partition after possible data loss.

        An entry stays until the node's floors are as high again.
        """
        self._floors: dict[NodeNumber, dict[bytes, bytes]] = {}
        """The node clock entries that each node has written in its current incarnation."""
        self._logged: dict[NodeNumber, set[tuple[int, StorageKey, Dot]]] = {}
        """Each node's conflict log entries, as (time, key, losing dot)."""
        self._drops: dict[int, int] = {}
        """By actor, how many node clock resets each incarnation had counted at its last write."""

    # ---- messages that lead to a change --------------------------------------------------------

    def on_message(self, source: NodeNumber, target: NodeNumber, message: PeerMessage) -> None:
        """Observe a message that a node receives."""
        if isinstance(message, Prune):
            self._prunes[target, message.key] = message
        if not isinstance(message, ReplicaWrite):
            return
        self._prunes.pop((target, message.key), None)  # this write may now explain a removal
        if message.kind not in _BRINGS:
            return
        if (versions := self.note_versions(message)) is None:
            return
        held = self._stores.held.get((source, Family.RECORDS, message.key))
        if held is not None and held.record.versions != versions:
            self._note_passing(source, message.key, versions, held.record)
        self._note_came(target, message.key, versions)
        if message.kind is WriteKind.WRITE and message.version < len(versions):
            self.offer(target, message.key, versions[message.version].dot)

    def note_versions(self, message: ReplicaWrite) -> tuple[Version, ...] | None:
        """Record and return the versions in a message, or None if its record is damaged."""
        try:
            versions = self._stores.record(message.key, message.record).versions
        except DamagedRecord:
            return None
        for version in versions:
            self._write_outcomes.note_version(message.key, version)
        return versions

    def _note_came(self, node: NodeNumber, key: StorageKey, versions: Sequence[Version]) -> None:
        came = self._came.setdefault((node, key), deque(maxlen=_PASSING))
        came.extend(version for version in versions if version not in came)

    def _note_passing(
        self,
        source: NodeNumber,
        key: StorageKey,
        versions: tuple[Version, ...],
        held: Record,
    ) -> None:
        """Record versions that existed only within one turn: messages show them, the store not."""
        passing = self._passing.setdefault((source, key), deque(maxlen=_PASSING))
        passing.extend(version for version in versions if version not in passing)
        self._note_passed(key, (*passing, *self._came.get((source, key), ())), held)

    def _note_passed(self, key: StorageKey, seen: Collection[Version], held: Record) -> None:
        """Record what superseded each version that a node has seen and covers but does not
        store.
        """
        for version in seen:
            if self._write_outcomes.is_gone(version.write_id) or version in held.versions:
                continue
            if not covers(held.context, version.dot):
                continue
            ahead = self._ahead_of(key, version)
            for other in (*held.versions, *seen):
                if other.write_id != version.write_id and self._supersedes(other, version, ahead):
                    self._write_outcomes.note_gone(version.write_id, other.write_id)

    def offer(self, node: NodeNumber, key: StorageKey, what: Dot | bytes) -> None:
        """Allow a node to vote for this dot, or for the dots of this write id."""
        self._offered.setdefault((node, key), {})[what] = None

    # ---- changes ---------------------------------------------------------------------------

    def on_record(self, node: NodeNumber, key: StorageKey, old: Record | None, new: Record) -> None:
        """Check a replica's new record against the old one, which is None if it is unknown."""
        self._check_versions(key, new)
        self._check_votes(node, key, old, new)
        self._note_passed(key, self._came.get((node, key), ()), new)
        if old is None:
            return
        seen = old.context
        if not covers_all(new.context, seen) and not self.has_floor_seen(node, key, seen):
            lost = f"{brief_context(seen)}, now {brief_context(new.context)}"
            self._fail("4-seen-never-shrinks", key, f"node {node} had seen {lost}")
        self._check_revived(node, key, old, new)
        self._check_fence(node, key, old, new)
        for version in old.versions:
            if version not in new.versions:
                self._note_crowded_out(node, key, version, old, new)
                self._check_vanished(node, f"node {node}", key, version, new)

    def on_logged(self, node: NodeNumber, name: bytes, data: bytes) -> None:
        """Record an entry that a node writes to its conflict log."""
        entry = decode_entry(name, data)
        (loser,) = entry.loser.versions
        if is_mergeable(loser.write_id):
            message = f"node {node} logs {brief_version(loser)}, which an update wrote, as a loser"
            self._fail("1-update-never-loses", entry.key, message)
        self._logged.setdefault(node, set()).add((entry.time_ms, entry.key, loser.dot))
        if entry.rule == CROWDED_OUT:  # logged in the batch that removes it
            self._write_outcomes.note_gone(loser.write_id, WriteOutcomes.SETTLED)
            self._note_came(node, entry.key, (loser,))  # it may have arrived in this turn

    def _note_crowded_out(
        self, node: NodeNumber, key: StorageKey, version: Version, old: Record, new: Record
    ) -> None:
        """Recognise a sibling evicted by a write whose log entry conflict resolution just wrote."""
        logged = self._logged.get(node, ())
        for other in new.versions:
            is_new = other not in old.versions
            if is_new and (wall_ms(other.timestamp), key, version.dot) in logged:
                self._write_outcomes.note_gone(version.write_id, WriteOutcomes.SETTLED)

    def on_start(self, node: NodeNumber) -> None:
        """Reset the state of a starting node, whose unsynced floors may be lost."""
        self._floors.pop(node, None)
        self._logged.pop(node, None)

    def on_begun(self, node: NodeNumber) -> None:
        """Handle a node that has started. If it is unproven, it has discarded its floors."""
        self._gone.discard(node)
        self._note_unknown(node)

    def on_gone(self, node: NodeNumber) -> None:
        """Handle the loss of a machine and its floors."""
        self._gone.add(node)
        self._note_unknown(node)

    def _note_unknown(self, node: NodeNumber) -> None:
        """After a node discards floors, record the reaped contexts that no replica now covers.

        The cluster has forgotten these deletes: docs/internals/anti-entropy.md, "Known limits".
        """
        for key, context in self.reaped.items():
            owners = self._cluster.owners(key)
            if node in owners and not any(self._knows(owner, key, context) for owner in owners):
                self.unknown[key] = context

    def _knows(self, node: NodeNumber, key: StorageKey, context: Context) -> bool:
        """Return whether a node's floors cover a context. A node that is merely down counts."""
        incarnation = self._cluster.hosts[node].incarnation
        if incarnation is None:
            return node not in self._gone
        partition = incarnation.replica.trees.partition_of(key)
        return not incarnation.replica.node_clock.lacks(partition, context)

    def on_floors(
        self, node: NodeNumber, entries: dict[bytes, bytes | None], engine: Reader
    ) -> None:
        """Check the node clock entries that a node writes."""
        known = self._floors.setdefault(node, {})
        is_any_lower = False
        for name, data in entries.items():
            old = known.get(name) or engine.multi_get(Family.FLOORS, (name,))[0]
            if data is None:
                known.pop(name, None)
            else:
                known[name] = data
            if isinstance(old, bytes) and (data is None or _floor_of(data) < _floor_of(old)):
                self._on_lowered(node, name, old)
                is_any_lower = True
        if is_any_lower:
            self._note_unknown(node)
        if (incarnation := self._cluster.hosts[node].incarnation) is not None:
            self._drops[incarnation.replica.actor] = _clock_resets(incarnation.replica)

    def _on_lowered(self, node: NodeNumber, name: bytes, old: bytes) -> None:
        partition, actor = int.from_bytes(name[:4], "big"), int.from_bytes(name[4:], "big")
        dropped = self._dropped.setdefault((node, partition), {})
        incarnation = self._cluster.hosts[node].incarnation
        if actor not in dropped and incarnation is not None:
            replica = incarnation.replica
            if _clock_resets(replica) == self._drops.get(replica.actor, 0):
                message = f"node {node} lowers a floor of partition {partition}, and dropped none"
                self._judge.fail("4-seen-never-shrinks", None, message)
        dropped[actor] = max(_highest_of(old), dropped.get(actor, 0))

    def on_removed(self, node: NodeNumber, key: StorageKey, old: Record | None) -> None:
        """Check a replica's removal of a record."""
        if old is None or not old.versions:
            return
        if node not in self._cluster.holders(key, node):  # the keyspace's n was lowered
            writes = {each: self._judge.writes_by_id.get(each.write_id) for each in old.versions}
            # A write in flight is acknowledged only once the remaining replicas have it.
            done = [each for each, write in writes.items() if write and write.outcome == OK]
            self.on_given_up(node, key, old._replace(versions=tuple(done)), counts_hints=True)
            return
        if not self.has_floor_seen(node, key, old.context):
            seen = brief_context(old.context)
            self._fail("4-seen-never-shrinks", key, f"node {node} no longer knows {seen}")
        gone = [self._write_outcomes.is_gone(version.write_id) for version in old.versions]
        if not all(gone):
            if all(self._is_absence(version) for version in old.versions):
                self._check_proof(node, key, old)
            else:
                nothing = old._replace(versions=(), votes=())
                for version in old.versions:
                    self._check_vanished(node, f"node {node}", key, version, nothing)
        for version in old.versions:
            self._write_outcomes.note_gone(version.write_id, WriteOutcomes.REAPED)
        self._note_came(node, key, old.versions)  # Their trace supersedes older writes.
        self.reaped[key] = join(self.reaped.get(key, NOTHING_SEEN), old.context)

    def on_given_up(
        self, node: NodeNumber, key: StorageKey, old: Record, *, counts_hints: bool = False
    ) -> None:
        """Check that a former replica removes a key only when w current replicas have its data.

        With `counts_hints`, a hint counts for its replica in a sloppy keyspace, as it did when the
        write was acknowledged.
        """
        counts_hints &= self._cluster.keyspace_of(key).sloppy
        if node in self._cluster.holders(key, node):
            self._fail("10-former-owners-keep", key, f"node {node} gives up what it owns")
        owners = self._cluster.rows(key, node)[0]
        needs = [(owners, min(self._cluster.keyspace_of(key).w, len(owners)))]
        needs.append(self._cluster.watch.levels.near(key, node))
        for version, (owners, w) in product(old.versions, needs):
            attempts = [*self._write_outcomes.dots.get(version.write_id, (version.dot,))]
            slots = sum(
                self._has_any(node, owner, key, version, attempts)
                or (counts_hints and self._stores.has_handed(owner, key, attempts))
                for owner in owners
            )
            if slots < w:
                message = f"node {node} gives up {brief_version(version)}"
                self._fail(
                    "10-former-owners-keep", key, f"{message}, which fewer than {w} owners have"
                )

    def on_hint(
        self, node: NodeNumber, owner: NodeNumber, key: StorageKey, old: Record | None, new: Record
    ) -> None:
        """Check a fallback node's new hint for a replica against the old one."""
        self._check_versions(key, new)
        self._check_votes(node, key, old, new)
        for version in old.versions if old is not None else ():
            if version not in new.versions:
                where = f"the hint of node {node} for node {owner}"
                self._check_vanished(node, where, key, version, new)

    def on_hint_removed(
        self, node: NodeNumber, owner: NodeNumber, key: StorageKey, old: Record | None, w: int
    ) -> None:
        """Check a fallback node's deletion of a hint."""
        for version in old.versions if old is not None else ():
            owners = self._active_holders(key, node)
            targets = [owner] if owner in owners else list(owners)
            if all(self._has_taken(node, target, key, version) for target in targets):
                continue
            needs = ((owners, w), self._cluster.watch.levels.near(key, node))
            if all(
                sum(self._has_taken(node, one, key, version) for one in row) >= k
                for row, k in needs
            ):
                continue
            message = f"node {node} deletes its hint for node {owner}, which has not stored"
            self._fail("1-hint-kept", key, f"{message} {brief_version(version)} durably")

    # ---- rules -----------------------------------------------------------------------------

    def has_floor_seen(self, node: NodeNumber, key: StorageKey, context: Context) -> bool:
        """Return whether a node's floors cover a context, or are known to be incomplete.

        This is only for judging the node's own changes. It is no evidence for another node.
        """
        incarnation = self._cluster.hosts[node].incarnation
        if incarnation is None:
            return False
        replica = incarnation.replica
        partition = replica.trees.partition_of(key)
        is_catching_up = replica.proofs.unproven_generation(partition)
        if is_catching_up or self._is_dropped(node, partition, replica):
            return True  # exchanges that began after the loss will restore them
        single = all(replica.node_clock.has_seen(partition, dot) for dot in context.dots)
        return single and not replica.node_clock.lacks(partition, Context(context.vector))

    def could_have_reported(
        self, node: NodeNumber, key: StorageKey, context: Context, *, to: NodeNumber
    ) -> bool:
        """Return whether the peer `to` may rely on a node's report that its floors cover a context.

        The floors must really have covered it. The report may have been sent just before the node
        died or lost its floors. An earlier state therefore counts, but only while the node is dead,
        that peer has not yet noticed its restart, or it is known to have lost its floors.
        """
        hosts = self._cluster.hosts
        transport = hosts[to].transport
        if not (
            hosts[node].incarnation is None
            or self.has_floor_seen(node, key, context)
            or (transport is not None and transport.has_missed_end_of(node))
        ):
            return False
        return self._judge.node_clock.has_ever_seen(node, key, context)

    def has_discarded(self, node: NodeNumber, key: StorageKey, dot: Dot) -> bool:
        """Return whether a node was seen to discard a node clock entry that had reached a dot."""
        before = self._dropped.get((node, self._cluster.partition_of(key)), {})
        return before.get(dot.actor, 0) >= dot.counter

    def _is_dropped(self, node: NodeNumber, partition: Partition, replica: Replica) -> bool:
        """Return whether a node's floors are still below those that it discarded."""
        before = self._dropped.get((node, partition))
        if before is None:
            return False
        if any(replica.node_clock.floor(partition, actor) < top for actor, top in before.items()):
            return True
        del self._dropped[node, partition]
        return False

    def _check_versions(self, key: StorageKey, record: Record) -> None:
        try:
            check(record)
        except AssertionError as error:
            self._fail("3-records-are-in-order", key, str(error))
        partition = partition_of_key(key, self._cluster.topology.partition_bits)
        for version in record.versions:
            self._write_outcomes.note_version(key, version)
            newest = self._newest_plain.get(key)
            if not version.is_explicit and (newest is None or newest.timestamp < version.timestamp):
                self._newest_plain[key] = version
            known = self._payloads.setdefault((partition, version.dot), (key, version.checksum))
            if known != (key, version.checksum):
                self._fail("3-one-payload-a-dot", key, f"{version.dot} names two payloads")
            write = self._judge.writes_by_id.get(version.write_id)
            if write is not None and write.outcome == NOT_APPLIED:
                message = f"{brief_version(version)} is stored"
                self._fail("6-not-applied-unseen", key, f"{message}, and was called not applied")

    def _check_revived(self, node: NodeNumber, key: StorageKey, old: Record, new: Record) -> None:
        held = {version.dot for version in old.versions}
        for version in new.versions:
            if version.dot not in held and covers(old.context, version.dot):
                message = (
                    f"{brief_version(version)} had been superseded at node {node}, and is back"
                )
                self._fail("4-superseded-stays-so", key, message)

    def _check_fence(self, node: NodeNumber, key: StorageKey, old: Record, new: Record) -> None:
        """Check that a prune applies to exactly the record that the replica had reported."""
        prune = self._prunes.get((node, key))
        if prune is None or new.context != old.context:
            return
        gone = {version.dot for version in old.versions if version not in new.versions}
        if (
            not gone
            or not gone <= {*prune.losers}
            or len(old.versions) - len(gone) != len(new.versions)
        ):
            return
        if digest(encode(key, old)) != prune.fence.digest:
            message = f"node {node} prunes {brief_record(old)}"
            self._fail("1-pruned-as-told", key, f"{message}, which it had not told of as that")

    def _check_vanished(
        self, node: NodeNumber, where: str, key: StorageKey, version: Version, new: Record
    ) -> None:
        self._judge.note_mistimed(node, version, new)
        ahead = self._ahead_of(key, version)
        for other in new.versions:
            if other.write_id == version.write_id:
                return  # a duplicate of it remains
            # Record this even if it has a successor already, which may be lost with a log.
            if self._supersedes(other, version, ahead):
                self._write_outcomes.note_gone(version.write_id, other.write_id)
        self._note_late(node, key, version, ahead)
        for heir in ahead.values():
            self._write_outcomes.note_gone(version.write_id, heir)  # another attempt was replaced
        logs = self._stores.logged.get((key, version.write_id), {})
        w = self._cluster.keyspace_of(key).w
        if len(logs) >= w:
            self._write_outcomes.note_gone(version.write_id, WriteOutcomes.SETTLED)
        if self._write_outcomes.is_gone(version.write_id):
            return
        if self._was_replaced_unmet(key, version, new):
            return
        message = f"{brief_version(version)} vanishes from {where}: nothing there supersedes it"
        if logs:
            logged = f"it is in the conflict log of {list(logs)} alone, not of {w} owners"
            self._fail("1-logged-before-pruned", key, f"{message}, and {logged}")
        self._fail("1-nothing-vanishes", key, message)

    def _was_replaced_unmet(self, key: StorageKey, version: Version, new: Record) -> bool:
        """Return whether a version's successor was itself replaced before any store had both."""
        for heir in self._write_outcomes.written(key):
            dots = self._write_outcomes.dots.get(heir, ())
            is_gone = self._write_outcomes.is_gone(heir) or any(
                covers(new.context, dot) for dot in dots
            )
            if is_gone and self._was_shown(heir, version):
                self._write_outcomes.note_gone(version.write_id, heir)
                return True
        return False

    def _note_late(
        self, node: NodeNumber, key: StorageKey, version: Version, ahead: Collection[Dot]
    ) -> None:
        """Account for a late attempt that superseded this version and was then dropped itself."""
        write_outcomes, gone = self._write_outcomes, version.write_id
        for other in self._came.get((node, key), ()):
            if write_outcomes.is_gone(other.write_id) and self._supersedes(other, version, ahead):
                write_outcomes.note_gone(gone, other.write_id)
        # Reads merge hints as the replicas will, so a plain put in a hint supersedes too.
        newest = self._newest_plain.get(key)
        if (
            newest is None
            or write_outcomes.is_gone(gone)
            or not self._cluster.keyspace_of(key).sloppy
        ):
            return
        if self._supersedes(newest, version, ahead):
            write_outcomes.note_gone(gone, newest.write_id)

    def _ahead_of(self, key: StorageKey, version: Version) -> dict[Dot, bytes]:
        """Return the versions that replace this one by write id, unless their writer was denied it.

        A writer was denied a version if its read hid that version as a losing sibling.
        """
        dots = self._write_outcomes.dots.get(version.write_id, {version.dot: None})
        heirs = self._write_outcomes.ahead_of(key, identity_of(version))
        return {
            dot: heir
            for dot, heir in heirs.items()
            if (write := self._judge.writes_by_id.get(heir)) is None
            or write.unseen.isdisjoint(dots)
        }

    def _supersedes(self, other: Version, version: Version, ahead: Collection[Dot]) -> bool:
        """Return whether `other` supersedes `version`.

        `ahead` has the dots that replace `version` by write id: later puts of the same client, and
        writes that replaced another attempt of it.
        """
        if not other.is_explicit and other.timestamp > version.timestamp:
            return True
        return other.dot in ahead or self._was_shown(other.write_id, version)

    def _was_shown(self, write_id: bytes, version: Version) -> bool:
        """Return whether a write's caller had read any attempt of this version's write."""
        write = self._judge.writes_by_id.get(write_id)
        if write is None:
            return False
        dots = self._write_outcomes.dots[version.write_id]
        return any(covers(write.seen, dot) and dot not in write.unseen for dot in dots)

    def _check_proof(self, node: NodeNumber, key: StorageKey, old: Record) -> None:
        for owner in self._active_holders(key, node):
            if not self.could_have_reported(owner, key, old.context, to=node):
                message = f"node {node} reaps what the floors of node {owner} do not cover:"
                self._fail("2-reaped-with-proof", key, f"{message} {brief_context(old.context)}")

    def _active_holders(self, key: StorageKey, node: NodeNumber) -> Sequence[NodeNumber]:
        """Return a key's replicas, without those that are expelled in a node's epoch.

        The node's own copy of the topology does not count as evidence of an expulsion.
        """
        holders = self._cluster.holders(key, node)
        incarnation = self._cluster.hosts[node].incarnation
        if incarnation is None:
            return holders
        agreed = self._cluster.epochs.get(incarnation.topology.epoch, self._cluster.born)
        expelled = {member.number for member in agreed.members if member.is_expelled}
        return [each for each in holders if each not in expelled] or holders

    def _is_absence(self, version: Version) -> bool:
        now_ms = self._cluster.wall_ms + self._judge.lead_ms
        return version.is_absence(now_ms)

    def _check_votes(
        self, node: NodeNumber, key: StorageKey, old: Record | None, new: Record
    ) -> None:
        for vote in new.votes:
            cast = (key, vote.owner, vote.dot)
            if cast in self._cast:
                continue
            if not self._may_vote(vote.owner, key, new, vote.dot):
                message = f"a vote of node {vote.owner} for {brief_dot(vote.dot)} appears at {node}"
                self._fail("5-votes-are-facts", key, f"{message}: it was never cast")
            self._cast.add(cast)
        if old is None or not old.votes or old.votes == new.votes:
            return
        alive = {version.dot for version in new.versions}
        for vote in old.votes:
            if vote.dot in alive and vote not in new.votes:
                message = (
                    f"the vote of node {vote.owner} for {brief_dot(vote.dot)} is gone at {node}"
                )
                self._fail("5-votes-are-facts", key, message)

    def _may_vote(self, node: NodeNumber, key: StorageKey, record: Record, dot: Dot) -> bool:
        if self.issuers.get(dot.actor) == node:
            return True
        offered = self._offered.get((node, key), ())
        if dot in offered:
            return True
        for version in record.versions:
            if version.dot == dot and version.write_id in offered:
                return True
            if version.dot == dot and is_touched(
                version.extension
            ):  # a touched version inherits the write's votes
                return any(one in offered for one in self._write_outcomes.dots[version.write_id])
        return False

    def _has_any(
        self,
        node: NodeNumber,
        owner: NodeNumber,
        key: StorageKey,
        version: Version,
        attempts: Sequence[Dot],
    ) -> bool:
        """Return whether a replica has any attempt of a write."""
        has_one = self._stores.has_durable(owner, key, attempts)
        return has_one or self._has_taken(node, owner, key, version)

    def _has_taken(
        self, node: NodeNumber, owner: NodeNumber, key: StorageKey, version: Version
    ) -> bool:
        if self._stores.has_durable(owner, key, [version.dot]):
            return True
        # A version that was superseded before it arrived is only in the node clock.
        if not self.could_have_reported(owner, key, one_dot(version.dot), to=node):
            return False
        self._note_late(owner, key, version, self._ahead_of(key, version))
        return self._write_outcomes.is_gone(version.write_id)

    def _fail(self, name: str, key: StorageKey, message: str) -> None:
        self._judge.fail(name, key, message)


def _clock_resets(replica: Replica) -> int:
    """Return how often an incarnation has discarded the node clock of any partition."""
    return sum(map(replica.node_clock.drops_of, range(replica.topology.partitions)))


def _floor_of(entry: bytes) -> int:
    """Return the floor of an encoded node clock entry."""
    return int.from_bytes(entry[1:9], "little")


def _highest_of(entry: bytes) -> int:
    """Return the highest counter in an encoded node clock entry."""
    return int.from_bytes(entry[-8:], "little")


def loser_of(name: bytes, value: bytes) -> tuple[StorageKey, bytes]:
    """Return the key of a conflict log's entry, and the write id of the version that lost."""
    entry = decode_entry(name, value)
    return entry.key, entry.loser.versions[0].write_id


def hint_of(name: bytes, value: bytes) -> tuple[NodeNumber, StorageKey, Record, int]:
    """Return a stored hint's target replica, key, record and w."""
    owner, key = split_hint_key(name)
    hint = decode_hint(value)
    return owner, key, decode(key, hint.record), hint.w

"""The steps that evict one key, for each kind of value.

A removal is a generator of steps (kvnode.core.jobs.eviction.requests). All writes are ordinary
deletes. A removal can be abandoned at any step, because the counts of live bytes still show the
members or parts that it has left.

Invariant: a key is deleted only under its latches, and so never during a Redis command.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from kvnode.core.base.batch import Family
from kvnode.core.jobs.eviction.leaders import Leaders
from kvnode.core.jobs.eviction.protection import is_protected
from kvnode.core.jobs.eviction.recency import Recency
from kvnode.core.jobs.eviction.requests import Postponed, Requests, Write, client_id
from kvnode.core.jobs.eviction.sampling import Candidate, written_ms
from kvnode.core.keys import StorageKey, called, encode_key, is_plain, members_of
from kvnode.core.messages.background import Victim
from kvnode.core.replica.large_values import large_values_in
from kvnode.core.replica.record_sizes import value_size
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.core.tasks.steps import Steps
from kvnode.core.versions.dvvset import NOTHING_SEEN, Record, covers
from kvnode.core.versions.fills import superseded_below
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import (
    has_header,
    is_absence,
    ruling_proposal,
    type_of,
    visible,
)
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.put import Delete
from kvproto.formats.conditional import (
    Action,
    Condition,
    ConditionalRequest,
    Verdict,
    decode_result,
)
from kvproto.formats.parts import card_of

DELETES_PER_STEP = 64
"""The number of members or parts that are deleted together. More take further steps."""
PARTS_DELAY_US = 1_000_000
"""How long the parts of a large value outlast it, so that the reads in progress can finish."""
_LEADER_US = 3_000_000
"""How long the other replicas leave the removal of such parts to the key's leader."""
_SWEEP_REST_US = 2_000_000
"""The pause between two removals of one key's dead members. Each reads all its tombstones."""
_POLLS_US = tuple(10_000 << doublings for doublings in range(8))
"""The pauses between the checks for a delete that another node is expected to make."""


def _is_changed(before: Record, current: Record) -> bool:
    """Return whether a record has a write that `before`, which may be a quorum's, lacks."""
    return not all(covers(before.context, version.dot) for version in current.versions)


class Remover:
    """Creates the removals of one keyspace's keys."""

    __slots__ = (
        "_are_all_up", "_keyspace", "_leaders", "_on_evicted", "_recency", "_replica", "_requests",
    )  # fmt: skip

    def __init__(
        self,
        replica: Replica,
        keyspace: Keyspace,
        requests: Requests,
        recency: Recency,
        leaders: Leaders,
        on_evicted: Callable[[StorageKey], None],
        *,
        are_all_up: bool,
    ) -> None:
        self._are_all_up, self._leaders = are_all_up, leaders
        self._replica, self._keyspace = replica, keyspace
        self._requests, self._recency, self._on_evicted = requests, recency, on_evicted

    def remove(self, candidate: Candidate) -> Steps[None]:
        """Evict a key, unless it has been used since it was sampled."""
        key = candidate.key
        record = yield from self._requests.local_read(key)
        if is_absence(record, self._replica.wall_ms):
            if has_header(record):
                yield from self._remove_members(key)
            elif not is_absence(record, 0):  # It has expired, but still takes memory.
                yield from self._evict(key, record, candidate.size)
        elif written_ms(record) <= candidate.used_ms and not self.is_read_again(candidate):
            yield from self._evict(key, record, candidate.size)

    def is_read_again(self, candidate: Candidate) -> bool:
        """Return whether a read since the sample saves a key. No read saves an oversized key."""
        used_ms, key, size = candidate
        return 0 < used_ms < self._recency.read_ms(key) and size <= self._keyspace.max_bytes

    def remove_oversized(self, key: StorageKey) -> Steps[None]:
        """Evict a value if it exceeds the whole limit."""
        record = yield from self._requests.local_read(key)
        if is_absence(record, self._replica.wall_ms):
            return
        size = len(called(key)) + max(value_size(key, each.value) for each in record.versions)
        if size > self._keyspace.max_bytes:
            yield from self._evict(key, record, size)

    def remove_requested(self, victim: Victim) -> Steps[None]:
        """Evict a key as its leader, unless this node has a later write than the requester."""
        record = yield from self._requests.local_read(victim.key)
        if not is_absence(record, 0) and written_ms(record) <= victim.written_ms:
            yield from self._remove_key(victim.key, record)

    def _evict(self, key: StorageKey, record: Record, size: int) -> Steps[None]:
        """Have a key evicted by its leader, and end only when its space on this node is free."""
        if is_protected(record, self._replica.wall_ms):
            return
        requested, read_ms = None, self._recency.read_ms(key)
        for delay_us in _POLLS_US:
            if (leader := self._leaders.of(key, self._keyspace)) == self._replica.number:
                break
            if leader != requested:
                self._leaders.request(requested := leader, Victim(key, written_ms(record), size))
            if (yield from self._changes(key, record, delay_us)):
                if has_header(record):
                    yield from self._remove_members(key)
                return
        # This node is the leader, or the leader lacks this record or has not got the request.
        if not self.is_read_again(Candidate(max(read_ms, written_ms(record)), key, size)):
            yield from self._remove_key(key, record)

    def _changes(self, key: StorageKey, record: Record, delay_us: int) -> Steps[bool]:
        """Return whether the local record has been written after a delay."""
        yield self._requests.pause(delay_us)
        current = yield from self._requests.local_read(key)
        return current.versions != record.versions

    def _remove_key(self, key: StorageKey, record: Record) -> Steps[None]:
        if is_protected(record, self._replica.wall_ms):
            return
        try:
            if (yield from self._delete(key, record)):
                self._report(key, record)
        except Postponed:
            # A delete that has timed out still spreads from this replica, and is not made again.
            current = yield from self._requests.local_read(key)
            if self._has_own_delete(record, current):
                self._report(key, record)
            raise
        if has_header(record):
            yield from self._remove_members(key)

    def _report(self, key: StorageKey, deleted: Record) -> None:
        """Report an eviction, unless the value has expired, which the replicas then report."""
        if not is_absence(deleted, self._replica.wall_ms):
            self._on_evicted(key)

    def _has_own_delete(self, before: Record, current: Record) -> bool:
        """Return whether a key has become absent through a plain delete of this evictor."""
        return is_absence(current, 0) and any(
            each.write_id.startswith(client_id(self._replica))
            and not (covers(before.context, each.dot) or is_proposal(each.extension))
            for each in current.versions
        )

    def _delete(self, key: StorageKey, record: Record) -> Steps[bool]:
        """Delete a key between two Redis commands, unless one of them has changed its record.

        Returns False if the delete has met a newer write, which stays.
        """
        if not is_plain(key):  # Commands use no entries of collections.
            return (yield from self._delete_unused(key, record))
        steps = self._delete_unchanged(key, record)
        return (yield from self._requests.latched(self._keyspace, key, steps))

    def _delete_unchanged(self, key: StorageKey, record: Record) -> Steps[bool]:
        if _is_changed(record, (yield from self._requests.local_read(key))):
            raise Postponed(_POLLS_US[0])
        return (yield from self._delete_unused(key, record))

    def _delete_unused(self, key: StorageKey, record: Record) -> Steps[bool]:
        write = self._delete_of(key, record)
        if type_of(record).is_convergent:
            # The delete of a CRDT also removes the updates that this replica has missed.
            current = yield from self._requests.quorum_read(self._keyspace, key)
            if current.versions != record.versions:
                raise Postponed
        (result,) = yield from self._requests.write(self._keyspace, [write])
        # Any Paxos round removes a value that has expired, although the condition then fails.
        must_win = type(write.operation) is Conditional
        must_win = must_win and not is_absence(record, self._replica.wall_ms)
        if must_win and decode_result(result.number).verdict is not Verdict.WON:
            raise Postponed
        if type(write.operation) is Delete and write.operation.is_explicit:
            # Such a delete reports no newer write, but it brings that write to this replica.
            current = yield from self._requests.local_read(key)
            return is_absence(current, 0)
        return result.newer <= write.timestamp

    def _delete_of(self, key: StorageKey, record: Record) -> Write:
        """Return the delete that removes the versions of `record`."""
        newest = max(record.versions, key=lambda version: version.timestamp)
        is_register = len(record.versions) == 1 and is_proposal(newest.extension)
        if proposal := newest if is_register else ruling_proposal(record):
            # A plain delete would drop the receipts, and an exclusive writer could overlook it.
            request = ConditionalRequest(
                Action.DELETE, Condition.VERSION, version=proposal.timestamp, is_first=True,
                is_raw=True,
            )  # fmt: skip
            return Write(key, Conditional.of(request), NOTHING_SEEN, self._now())
        if type_of(record).is_convergent:
            return Write(key, Delete(), record.context, max(self._now(), newest.timestamp + 1))
        # With the value's own timestamp, the tombstone supersedes just what the value did, and is
        # older than any later write.
        below = superseded_below(newest)
        return Write(key, Delete(not below), record.context, below or newest.timestamp)

    def _now(self) -> int:
        return self._replica.clock.tick(self._replica.wall_ms)

    # ---- typed keys ----------------------------------------------------------------------

    def remove_dead_members(self, key: StorageKey) -> Steps[None]:
        """Delete the members that a key's delete, replacement or expiry has left behind."""
        if self._leaders.of(key, self._keyspace) == self._replica.number:
            with suppress(Postponed):
                # This read also repairs a replica that has missed the delete.
                record = yield from self._requests.quorum_read(self._keyspace, key)
                if is_absence(record, self._replica.wall_ms):
                    yield from self._remove_members(key)
                elif has_header(record):
                    yield from self._delete_members(key, record)
        yield self._requests.pause(_SWEEP_REST_US)

    def _remove_members(self, key: StorageKey) -> Steps[None]:
        """Delete the members of an absent key. The cleanup job would wait for all nodes."""
        record = yield from self._requests.local_read(key)
        if not (is_absence(record, self._replica.wall_ms) and has_header(record)):
            return
        if COUNTER.state_of(record.versions).ruling_header():
            # The key has only expired or been emptied, so its watermark is not final.
            yield from self._delete(key, record)
            record = yield from self._requests.local_read(key)
        if (yield from self._delete_members(key, record)):
            raise Postponed  # The next add, or the cleanup job, gives the key its type again.

    def _delete_members(self, key: StorageKey, record: Record) -> Steps[bool]:
        """Delete the members up to a key's last delete, and return whether it has newer ones."""
        watermark = COUNTER.state_of(record.versions).full_header().cleared
        (start, end), has_survivors = members_of(key), False
        while True:
            page = self._requests.runner.store.scan(Family.RECORDS, start, end, DELETES_PER_STEP)
            deletes = []
            for stored, data in page.pairs:
                name = StorageKey(stored)
                try:
                    member = decode(name, data)
                except DamagedRecord:
                    continue  # The scrub or a read will have the record repaired.
                if not is_absence(member, 0):
                    if all(version.timestamp <= watermark for version in visible(member, 0)):
                        deletes.append(Write(name, Delete(), member.context, watermark))
                    else:
                        has_survivors = True
            yield from self._requests.write(self._keyspace, deletes)
            if page.next is None:
                return has_survivors
            start = page.next

    # ---- large values --------------------------------------------------------------------

    def remove_parts(self, key: StorageKey, name: bytes) -> Steps[None]:
        """Delete the parts of a large value that a key no longer holds. `name` is their card's."""
        is_leader = self._leaders.of(key, self._keyspace) == self._replica.number
        yield self._requests.pause(PARTS_DELAY_US if is_leader else PARTS_DELAY_US + _LEADER_US)
        stored = yield from self._requests.quorum_read(self._keyspace, self._key(name))
        card = next(filter(None, (card_of(version.value) for version in stored.versions)), None)
        if card is None:
            return
        # A cache must be able to free space while another region is away.
        level = Consistency.EACH if self._are_all_up else None
        record = yield from self._requests.quorum_read(self._keyspace, key, level)
        if (value := large_values_in(key, record).get(name)) is not None:
            if value.expires_ms > self._replica.wall_ms:
                return  # Another write has stored the same manifest, or has renewed it.
            yield from self._delete(key, record)  # A late touch must not bring it back.
            raise Postponed(_POLLS_US[0])
        for keys in (card.parts(name), iter([name])):
            while some := [*islice(keys, DELETES_PER_STEP)]:
                deletes = [Write(self._key(k), Delete(), NOTHING_SEEN, self._now()) for k in some]
                yield from self._requests.write(self._keyspace, deletes)

    def _key(self, key: bytes) -> StorageKey:
        return encode_key(self._keyspace.name, key, generation=self._keyspace.generation)

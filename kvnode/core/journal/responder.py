"""Responds to requests for this node's journal entries, and for its copies of other journals.

Invariants:
- A response covers every write that this node had acknowledged when the request arrived, and is
  held until those writes are durable. A crash therefore never reuses a position that a consumer
  has seen, even in a keyspace with periodic durability.
- A subscription begins at the response's `end`, so no entry falls between the two.
- The journal is served only after the node has met a peer, which would have reported that the store
  was wiped or is an old copy. A new member may have to meet all of its peers
  (kvnode.core.replica.journal_origin).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.batch import Family
from kvnode.core.jobs.runner import Runner, TaskGroup
from kvnode.core.jobs.steps import without_waiting
from kvnode.core.journal.subscriptions import Subscriptions, is_in_shard
from kvnode.core.journal_messages import (
    JournalEntry,
    JournalRequest,
    JournalResponse,
    JournalSource,
)
from kvnode.core.keys import keyspace_of_head
from kvnode.core.messages import Instant, NodeNumber, Outbox, Status
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import blocks_after, decode_block, last_position
from kvnode.core.replica.replica import Replica

READ_BLOCKS = 512
"""The most blocks that one request reads. The consumer continues with another request."""
DECODED_BYTES = 1 << 18
"""A response ends once blocks of this size have been decoded for it."""
READS_MAX = 4_096
"""The most requests that may wait for the store. Further ones are refused."""


class JournalResponder:
    """Reads the journal for the coordinators of change feed calls, and wakes those that wait."""

    __slots__ = ("_reads", "_replica", "_runner", "has_met_peer", "subscriptions")

    def __init__(self, replica: Replica, runner: Runner) -> None:
        self._replica, self._runner = replica, runner
        self.has_met_peer = False
        self.subscriptions = Subscriptions()
        self._reads: TaskGroup[object] = TaskGroup(runner)

    def on_request(self, sender: NodeNumber, request: JournalRequest, out: Outbox) -> None:
        """Respond to a request, in the first turn that has time for a scan."""
        if len(self._reads) >= READS_MAX:
            refusal = JournalResponse(request.id, Status.REFUSED_LOAD, member=request.member)
            out.send(sender, refusal)
        else:
            self._reads.start(object(), without_waiting(self._respond, sender, request))

    def _respond(self, sender: NodeNumber, request: JournalRequest) -> None:
        journal, now, out = self._replica.journal, self._runner.tick.now, self._runner.tick.out
        name, member = keyspace_of_head(request.filter.head), request.member
        source = JournalSource(member, request.journal_id, name)
        keyspace = journal.copy_of(source) if member else journal.keyspaces.get(name)
        refusal = self._refusal()
        if keyspace is None or refusal is not None:
            absent = Status.REFUSED_INVALID if member else Status.REFUSED_EPOCH
            out.send(sender, JournalResponse(request.id, refusal or absent, member=member))
            return
        will_wake = request.wake_ms > 0 and self.subscriptions.add(
            sender, request.filter, now, request.wake_ms
        )
        journal_id, end = (
            (source.journal_id, keyspace.last) if member else (journal.id, journal.end)
        )
        is_known = request.journal_id == journal_id and request.after <= end
        after = max(request.after if is_known else 0, keyspace.trimmed)
        entries, reached = self._read(request, keyspace, after)
        response = JournalResponse(
            request.id, Status.DONE, journal_id, keyspace.trimmed, end, journal.expired_until,
            tuple(entries), end if reached is None else reached, will_wake, member,
        )  # fmt: skip
        turn = self._replica.turn if journal.pending else journal.written_turn
        out.send(sender, response, durable=turn > self._replica.synced_turn)

    def _read(
        self, request: JournalRequest, keyspace: KeyspaceJournal, after: int
    ) -> tuple[list[JournalEntry], int | None]:
        """Return the entries after a position, and the last position examined or None for all."""
        if after >= keyspace.last:
            return [], None
        if not request.limit:
            return [], after
        page = self._runner.store.scan(
            Family.META, *blocks_after(keyspace.name, after), READ_BLOCKS
        )
        if not page.pairs:
            return [], None
        entries, reached = self._select(request, page.pairs, after)
        is_all_read = page.is_last and reached >= last_position(page.pairs[-1][0])
        return entries, None if is_all_read else reached

    def wake(self, now: Instant, out: Outbox) -> None:
        """Wake the nodes that wait for any of the entries which this turn adds."""
        for keys in self._replica.journal.pending.values():
            self.subscriptions.wake(keys, self._replica.topology.partition_bits, now, out)

    def _refusal(self) -> Status | None:
        is_alone = not self.has_met_peer and len(self._replica.topology.members) > 1
        if is_alone or not self._replica.journal.origin.is_confirmed:
            return Status.UNPROVEN
        return None

    def _select(
        self, request: JournalRequest, blocks: Sequence[tuple[bytes, bytes]], after: int
    ) -> tuple[list[JournalEntry], int]:
        """Return the matching entries after a position, and the last position examined."""
        wanted, bits = request.filter, self._replica.topology.partition_bits
        entries: list[JournalEntry] = []
        decoded, name = 0, b""
        for name, block in blocks:
            if block.find(wanted.head) < 0:
                continue
            for entry in decode_block(name, block):
                is_match = entry.position > after and entry.key.startswith(wanted.head, 8)
                if is_match and is_in_shard(entry.key, wanted, bits):
                    if len(entries) == request.limit:
                        return entries, entry.position - 1
                    entries.append(entry)
            decoded += len(block)
            if decoded >= DECODED_BYTES:
                break
        return entries, max(after, last_position(name))

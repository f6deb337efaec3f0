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

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import Page
from kvnode.core.jobs.journal.look_ahead import LookAhead, LookAheads
from kvnode.core.jobs.journal.subscriptions import Subscriptions, is_in_shard
from kvnode.core.keys import keyspace_of_head
from kvnode.core.messages.events import Instant, NodeNumber, Outbox, Status
from kvnode.core.messages.journal import (
    JournalEntry,
    JournalRequest,
    JournalResponse,
    JournalSource,
)
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_time, blocks_after, decode_block, last_position
from kvnode.core.replica.replica import Replica
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Sleep, Steps

READ_BLOCKS = 512
"""The most blocks that one response covers. The consumer continues with another request."""
DECODED_BYTES = 1 << 18
"""A response ends once blocks of this size have been decoded for it."""
LOOK_AHEAD_SCANS = 8
"""The most further scans for one request, which only find the entries that it can leave out."""
_LOOK_AHEAD_US = 100_000
"""A request that has waited this long for the store starts no further scan."""
READS_MAX = 4_096
"""The most requests that may wait for the store. Further ones are refused."""


class JournalResponder:
    """Reads the journal for the coordinators of change feed calls, and wakes those that wait."""

    __slots__ = ("_look_aheads", "_reads", "_replica", "_runner", "has_met_peer", "subscriptions")

    def __init__(self, replica: Replica, runner: Runner) -> None:
        self._replica, self._runner = replica, runner
        self._look_aheads = LookAheads()
        self.has_met_peer = False
        self.subscriptions = Subscriptions()
        self._reads: TaskGroup[object] = TaskGroup(runner)

    def on_request(self, sender: NodeNumber, request: JournalRequest, out: Outbox) -> None:
        """Respond to a request, beginning in the first turn that has time for a scan."""
        if len(self._reads) >= READS_MAX:
            refusal = JournalResponse(request.id, Status.REFUSED_LOAD, member=request.member)
            out.send(sender, refusal)
        else:
            self._reads.start(object(), self._respond(sender, request))

    def _respond(self, sender: NodeNumber, request: JournalRequest) -> Steps[None]:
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
        response = JournalResponse(
            request.id, Status.DONE, journal_id, keyspace.trimmed, end, journal.expired_until, (),
            after if after < keyspace.last else end, will_wake, member,
        )  # fmt: skip
        turn = self._replica.turn if journal.pending else journal.written_turn
        if after < keyspace.last and request.limit:
            response = yield from self._with_entries(request, keyspace, response)
        self._runner.tick.out.send(sender, response, durable=turn > self._replica.synced_turn)

    def _with_entries(
        self, request: JournalRequest, keyspace: KeyspaceJournal, response: JournalResponse
    ) -> Steps[JournalResponse]:
        """Add the entries after `response.reached`, without those that later ones supersede."""
        store, last = self._runner.store, keyspace.last
        stop, _ = blocks_after(keyspace.name, last)
        ends_at = self._runner.tick.now + _LOOK_AHEAD_US
        ahead = self._look_aheads.take(keyspace, request.filter, response.reached)

        def scan(after: int) -> Page:
            page = store.scan(Family.META, blocks_after(keyspace.name, after)[0], stop, READ_BLOCKS)
            ahead.add(page.pairs, self._replica.topology.partition_bits, DECODED_BYTES)
            return page

        first = page = scan(response.reached)
        for _ in range(LOOK_AHEAD_SCANS):
            is_useful = page.pairs and ahead.latest and ahead.reached < last
            if not is_useful or self._runner.tick.now >= ends_at:
                break
            yield Sleep()
            if self._replica.journal.find(keyspace.name) is not keyspace:
                return JournalResponse(request.id, Status.ABSTAINED, member=request.member)
            page = scan(ahead.reached)
        response = self._select(request, response, first, ahead)
        self._look_aheads.keep(ahead, response.reached)
        return response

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
        self, request: JournalRequest, response: JournalResponse, page: Page, ahead: LookAhead
    ) -> JournalResponse:
        """Return the response with the matching entries of a page that are still needed."""
        wanted, bits = request.filter, self._replica.topology.partition_bits
        entries: list[JournalEntry] = []
        decoded, reached, time = 0, response.reached, 0
        for name, block in page.pairs:
            if decoded >= DECODED_BYTES:
                break
            if block.find(wanted.head) >= 0:
                for entry in decode_block(name, block):
                    is_match = entry.position > reached and entry.key.startswith(wanted.head, 8)
                    if not (is_match and is_in_shard(entry.key, wanted, bits)):
                        continue
                    is_kept = request.keeps_expiries and entry.expired_ms
                    if not is_kept and ahead.is_superseded(entry, response.end):
                        continue
                    if len(entries) == request.limit:
                        return response._replace(
                            entries=tuple(entries),
                            reached=entry.position - 1,
                            reached_time=entries[-1].time,
                        )
                    entries.append(entry)
                decoded += len(block)
            reached, time = max(reached, last_position(name)), block_time(block)
        else:
            if page.is_last:
                reached, time = response.end, 0
        return response._replace(entries=tuple(entries), reached=reached, reached_time=time)

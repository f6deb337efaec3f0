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
from dataclasses import dataclass

from kvnode.core.batch import Family, is_end
from kvnode.core.journal.look_ahead import LookAhead, LookAheads
from kvnode.core.journal.subscriptions import Subscriptions, is_in_shard
from kvnode.core.journal_messages import (
    JournalEntry,
    JournalRequest,
    JournalResponse,
    JournalSource,
)
from kvnode.core.keys import keyspace_of_head
from kvnode.core.messages import Instant, NodeNumber, Outbox, Scan, Scanned, Status
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_time, blocks_after, decode_block, last_position
from kvnode.core.replica.replica import Replica
from kvnode.core.request_ids import CLIENT_SCAN_TAG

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


@dataclass(slots=True)
class _JournalRead:
    """A request that waits for the store, and the journal as it was when the request arrived."""

    sender: NodeNumber
    request: JournalRequest
    keyspace: KeyspaceJournal
    response: JournalResponse
    """The response without entries. Its `reached` is the position after which to read."""
    turn: int
    """The turn that must be durable before the response leaves."""
    arrived_at: Instant
    last: int
    """The position of the keyspace's last entry."""
    scans: int = 0
    blocks: Sequence[tuple[bytes, bytes]] = ()
    """The result of the first scan."""
    has_all_blocks: bool = False
    ahead: LookAhead | None = None


class JournalResponder:
    """Reads the journal for the coordinators of change feed calls, and wakes those that wait."""

    __slots__ = ("_look_aheads", "_replica", "has_met_peer", "reads", "subscriptions")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._look_aheads = LookAheads()
        self.has_met_peer = False
        self.subscriptions = Subscriptions()
        self.reads: dict[int, _JournalRead] = {}
        """The requests that wait for the store, by the ids of their scans."""

    def on_request(
        self, sender: NodeNumber, request: JournalRequest, now: Instant, out: Outbox
    ) -> None:
        """Respond to a request, after a scan of the store if the keyspace has newer entries."""
        journal = self._replica.journal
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
        if after >= keyspace.last or not request.limit:
            out.send(sender, response, durable=turn > self._replica.synced_turn)
            return
        read = _JournalRead(sender, request, keyspace, response, turn, now, keyspace.last)
        self._scan(read, after, out)

    def on_scanned(self, event: Scanned, now: Instant, out: Outbox) -> None:
        """Respond to the request for which these blocks were read, or look further ahead."""
        read = self.reads.pop(event.id)
        request, keyspace, response = read.request, read.keyspace, read.response
        if event.pairs is None or self._replica.journal.find(keyspace.name) is not keyspace:
            refusal = JournalResponse(request.id, Status.ABSTAINED, member=request.member)
            out.send(read.sender, refusal)
            return
        is_last = not event.is_cut and is_end(event.pairs, READ_BLOCKS)
        if (ahead := read.ahead) is None:
            # Blocks may have been trimmed between the request and the scan.
            trimmed = min(keyspace.trimmed, response.end)
            after = max(response.reached, trimmed)
            read.response = response._replace(trimmed=trimmed, reached=after)
            read.blocks, read.has_all_blocks = event.pairs, is_last
            ahead = read.ahead = self._look_aheads.take(keyspace, request.filter, after)
        ahead.add(event.pairs, self._replica.topology.partition_bits, DECODED_BYTES)
        has_more = event.pairs and (
            not is_last or ahead.reached < last_position(event.pairs[-1][0])
        )
        has_time = read.scans <= LOOK_AHEAD_SCANS and now < read.arrived_at + _LOOK_AHEAD_US
        if has_more and has_time and ahead.latest and ahead.reached < read.last:
            self._scan(read, ahead.reached, out)
            return
        response = self._select(read, ahead)
        self._look_aheads.keep(ahead, response.reached)
        out.send(read.sender, response, durable=read.turn > self._replica.synced_turn)

    def _scan(self, read: _JournalRead, after: int, out: Outbox) -> None:
        scan_id = self._replica.request_ids.next(CLIENT_SCAN_TAG)
        self.reads[scan_id] = read
        read.scans += 1
        start, _ = blocks_after(read.keyspace.name, after)
        stop, _ = blocks_after(read.keyspace.name, read.last)
        out.scans.append(Scan(scan_id, Family.META, start, stop, READ_BLOCKS))

    def wake(self, now: Instant, out: Outbox) -> None:
        """Wake the nodes that wait for any of the entries which this turn adds."""
        for keys in self._replica.journal.pending.values():
            self.subscriptions.wake(keys, self._replica.topology.partition_bits, now, out)

    def _refusal(self) -> Status | None:
        is_alone = not self.has_met_peer and len(self._replica.topology.members) > 1
        if is_alone or not self._replica.journal.origin.is_confirmed:
            return Status.UNPROVEN
        return Status.REFUSED_LOAD if len(self.reads) >= READS_MAX else None

    def _select(self, read: _JournalRead, ahead: LookAhead) -> JournalResponse:
        """Return the response with the matching entries of the first scan that are still needed."""
        request, response = read.request, read.response
        wanted, bits = request.filter, self._replica.topology.partition_bits
        entries: list[JournalEntry] = []
        decoded, reached, time = 0, response.reached, 0
        for name, block in read.blocks:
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
            if read.has_all_blocks:
                reached, time = response.end, 0
        return response._replace(entries=tuple(entries), reached=reached, reached_time=time)

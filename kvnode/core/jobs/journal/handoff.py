"""Copies a departing member's journals to other members, so that stopped consumers can read them.

Once a departing member owns no partitions, it sends its journals to two *heirs*, including the
copies that it has inherited itself. An heir serves and trims a copy like its own journal.

Invariants:
- The member reports that it still holds data until each heir has stored all of its entries.
- A copy has all entries in (trimmed, last], so a consumer can check whether it is complete.
- One request carries at most READ_BLOCKS blocks, and ends with the block that reaches
  DECODED_BYTES, because the heir stores it in one turn.
- The copies never block a removal. A member that keeps failing to store them is passed over, and
  without any heir the departure is a gap for the consumers that are behind.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Set
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.jobs.journal.responder import DECODED_BYTES, READ_BLOCKS
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber, Status
from kvnode.core.messages.journal import JournalCopy, JournalResponse, JournalSource
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_key, blocks_after, copy_name, last_position
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.member_status import has_left_partitions
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Ask,
    Sleep,
    Steps,
)

_HEIRS = 2
"""With two copies, the loss of one heir is the loss of only one journal."""
_FAILURES_MAX = 5
"""An heir is passed over after this many failures in a row."""
_RESPONSE_US = 5_000_000
_RETRY_US = 500_000


class _Part(NamedTuple):
    """The entries of one journal, in (after, end], that one heir still lacks."""

    heir: NodeNumber
    source: JournalSource
    keyspace: KeyspaceJournal
    after: int
    end: int


def _copy_limits() -> tuple[int, int]:
    """Return the most blocks in one copy, and the size from which it takes no further block."""
    return READ_BLOCKS, DECODED_BYTES


class JournalHandoff(Service):
    """Sends this node's journals when it leaves, and stores those of other departing nodes."""

    job = JobName.FEED
    serves = (JournalCopy,)
    needs_disk_space = False

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        is_healthy: Callable[[NodeNumber], bool],
    ) -> None:
        super().__init__(runner)
        self._replica, self._is_healthy = replica, is_healthy
        self._copied: dict[tuple[NodeNumber, JournalSource], int] = {}
        """The position up to which an heir has stored a journal."""
        self._failures = Counter[NodeNumber]()
        self._is_leaving = self._has_left_partitions()

    @property
    def keeps_any(self) -> bool:
        """Whether this departing node has entries that an heir lacks."""
        return next(self._parts(), None) is not None

    def on_topology(self, changed: Set[Partition]) -> None:
        """Start or stop the handoff. Costs O(partitions) on a departing member."""
        if self._is_leaving != self._has_left_partitions():
            self._is_leaving, self._copied = not self._is_leaving, {}
            self._failures.clear()
            self.restart()

    def on_down(self, peer: NodeNumber) -> None:
        """Forget what a peer has stored, because it may return without it."""
        self._copied = {each: end for each, end in self._copied.items() if each[0] != peer}

    def _has_left_partitions(self) -> bool:
        return has_left_partitions(self._replica.topology, self._replica.number)

    # ---- the departing node --------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Send the heirs the entries that they lack, for as long as this node is leaving."""
        while self._is_leaving:
            part = next(self._parts(), None)
            if part is None or not (yield from self._send(part)):
                yield Sleep(self.now + _RETRY_US)

    def _send(self, part: _Part) -> Steps[bool]:
        """Send an heir the next blocks of a journal, and return whether it has stored them."""
        heir, source, keyspace, after, end = part
        most_blocks, most_bytes = _copy_limits()
        page = self.store.scan(Family.META, *blocks_after(keyspace.name, after), most_blocks)
        blocks, size = list[tuple[int, bytes]](), 0
        for name, block in page.pairs:
            if size < most_bytes:
                blocks.append((last_position(name), block))
                size += len(block)
        is_all = page.is_last and len(blocks) == len(page.pairs)
        reached = max(after, blocks[-1][0] if blocks else 0, end if is_all else 0)
        copy = JournalCopy(0, source, after, reached, tuple(blocks))
        # The copy waits for a sync, because a crash must not reuse these positions.
        response = (yield Ask({heir: copy}, _RESPONSE_US, durable=True)).get(heir)
        status = response.status if isinstance(response, JournalResponse) else None
        if status is Status.DONE:
            self._copied[heir, source] = response.end
            del self._failures[heir]
            return True
        if status is Status.REFUSED_INVALID:
            self._copied.pop((heir, source), None)
        self._failures[heir] += 1
        return False

    def _parts(self) -> Iterator[_Part]:
        journal = self._replica.journal
        for heir in self._heirs() if self._is_leaving else ():
            for source, keyspace in journal.by_source(self._replica.number):
                end = journal.end if source.member == self._replica.number else keyspace.last
                copied = self._copied.get((heir, source), -1)
                if copied < end:
                    yield _Part(heir, source, keyspace, max(copied, keyspace.trimmed), end)

    def _heirs(self) -> list[NodeNumber]:
        """Return the next members by number that can store copies, preferring the same region."""
        topology, number = self._replica.topology, self._replica.number
        able = [
            member.number
            for member in topology.members
            if member.stays
            and self._is_healthy(member.number)
            and self._failures[member.number] < _FAILURES_MAX
        ]
        regions = topology.region_of
        able.sort(key=lambda each: (regions[each] != regions.get(number), each < number, each))
        return able[:_HEIRS]

    # ---- the heirs -----------------------------------------------------------------------

    def on_request(self, sender: NodeNumber, request: JournalCopy) -> None:
        """Store a part of a departing member's journal, and confirm it once it is durable."""
        self.tick.out.send(sender, self._store(request), durable=True)

    def _store(self, request: JournalCopy) -> JournalResponse:
        replica, journal = self._replica, self._replica.journal
        share, any_key = journal.share, block_key(copy_name(journal.id, request.source), 0)
        size = sum(share.cost(any_key, len(block)) for _, block in request.blocks)
        if replica.refuses is not None or (size and journal.size + size > share.bytes_max):
            return JournalResponse(request.id, Status.REFUSED_FULL)
        member = replica.topology.by_number(replica.number)
        if member is None or not member.stays:
            return JournalResponse(request.id, Status.REFUSED_EPOCH)
        copy = journal.open_copy(request.source, request.after, replica.topology)
        if copy is None:
            return JournalResponse(request.id, Status.REFUSED_INVALID)
        for position, block in request.blocks:
            if position > copy.last:
                replica.batch.put(Family.META, key := block_key(copy.name, position), block)
                copy.size += share.cost(key, len(block))
        copy.last = max(copy.last, request.reached)
        journal.mark_changed(copy)
        return JournalResponse(request.id, Status.DONE, end=copy.last)

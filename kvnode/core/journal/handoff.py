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

from kvnode.core.background_messages import BackgroundResponse
from kvnode.core.batch import Family, is_end
from kvnode.core.features import FeatureLevel
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.journal.responder import DECODED_BYTES, READ_BLOCKS
from kvnode.core.journal_messages import JournalCopy, JournalResponse, JournalSource
from kvnode.core.keys import Partition
from kvnode.core.messages import Instant, NodeNumber, Scan, Scanned, Status
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_key, blocks_after, copy_name, last_position
from kvnode.core.replica.replica import Replica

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


class _Request(NamedTuple):
    """A scan for a part's next blocks, and after the last one the request that carries them."""

    id: int
    part: _Part
    blocks: list[tuple[int, bytes]]
    """The blocks that have been read, each with its last position."""


class JournalHandoff(Service):
    """Sends this node's journals when it leaves, and stores those of other departing nodes."""

    __slots__ = (
        "_copied", "_due_at", "_failures", "_is_healthy", "_is_leaving", "_replica",
        "_request",
    )  # fmt: skip

    job = JobName.FEED
    serves = (JournalCopy,)
    needs_disk_space = False

    def __init__(
        self,
        registry: Registry,
        replica: Replica,
        is_healthy: Callable[[NodeNumber], bool],
    ) -> None:
        super().__init__(registry)
        self._replica, self._is_healthy = replica, is_healthy
        self._is_leaving = False
        self._copied: dict[tuple[NodeNumber, JournalSource], int] = {}
        """The position up to which an heir has stored a journal."""
        self._failures = Counter[NodeNumber]()
        self._request: _Request | None = None
        self._due_at = Instant(0)
        self._check_leaving()

    @property
    def keeps_any(self) -> bool:
        """Whether this departing node has entries that an heir lacks."""
        return next(self._parts(), None) is not None

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Start or stop the handoff. Costs O(partitions) on a departing member."""
        self._check_leaving()

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Forget what a peer has stored, because it may return without it."""
        self._copied = {each: end for each, end in self._copied.items() if each[0] != peer}

    def _check_leaving(self) -> None:
        topology, number = self._replica.topology, self._replica.number
        member = topology.by_number(number)
        is_leaving = member is not None and not member.stays and not topology.partitions_of(number)
        if is_leaving != self._is_leaving:
            self._is_leaving, self._copied, self._request = is_leaving, {}, None
            self._failures.clear()

    # ---- the departing node --------------------------------------------------------------

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next."""
        return self._due_at if self._is_leaving and self._replica.journal.keyspaces else None

    def on_time(self, tick: Tick) -> None:
        """Time out the request in flight, or read the next blocks that an heir lacks."""
        if not self._is_leaving or tick.now < self._due_at:
            return
        if self._request is not None:
            self._fail(self._request, tick.now)
        elif (part := next(self._parts(), None)) is None:
            self._due_at = Instant(tick.now + _RETRY_US)
        else:
            self._scan(part, [], tick)

    def _scan(self, part: _Part, blocks: list[tuple[int, bytes]], tick: Tick) -> None:
        self._request = _Request(self._new_id(), part, blocks)
        self._due_at = Instant(tick.now + _RESPONSE_US)
        start, end = blocks_after(part.keyspace.name, blocks[-1][0] if blocks else part.after)
        tick.out.scans.append(Scan(self._request.id, Family.META, start, end, READ_BLOCKS))

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Send the blocks that were read to their heir, or read on if the scan was cut short."""
        if (request := self._request) is None or request.id != event.id:
            return
        heir, source, keyspace, after, reached = request.part
        if event.pairs is None or self._replica.journal.find(keyspace.name) is not keyspace:
            self._fail(request, tick.now)
            return
        blocks, is_all = request.blocks, not event.is_cut and is_end(event.pairs, READ_BLOCKS)
        size = sum(len(block) for _, block in blocks)
        for name, block in event.pairs:
            if size >= DECODED_BYTES or len(blocks) >= READ_BLOCKS:
                is_all = False
                break
            blocks.append((last_position(name), block))
            size += len(block)
        if not is_all and size < DECODED_BYTES and len(blocks) < READ_BLOCKS:
            self._scan(request.part, blocks, tick)
            return
        after = max(after, keyspace.trimmed)  # Blocks may have been trimmed during the scans.
        reached = max(blocks[-1][0] if blocks else 0, reached if is_all else 0)
        kept = tuple(each for each in blocks if each[0] > after)
        copy = JournalCopy(event.id, source, after, max(after, reached), kept)
        tick.out.send(heir, copy, durable=True)  # A crash must not reuse these positions.

    def on_response(self, sender: NodeNumber, response: BackgroundResponse, tick: Tick) -> None:
        """Record how far an heir has stored a journal."""
        if (request := self._request) is None or request.id != response.id:
            return
        if isinstance(response, JournalResponse) and response.status is Status.DONE:
            self._copied[sender, request.part.source] = response.end
            self._request, self._due_at = None, tick.now
            del self._failures[sender]
        else:
            if isinstance(response, JournalResponse) and response.status is Status.REFUSED_INVALID:
                self._copied.pop((sender, request.part.source), None)
            self._fail(request, tick.now)

    def _fail(self, request: _Request, now: Instant) -> None:
        self._request, self._due_at = None, Instant(now + _RETRY_US)
        self._failures[request.part.heir] += 1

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
            and self._replica.peer_levels.supports(member.number, FeatureLevel.JOURNAL_COPIES)
            and self._failures[member.number] < _FAILURES_MAX
        ]
        regions = topology.region_of
        able.sort(key=lambda each: (regions[each] != regions.get(number), each < number, each))
        return able[:_HEIRS]

    # ---- the heirs -----------------------------------------------------------------------

    def on_request(self, sender: NodeNumber, request: JournalCopy, tick: Tick) -> None:
        """Store a part of a departing member's journal, and confirm it once it is durable."""
        tick.out.send(sender, self._store(request), durable=True)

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

"""Hands the conflict log of a departing member over to the current owners of the logged keys.

The conflict log keeps the losing siblings of resolved conflicts. Its entries do not move during
rebalancing, because listing conflicts queries all members. But the entries are the only copy of
acknowledged writes that lost a conflict, so they must survive even if every node is eventually
replaced.

Once a departing member owns no partitions, it scans its conflict log and sends each batch of
entries (a slice) to the owners of the entries' keys. It proceeds when w owners of each key have
stored the batch, and retries otherwise. After a crash the scan starts again. The conflict log of a
member that is removed as lost is not recovered.

Invariants:
- The member reports that it still holds data until the scan has ended.
- A departing member accepts no entries from others.
- A receiver stores each entry once, and a full conflict log does not block the handover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass, field

from kvnode.core.background_messages import BackgroundResponse, KeepLosers, LoggedResponse
from kvnode.core.batch import Family, is_end
from kvnode.core.constants import LOG_HANDOFF_ENTRIES
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import Partition, keyspace_of, partition_of_key
from kvnode.core.messages import Instant, NodeNumber, Outbox, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.conflict_log import DamagedEntry, decode_entry, key_of
from kvnode.core.replica.replica import Replica

ANSWER_US = 2_000_000
"""Microseconds to wait for the owners' responses, and before a failed batch of entries is
retried.
"""

Pair = tuple[bytes, bytes]


@dataclass(slots=True)
class _Slice:
    """One batch (slice) of conflict log entries that is being sent to the owners of their keys."""

    id: int
    began: Instant
    after: bytes | None = None
    """The conflict log key at which the next batch begins, or None if this is the last batch."""
    needs: dict[tuple[tuple[NodeNumber, ...], int], None] | None = None
    """The quorums that this batch of entries needs, as (preference list, number of its nodes that
    must store the batch). None while the batch is still being read from the store.
    """
    awaited: dict[NodeNumber, None] = field(default_factory=dict)
    have: set[NodeNumber] = field(default_factory=set)


class LogHandoff(Service):
    """Sends this node's conflict log when it leaves, and receives the logs of other departing
    nodes.
    """

    __slots__ = ("_at", "_due_at", "_is_healthy", "_is_leaving", "_offered", "_replica", "_slice")

    job = JobName.SETTLING
    serves = (KeepLosers,)

    def __init__(
        self, registry: Registry, replica: Replica, is_healthy: Callable[[NodeNumber], bool]
    ) -> None:
        super().__init__(registry)
        self._replica = replica
        self._is_healthy = is_healthy
        self._is_leaving = False
        """Whether this node is leaving the cluster and no longer owns any partition."""
        self._at: bytes | None = None
        """The first conflict log key that has not been handed over yet, or None if nothing is
        left.
        """
        self._slice: _Slice | None = None
        self._due_at = Instant(0)
        self._offered: dict[NodeNumber, tuple[int, KeepLosers]] = {}
        """For each departing sender: the id of the local scan that checks for duplicates, and the
        received entries that have not been stored yet.
        """
        self._check_leaving()

    @property
    def keeps_any(self) -> bool:
        """Whether this departing node has conflict log entries that it has not handed over yet."""
        return self._at is not None

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Start or stop handing over the conflict log, depending on whether this node is leaving in
        the new topology. Costs O(partitions) on a departing member.
        """
        self._check_leaving()

    def _check_leaving(self) -> None:
        topology, number = self._replica.topology, self._replica.number
        member = topology.by_number(number)
        is_leaving = member is not None and not member.stays and not topology.partitions_of(number)
        if is_leaving != self._is_leaving:
            self._is_leaving, self._slice = is_leaving, None
            self._at = b"" if is_leaving and self._replica.conflicts.entries else None

    def on_time(self, tick: Tick) -> None:
        """Time out the batch of entries in flight, or read the next batch, if either is due."""
        if self._at is None or tick.now < self._due_at:
            return
        if self._slice is not None:
            self._end(self._slice, tick.now)
            return
        self._slice = _Slice(self._new_id(), tick.now)
        self._due_at = Instant(tick.now + ANSWER_US)
        tick.out.scans.append(
            Scan(self._slice.id, Family.CONFLICT_LOG, self._at, None, LOG_HANDOFF_ENTRIES)
        )

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if nothing is scheduled."""
        return None if self._at is None else self._due_at

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Handle the result of a scan of the local conflict log.

        The scan has read either entries to hand over, or entries to check a sender's batch for
        duplicates.
        """
        if self._slice is not None and self._slice.id == event.id and event.pairs is not None:
            self._send(self._slice, event.pairs, tick.now, tick.out)
        for sender, (scan_id, request) in [*self._offered.items()]:
            if scan_id == event.id:
                del self._offered[sender]
                self._take(sender, request, event.pairs, tick)

    # ---- the departing node --------------------------------------------------------------

    def on_response(self, sender: NodeNumber, response: BackgroundResponse, tick: Tick) -> None:
        """Record whether an owner has stored the batch of conflict log entries in flight, and
        finish the batch once all recipients have responded.
        """
        slice_ = self._slice
        if slice_ is None or slice_.id != response.id or sender not in slice_.awaited:
            return
        del slice_.awaited[sender]
        if isinstance(response, LoggedResponse) and response.is_done:
            slice_.have.add(sender)
        if not slice_.awaited:
            self._end(slice_, tick.now)

    def _send(self, slice_: _Slice, pairs: Sequence[Pair], now: Instant, out: Outbox) -> None:
        topology = self._replica.topology
        slice_.after = None if is_end(pairs, LOG_HANDOFF_ENTRIES) else pairs[-1][0] + b"\x00"
        slice_.needs = {}
        boxes: dict[NodeNumber, list[Pair]] = {}
        for name, value in _valid(pairs):
            key = key_of(name)
            keyspace = topology.stored(keyspace_of(key))
            if keyspace is None:
                continue
            row = topology.current_replicas(
                partition_of_key(key, topology.partition_bits), keyspace.n
            )
            slice_.needs[row, min(keyspace.w, len(row))] = None
            for owner in filter(self._is_healthy, row):
                boxes.setdefault(owner, []).append((name, value))
        for owner, entries in boxes.items():
            slice_.awaited[owner] = None
            out.send(owner, KeepLosers(slice_.id, tuple(entries)))
        if not boxes:
            self._end(slice_, now)

    def _end(self, slice_: _Slice, now: Instant) -> None:
        """Move on to the next batch of conflict log entries if enough owners have stored this one.
        Otherwise schedule a retry.
        """
        self._slice = None
        needs = slice_.needs
        if needs is not None and all(len(slice_.have.intersection(row)) >= w for row, w in needs):
            self._at, self._due_at = slice_.after, rests_until(slice_.began, now)
        else:
            self._due_at = Instant(now + ANSWER_US)

    # ---- the receiving nodes -------------------------------------------------------------

    def on_request(self, sender: NodeNumber, request: KeepLosers, tick: Tick) -> None:
        """Handle conflict log entries from a departing member.

        Most of the entries are usually stored here already, so the local conflict log is first
        scanned for duplicates.
        """
        if (earlier := self._offered.pop(sender, None)) is not None:
            tick.out.send(sender, LoggedResponse(earlier[1].id, is_done=False))
        if not request.entries:
            tick.out.send(sender, LoggedResponse(request.id, is_done=True), durable=True)
            return
        scan_id = self._new_id()
        self._offered[sender] = scan_id, request
        first, last = request.entries[0][0], request.entries[-1][0]
        tick.out.scans.append(
            Scan(scan_id, Family.CONFLICT_LOG, first, last + b"\x00", LOG_HANDOFF_ENTRIES)
        )

    def _take(
        self, sender: NodeNumber, request: KeepLosers, held: Sequence[Pair] | None, tick: Tick
    ) -> None:
        """Store the received entries that the duplicate scan did not find in the local log.

        If the scan covered only some of the entries, start another scan for the rest.
        """
        replica = self._replica
        if held is None or self._is_leaving or replica.refuses is not None:
            tick.out.send(sender, LoggedResponse(request.id, is_done=False))
            return
        known_to = request.entries[-1][0] if is_end(held, LOG_HANDOFF_ENTRIES) else held[-1][0]
        names = {name for name, _ in held}
        new = [pair for pair in request.entries if pair[0] <= known_to and pair[0] not in names]
        for pair in _valid(new):
            if not replica.is_dropped(key_of(pair[0])):
                replica.conflicts.add_encoded(replica.batch, (pair,))
        rest = tuple(pair for pair in request.entries if pair[0] > known_to)
        self.on_request(sender, KeepLosers(request.id, rest), tick)


def _valid(pairs: Sequence[Pair]) -> Iterator[Pair]:
    """Yield the conflict log entries that can be decoded, and skip damaged ones."""
    for pair in pairs:
        try:
            decode_entry(*pair)
        except DamagedEntry:
            continue
        yield pair

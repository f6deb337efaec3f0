"""Tracks the key ranges for which this replica cannot vouch, because damage has destroyed records.

A rebuild reports the ranges that it could not read, and their partitions become unproven
(kvnode.core.replica.proofs). After a complete comparison with a peer, this replica holds whatever
the peer held, so only the ranges remain that the peer cannot vouch for either. A range that remains
when the partition is proven is *lost*: no replica can say that a key in it is absent.

A store that is unproven but intact, as after a power failure, still vouches for its ranges. One
that is new, wiped or rolled back vouches for nothing, and takes over the ranges of its peers, so a
loss survives rebalancing. If no replica has a range, as after all disks were replaced, nothing is
reported. An operator ends a loss by *accepting* it. The replica then vouches for the range again,
which later comparisons pass on to the others. A cache has no lost ranges, because it may miss.

    key in Family.META: "lost/" | u32 partition
    value, also sent to peers: JSON {stored keyspace name: [[start, end], ...]}, in hexadecimal
    stored value if the partition is unproven, but the replica vouches for all of it: {}
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TypeAlias

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import END, Span, Spans, coarsened, intersection, union
from kvnode.core.constants import LOSS_ADVICE
from kvnode.core.keys import Partition, StorageKey, head_of, partition_bounds, partition_of_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.keyspaces.comparisons import has_enough_proven
from kvnode.core.ring.topology import Evict, Keyspace, Topology
from kvproto.formats.token import TOKEN_BITS

UNREADABLE = b"unreadable"
"""The key in Family.META of the ranges that the store has lost since the node last started."""
LOST, LOST_END = b"lost/", b"lost0"
LOSS = f"the data may have been lost to disk damage on all its replicas. {LOSS_ADVICE}"
"""The message of a request that fails because it has found nothing in a lost range."""
_INTACT = b"{}"
_TOKEN_BYTES = TOKEN_BITS // 8
_SPANS_MAX = 64
"""The most ranges of one keyspace in one partition. Further ones are joined to their neighbours."""

Report: TypeAlias = dict[str, Spans]
"""For one partition, the ranges by stored keyspace name."""


class LostRanges:
    """The ranges of one replica. `is_proven` tells whether it has caught up on a partition."""

    __slots__ = (
        "_is_proven", "_number", "_received", "_sources", "_topology", "damaged", "reports",
        "unsaved",
    )  # fmt: skip

    def __init__(
        self, number: NodeNumber, topology: Topology, is_proven: Callable[[Partition], bool]
    ) -> None:
        self._number, self._topology, self._is_proven = number, topology, is_proven
        self.reports: dict[Partition, Report] = {}
        """The replica vouches for all of a listed keyspace except these ranges. It vouches for an
        unlisted keyspace if it is proven.
        """
        self.damaged: set[Partition] = set()
        """The unproven partitions in which this store has lost records."""
        self._sources: dict[Partition, set[NodeNumber]] = {}
        """For each damaged partition, the reachable peers that vouch for all of it."""
        self._received: dict[Partition, set[str]] = {}
        """For each partition, the keyspaces that this pending replica has copied from a peer."""
        self.unsaved: set[Partition] = set()
        """The partitions that `save` has yet to write."""

    # ---- questions -----------------------------------------------------------------------

    def includes(self, start: bytes, end: bytes, keyspace: str) -> bool:
        """Return whether a range within one partition overlaps a range without a voucher."""
        token = StorageKey(start.ljust(_TOKEN_BYTES, b"\x00"))
        partition = partition_of_key(token, self._topology.partition_bits)
        spans = self.reports.get(partition, {}).get(keyspace, ())
        return any(start < last and first < (end or END) for first, last in spans)

    def losses(self) -> dict[str, list[Partition]]:
        """Return the partitions that have a lost range, by keyspace name.

        A pending replica reports none, because it may not have asked every peer yet.
        """
        found: dict[str, list[Partition]] = {}
        for partition in sorted(filter(self._is_proven, [*self.reports])):
            for keyspace in self._keyspaces(partition):
                spans = self.reports.get(partition, {}).get(keyspace.stored)
                if spans and self._is_current(partition, keyspace):
                    found.setdefault(keyspace.name, []).append(partition)
        return found

    def is_all_elsewhere(self) -> bool:
        """Return whether reachable peers have every acknowledged write that this store has lost."""
        return all(
            has_enough_proven(
                self._topology, self._number, partition, keyspace, self._sources.get(partition, ())
            )
            for partition, report in self.reports.items()
            for keyspace in self._keyspaces(partition)
            if report.get(keyspace.stored)
        )

    def encoded(self, partition: Partition) -> bytes:
        """Return a partition's report for a peer. It is empty unless something is in doubt."""
        if not (report := self.reports.get(partition)):
            return b""
        return json.dumps({name: _as_text(spans) for name, spans in report.items()}).encode()

    # ---- changes -------------------------------------------------------------------------

    def partitions_in(self, spans: Spans) -> list[Partition]:
        """Return the partitions that overlap these ranges."""
        partitions = map(Partition, range(self._topology.partitions))
        return [each for each in partitions if intersection(spans, (self._bounds(each),))]

    def on_unproven(self, partition: Partition, missing: Spans | None, *, was_proven: bool) -> None:
        """Stop vouching for the `missing` ranges of a partition, or for all of it if None."""
        whole, report = (self._bounds(partition),), dict(self.reports.get(partition, {}))
        if missing is None:
            self._received.pop(partition, None)
            self._set(partition, {name: whole for name, spans in report.items() if spans})
            return
        if here := intersection(missing, whole):
            self.damaged.add(partition)
        for name in (keyspace.stored for keyspace in self._keyspaces(partition)):
            if was_proven or name in report:
                own = (each for each in here if _may_hold(each, name))
                report[name] = union(report.get(name, ()), own)
            elif here:
                report[name] = whole
        self._set(partition, report)

    def on_proven(self, partition: Partition) -> None:
        """Keep only the ranges that remain now that the partition has caught up."""
        self.damaged.discard(partition)
        self._sources.pop(partition, None)
        if (report := self.reports.get(partition)) is not None:
            self._set(partition, report)

    def on_report(self, partition: Partition, peer: NodeNumber, *, has_all: bool) -> None:
        """Note whether a peer is proven in a partition, and has no lost range there."""
        if has_all and partition in self.damaged:
            self._sources.setdefault(partition, set()).add(peer)
        elif partition in self._sources:
            self._sources[partition].discard(peer)

    def on_down(self, peer: NodeNumber) -> None:
        """Stop counting on a peer for what this store has lost."""
        for peers in self._sources.values():
            peers.discard(peer)

    def on_compared(
        self, partition: Partition, peer: NodeNumber, theirs: Report, *, is_peer_proven: bool
    ) -> None:
        """Apply a complete comparison, given the peer's state when it began."""
        report = dict(self.reports.get(partition, {}))
        for keyspace in self._keyspaces(partition):
            name, replicas = keyspace.stored, self._topology.current_replicas(partition, keyspace.n)
            doubts = theirs.get(name, () if is_peer_proven else None)
            if doubts is not None and peer in replicas:
                ours = self._doubts(partition, keyspace)
                report[name] = doubts if ours is None else intersection(ours, doubts)
                if self._number not in replicas:
                    self._received.setdefault(partition, set()).add(name)
        if theirs or partition in self.reports or not self._is_proven(partition):
            self._set(partition, report)

    def accept(self, keyspaces: Iterable[str]) -> None:
        """Vouch again for the lost ranges of these keyspaces."""
        losses = self.losses()
        for keyspace in filter(None, map(self._topology.keyspace, keyspaces)):
            for partition in losses.get(keyspace.name, ()):
                self._set(partition, self.reports.get(partition, {}) | {keyspace.stored: ()})

    def follow(self, topology: Topology) -> None:
        """Apply a new topology, and forget the ranges that no longer concern this replica."""
        self._topology = topology
        self.damaged.intersection_update(topology.partitions_of(self._number))
        for partition, names in [*self._received.items()]:
            held = self._keyspaces(partition)
            names &= {each.stored for each in held if not self._is_current(partition, each)}
            if not names:
                del self._received[partition]
        for partition, report in [*self.reports.items()]:
            self._set(partition, report)

    # ---- storage -------------------------------------------------------------------------

    def load(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Load the stored reports at startup, once the unproven partitions are known."""
        for key, data in pairs:
            partition = Partition(int.from_bytes(key.removeprefix(LOST)))
            if data == _INTACT:
                self.reports[partition] = self._intact(partition)
                continue
            self.reports[partition] = decode_report(data)
            if not self._is_proven(partition):
                self.damaged.add(partition)

    def save(self, batch: WriteBatch) -> None:
        """Add the changes to a write batch."""
        partitions, self.unsaved = sorted(self.unsaved), set()
        for partition in partitions:
            key, report = LOST + partition.to_bytes(4), self.reports.get(partition, {})
            if partition in self.damaged or any(report.values()):
                batch.put(Family.META, key, self.encoded(partition))
            elif report and report == self._intact(partition):
                batch.put(Family.META, key, _INTACT)
            else:
                batch.delete(Family.META, key)

    def _set(self, partition: Partition, report: Report) -> None:
        is_proven, before = self._is_proven(partition), self.reports.pop(partition, {})
        kept = {
            name: coarsened(report[name], _SPANS_MAX)
            for name in (keyspace.stored for keyspace in self._keyspaces(partition))
            if name in report and (report[name] or not is_proven)
        }
        if kept or partition in self.damaged:
            self.reports[partition] = kept
        if kept != before or partition in self.damaged or is_proven:
            self.unsaved.add(partition)

    def _doubts(self, partition: Partition, keyspace: Keyspace) -> Spans | None:
        """Return the ranges that this replica cannot vouch for, or None if it knows nothing."""
        # A pending replica of one keyspace can be proven as a current replica of another.
        name, received = keyspace.stored, self._received.get(partition, ())
        has_data = self._is_current(partition, keyspace) or name in received
        unlisted = () if has_data and self._is_proven(partition) else None
        return self.reports.get(partition, {}).get(name, unlisted)

    def _is_current(self, partition: Partition, keyspace: Keyspace) -> bool:
        return self._number in self._topology.current_replicas(partition, keyspace.n)

    def _intact(self, partition: Partition) -> Report:
        return {keyspace.stored: () for keyspace in self._keyspaces(partition)}

    def _keyspaces(self, partition: Partition) -> list[Keyspace]:
        return [
            keyspace
            for keyspace in self._topology.keyspaces
            if not (keyspace.max_bytes and keyspace.evict is not Evict.NONE)
            and self._number in self._topology.holders(partition, keyspace.copies)
        ]

    def _bounds(self, partition: Partition) -> Span:
        start, end = partition_bounds(partition, self._topology.partition_bits)
        return start, end or END


def encode_spans(spans: Spans) -> bytes:
    """Return the stored form of ranges."""
    return json.dumps(_as_text(spans)).encode()


def decode_spans(data: bytes) -> Spans:
    """Return the ranges that `encode_spans` has encoded."""
    return _from_text(json.loads(data))


def decode_report(data: bytes) -> Report:
    """Decode a result of `LostRanges.encoded`. Raise ValueError if it is malformed."""
    if not data:
        return {}
    try:
        return {name: _from_text(spans) for name, spans in json.loads(data).items()}
    except (AttributeError, TypeError, RecursionError) as exc:
        raise ValueError("a list of lost ranges is malformed") from exc


def _as_text(spans: Spans) -> list[list[str]]:
    return [[start.hex(), end.hex()] for start, end in spans]


def _from_text(spans: list[list[str]]) -> Spans:
    return union((bytes.fromhex(start), bytes.fromhex(end)) for start, end in spans)


def _may_hold(span: Span, keyspace: str) -> bool:
    """Return whether a range can have keys of a keyspace. Most that span two tokens can."""
    start, end = span
    if (token := start[:_TOKEN_BYTES]) != end[:_TOKEN_BYTES]:
        return True
    first = token + head_of(keyspace)
    return first < end and start < first[:-1] + b"\x02"

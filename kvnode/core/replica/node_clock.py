"""The node clock, which records the writes that this node has seen in each partition.

Each write has an id, its *dot*: an actor (kvnode.core.replica.dots) and a counter. An
actor's counters within a partition have no gaps, so one number, the *floor*, says that every dot up
to that number has been seen, whether the version is still live or superseded. Dots that arrive out
of order are kept as intervals above the floor until the gap closes.

    key: u32 partition | u64 actor (big-endian)
    value: u8 format = 1 | u64 floor | the lowest 64 intervals as (u64 first, u64 last)

Further intervals wait in memory (kvnode.core.replica.clock_overflow). It is always safe to forget
an interval. A floor must be forgotten if the records that it covers are lost, because a floor must
never claim a write that this node lacks.

After a complete anti-entropy comparison, each replica may merge the clock that the other replica
had when the comparison began. This closes the gaps left by writes that were superseded before they
reached this replica. The gap of a write that no node has any more stays open, but can be *bridged*
for the watermarks of sessions (kvnode.core.jobs.antientropy.gaps). Bridges are not stored.

A clock is valid for one *term*: an unbroken period in which this node replicates the partition. A
new term starts with an empty clock when the node becomes a replica again, or starts to replicate
another keyspace in the partition, because the node may then lack data that the old clock covers.
The entry for actor 0 holds the topology epoch in which the term began, and is omitted for the
cluster's first epoch.

`add` and `raise_to` are commutative and idempotent. See Gonçalves et al., "Concise Server-Wide
Causality Management" (2015).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import mmh3

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import SEEN_INTERVALS_MAX
from kvnode.core.keys import Partition
from kvnode.core.replica.clock_overflow import ClockOverflow, Run
from kvnode.core.replica.clock_overflow import Place as Place
from kvnode.core.ring.topology import FIRST_EPOCH
from kvnode.core.versions.dvvset import Context, Dot

_KEY = struct.Struct(">IQ")
_RUN = struct.Struct("<QQ")
_VALUE = struct.Struct("<BQ")
_REPORT = struct.Struct("<QQH")
_FORMAT = 1
_TERM = 0
"""The reserved actor id whose node clock entry stores the topology epoch in which this node became
a replica of the partition. No real actor has this id.
"""
_SEED = 0x666C6F6F  # The hash seed: "floo" in ASCII.
_MASK = (1 << 64) - 1


class BadClockReport(Exception):
    """The bytes are not a valid encoded node clock."""


class MissingDots(NamedTuple):
    """A gap between a node clock and a causal context, for one actor.

    The clock has seen all of the actor's writes up to counter `floor`, but the context needs them
    up to `needed`.
    """

    actor: int
    needed: int
    floor: int


class ClockReport:
    """Another replica's decoded node clock: the writes that it has seen in one partition."""

    __slots__ = ("floors", "runs")

    def __init__(self, floors: dict[int, int], runs: dict[int, list[Run]]) -> None:
        self.floors = floors
        self.runs = runs

    @classmethod
    def decode(cls, report: bytes) -> ClockReport:
        """Decode the result of `NodeClock.report`.

        Raises:
            BadClockReport: The bytes are malformed.
        """
        seen, at = cls({}, {}), 0
        try:
            while at < len(report):
                actor, floor, count = _REPORT.unpack_from(report, at)
                at += _REPORT.size
                seen.floors[actor] = floor
                if count:
                    seen.runs[actor] = _decode_runs(report, at, count, floor)
                    at += count * _RUN.size
        except struct.error as exc:
            raise BadClockReport(
                "the node clock (a replica's summary of the writes it has) is truncated"
            ) from exc
        if _TERM in seen.floors:
            raise BadClockReport(
                "the node clock (a replica's summary of the writes it has) contains the reserved "
                "writer id 0"
            )
        return seen

    def has_seen(self, dot: Dot) -> bool:
        """Return whether the replica that sent this clock has seen the write with this id (dot)."""
        if dot.counter <= self.floors.get(dot.actor, 0):
            return True
        return any(first <= dot.counter <= last for first, last in self.runs.get(dot.actor, ()))

    def lacks(self, context: Context) -> list[MissingDots]:
        """Return, for each actor (writing node) in `context`, the writes that the peer is missing.

        A write counts as seen only if the peer has also seen all of that actor's earlier writes.
        """
        return _lacks(context, lambda actor: self.floors.get(actor, 0))


class NodeClock:
    """Records which writes this node has seen, for each partition and actor (writing node).

    `save` adds the accumulated changes to a write batch.
    """

    __slots__ = (
        "_above", "_actors", "_bridged", "_changed", "_drops", "_floor", "_overflow", "_reports",
        "_terms",
    )  # fmt: skip

    def __init__(self) -> None:
        self._actors: dict[Partition, dict[int, None]] = {}
        self._floor: dict[Place, int] = {}
        self._above: dict[Place, list[Run]] = {}
        self._overflow = ClockOverflow()
        self._bridged: dict[Partition, dict[int, int]] = {}
        """For each actor, the counter below which this node has every write that still exists."""
        self._changed: dict[Place, None] = {}
        self._reports: dict[Partition, bytes] = {}
        """The cached encoded clocks of partitions that have not changed."""
        self._drops: dict[Partition, int] = {}
        self._terms: dict[Partition, int] = {}

    def term(self, partition: Partition) -> int:
        """Return the topology epoch in which this node last became a replica of the partition, or
        of another keyspace in it. The partition's node clock was reset in that epoch.
        """
        return self._terms.get(partition, FIRST_EPOCH)

    def begin_term(self, partition: Partition, epoch: int) -> None:
        """Reset a partition's node clock, because this node became a replica of the partition, or
        of another keyspace in it, in this topology epoch.
        """
        self._terms[partition] = epoch
        self.drop(partition)

    def end_term(self, partition: Partition) -> None:
        """Forget the node clock of a partition that this node no longer stores, and the epoch in
        which this node became its replica.
        """
        self.drop(partition)
        self._terms.pop(partition, None)

    def drops_of(self, partition: Partition) -> int:
        """Return how often a partition's node clock has been discarded.

        An anti-entropy comparison is invalid if this count changes during the comparison.
        """
        return self._drops.get(partition, 0)

    def knows(self, partition: Partition) -> bool:
        """Return whether this node has a node clock entry for a partition, or has recorded the
        epoch in which it became the partition's replica.
        """
        return partition in self._terms or bool(self._actors.get(partition))

    def add(self, partition: Partition, dot: Dot) -> None:
        """Record that this node has seen the write with this id (dot). In-order writes cost
        O(1).
        """
        place = (partition, dot.actor)
        floor = self._floor.get(place, 0)
        if dot.counter <= floor:
            return
        if not floor:
            self._actors.setdefault(partition, {})[dot.actor] = None
        if dot.counter == floor + 1 and place not in self._above:
            self._floor[place] = dot.counter
        else:
            self._add_early(place, dot.counter, floor)
        self._changed[place] = None
        self._reports.pop(partition, None)

    def add_new(self, partition: Partition, dot: Dot) -> bool:
        """Record that this node has seen the write with this id (dot).

        Returns False if the write had been seen before.
        """
        place = (partition, dot.actor)
        if 0 < self._floor.get(place, 0) == dot.counter - 1 and place not in self._above:
            self._floor[place] = dot.counter  # The usual case: the actor's next write, in order.
            self._changed[place] = None
            self._reports.pop(partition, None)
            return True
        is_new = not self.has_seen(partition, dot)
        if is_new:
            self.add(partition, dot)
        return is_new

    def floor(self, partition: Partition, actor: int) -> int:
        """Return the counter up to which this node has seen all of the actor's writes in a
        partition.
        """
        return self._floor.get((partition, actor), 0)

    def has_seen(self, partition: Partition, dot: Dot) -> bool:
        """Return whether this node has seen the write with this id (dot)."""
        place = (partition, dot.actor)
        if dot.counter <= self._floor.get(place, 0):
            return True
        runs = self._above.get(place)
        return runs is not None and any(first <= dot.counter <= last for first, last in runs)

    def has_passed(self, partition: Partition, watermark: Mapping[int, int]) -> bool:
        """Return whether this node has seen all the writes that a client session requires.

        `watermark` maps each actor (writing node) to the counter up to which its writes are
        required. The writes in a bridged gap are not, unless the watermark names one of them: the
        session has then seen a write that is lost, and its client must notice that.
        """
        return all(
            self.floor(partition, actor) >= counter or self._is_bridged(partition, actor, counter)
            for actor, counter in watermark.items()
        )

    def gap_ends(self) -> dict[Place, int]:
        """Return, for each entry with gaps, the first counter after its last gap."""
        return {place: runs[-1][0] for place, runs in self._above.items()}

    def has_open_gap(self, place: Place, end: int) -> bool:
        """Return whether an entry has a gap below the counter `end` that is not bridged."""
        bridged = self._bridged.get(place[0], {}).get(place[1], 0)
        return any(bridged < first <= end for first, _ in self._above.get(place, ()))

    def bridge(self, partition: Partition, ends: Mapping[int, int]) -> None:
        """Record that this node has each actor's writes below its counter in `ends`, apart from
        those that no node has.
        """
        self._bridged.setdefault(partition, {}).update(ends)

    def drop_bridges(self, partition: Partition) -> None:
        """Forget a partition's bridges, because a write in one of its gaps may have come back."""
        self._bridged.pop(partition, None)

    def lacks(self, partition: Partition, context: Context) -> list[MissingDots]:
        """Return, for each actor (writing node) in `context`, the writes that this node is missing.

        A write counts as seen only if this node has also seen all of that actor's earlier writes.
        """
        return _lacks(context, lambda actor: self.floor(partition, actor))

    def highest(self, partition: Partition, actor: int) -> int:
        """Return the highest write counter that this node has seen from an actor (writing node),
        even if some of the actor's earlier writes are missing.
        """
        runs = self._above.get((partition, actor))
        return runs[-1][1] if runs else self.floor(partition, actor)

    def report(self, partition: Partition) -> bytes:
        """Return a partition's clock, encoded for a peer. After a change this costs O(actors)."""
        report = self._reports.get(partition)
        if report is None:
            report = self._reports[partition] = self._pack(partition)
        return report

    def digest(self, partition: Partition) -> int:
        """Return the 64-bit hash of a partition's encoded clock."""
        return digest_of(self.report(partition))

    def raise_to(self, partition: Partition, seen: ClockReport, *, own: Dot) -> None:
        """Merge the node clock that a peer had at the start of a completed anti-entropy comparison.

        `own` is the id (dot) of the last write of this process's current actor in the partition.
        The peer's entry for that actor is capped at `own`, because no peer can have seen a later
        write.
        """
        for actor, floor in seen.floors.items():
            place = (partition, actor)
            before = (self._floor.get(place, 0), self._above.get(place))
            runs = [*(before[1] or ()), *seen.runs.get(actor, ())]
            if actor == own.actor:
                floor, runs = min(floor, own.counter), [*(before[1] or ())]
            self._set(place, max(before[0], floor), runs)
            if (self._floor[place], self._above.get(place)) != before:
                self._changed[place] = None
        self._reports.pop(partition, None)

    def save(self, batch: WriteBatch) -> None:
        """Add the node clock's changes since the last call to a write batch.

        The same batch must write the changed records, so that clock and records agree after a
        crash.
        """
        if not self._changed:
            return
        add, family = batch.changes.append, Family.FLOORS
        for place in self._changed:
            is_kept = place in self._floor or (place[1] == _TERM and place[0] in self._terms)
            add((family, _KEY.pack(*place), self._encode(place) if is_kept else None))
        self._changed = {}

    def load(self, entries: Iterable[tuple[bytes, bytes]]) -> None:
        """Load the stored clocks at startup."""
        for key, value in entries:
            partition, actor = _KEY.unpack(key)
            _, floor = _VALUE.unpack_from(value)
            if actor == _TERM:
                self._terms[Partition(partition)] = floor
                continue
            place = (Partition(partition), actor)
            self._actors.setdefault(Partition(partition), {})[actor] = None
            self._floor[place] = floor
            if runs := [(first, last) for first, last in _RUN.iter_unpack(value[_VALUE.size :])]:
                self._above[place] = runs

    def drop(self, partition: Partition, *, keep: int | None = None) -> None:
        """Discard the clock of a partition whose records were lost or removed.

        `keep` names an actor whose entry stays, because none of its writes was lost.
        """
        self.drop_bridges(partition)
        self._drops[partition] = self.drops_of(partition) + 1
        self._reports.pop(partition, None)
        # Store again the epoch in which this node became a replica, in case the data loss has
        # destroyed that entry too.
        if partition in self._terms:
            self._changed[partition, _TERM] = None
        for actor in self._actors.pop(partition, ()):
            if actor == keep:
                self._actors[partition] = {actor: None}
                continue
            place = (partition, actor)
            del self._floor[place]
            self._overflow.forget(place)
            self._above.pop(place, None)
            self._changed[place] = None

    def __iter__(self) -> Iterator[tuple[Place, int]]:
        return iter(self._floor.items())

    def check(self) -> None:
        """Assert that each actor's intervals of seen counters are sorted, disjoint and limited in
        number, and that the cached encodings of the clocks are current.
        """
        for place, runs in self._above.items():
            assert runs and len(runs) <= SEEN_INTERVALS_MAX
            edge = self._floor.get(place, 0)
            for first, last in runs:
                assert edge + 1 < first <= last
                edge = last
        for partition, report in self._reports.items():
            assert report == self._pack(partition)

    def _is_bridged(self, partition: Partition, actor: int, counter: int) -> bool:
        """Return whether this node has seen a write, and all gaps below the write are bridged."""
        bridged = self._bridged.get(partition, {}).get(actor, 0)
        runs = self._above.get((partition, actor), ())
        return any(first <= bridged and first <= counter <= last for first, last in runs)

    def _add_early(self, place: Place, counter: int, floor: int) -> None:
        self._set(place, floor, [*self._above.get(place, ()), (counter, counter)])

    def _set(self, place: Place, floor: int, runs: list[Run]) -> None:
        """Store an actor's entry: all counters up to `floor` have been seen, plus the intervals
        `runs`.

        The intervals may be unordered and may overlap.
        """
        floor, merged = _merge(floor, runs)
        while lowest := self._overflow.take(place, SEEN_INTERVALS_MAX - len(merged)):
            floor, merged = _merge(floor, merged + lowest)
        if excess := merged[SEEN_INTERVALS_MAX:]:
            self._overflow.add(place, excess)
        self._actors.setdefault(place[0], {})[place[1]] = None
        self._floor[place] = floor
        if merged:
            # Keep only the lowest intervals, because the gaps below those will be filled first.
            self._above[place] = merged[:SEEN_INTERVALS_MAX]
        else:
            self._above.pop(place, None)

    def _pack(self, partition: Partition) -> bytes:
        parts = []
        for actor in sorted(self._actors.get(partition, ())):
            place = (partition, actor)
            runs = self._above.get(place, ())
            parts.append(_REPORT.pack(actor, self._floor[place], len(runs)))
            if runs:
                parts += [_RUN.pack(*run) for run in runs]
        return b"".join(parts)

    def _encode(self, place: Place) -> bytes:
        if place[1] == _TERM:
            return _VALUE.pack(_FORMAT, self._terms[place[0]])
        floor = _VALUE.pack(_FORMAT, self._floor.get(place, 0))
        runs = self._above.get(place)
        return floor if runs is None else floor + b"".join(_RUN.pack(*run) for run in runs)


def _merge(floor: int, runs: list[Run]) -> tuple[int, list[Run]]:
    """Return the floor that the intervals reach, and the sorted, disjoint intervals above it."""
    merged: list[Run] = []
    for first, last in sorted(runs):
        if first <= floor + 1:
            floor = max(floor, last)
        elif merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return floor, merged


def _lacks(context: Context, floor: Callable[[int], int]) -> list[MissingDots]:
    # A write counts as seen only if all of its actor's earlier writes were seen too, even if the
    # context lists just that write. Reads check a session's requirements by the same rule.
    needed = (*sorted(context.vector.items()), *sorted(context.dots))
    return [MissingDots(*dot, reached) for dot in needed if (reached := floor(dot[0])) < dot[1]]


def digest_of(report: bytes) -> int:
    """Return the 64-bit hash of an encoded clock."""
    digest: int = mmh3.mmh3_x64_128_uintdigest(report, _SEED)
    return digest & _MASK


def _decode_runs(report: bytes, at: int, count: int, floor: int) -> list[Run]:
    runs: list[Run] = []
    if count > SEEN_INTERVALS_MAX:
        raise BadClockReport(
            "the node clock (a replica's summary of the writes it has) has an invalid number of "
            f"ranges for one writing node: {count}"
        )
    for offset in range(at, at + count * _RUN.size, _RUN.size):
        first, last = _RUN.unpack_from(report, offset)
        if not floor + 1 < first <= last:
            raise BadClockReport(
                "the ranges in the node clock (a replica's summary of the writes it has) are out "
                "of order"
            )
        runs.append((first, last))
        floor = last
    return runs

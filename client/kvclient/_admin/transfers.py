"""Derives the progress of rebalancing from a topology.

A partition passes through three stages: `waiting`, `filling` (the pending replicas receive its
data) and `handing over` (reads switch to the new replicas). Rebalancing is over once every
partition has its target replicas and no node or region is joining or leaving. The topology does not
show how much of a partition has been copied.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvproto import kv_pb2 as pb
from kvproto.text.formatting import count

FILLING = "filling"
WAITING = "waiting"


@dataclass(frozen=True, slots=True)
class Transfer:
    """A partition whose replicas are moving or waiting to move.

    Attributes:
        partition: The partition's number.
        stage: `waiting`, `filling` (data is being copied) or `handing over` (reads are switching to
            the new replicas).
        owners: The nodes that serve its reads now, in order of preference.
        goal: The nodes that will be its replicas.
        newcomers: The nodes in `goal` that have yet to receive the data.
    """

    partition: int
    stage: str
    owners: tuple[str, ...]
    goal: tuple[str, ...]
    newcomers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Alteration:
    """A change of a keyspace's n, r or w that is in progress.

    Attributes:
        keyspace: The keyspace's name.
        stage: `filling` while reads still use the old settings, then `handing over`.
        before: The old n, r and w.
        after: The new n, r and w.
    """

    keyspace: str
    stage: str
    before: tuple[int, int, int]
    after: tuple[int, int, int]

    def __str__(self) -> str:
        pairs = zip("nrw", self.before, self.after, strict=True)
        changed = [f"{name} = {was} -> {now}" for name, was, now in pairs if was != now]
        return f"keyspace {self.keyspace} {self.stage} ({', '.join(changed)})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfers:
    """The progress of rebalancing in a cluster.

    Attributes:
        is_paused: Whether rebalancing is paused, so that no further partition starts to move.
        altering: The changes of a keyspace's n, r or w that are in progress.
        partitions: The partitions that are moving or waiting to move.
        joining: The nodes that become full members once they have received their partitions.
        leaving: The nodes that leave the cluster once others have received their partitions.
        waits: One line for each reason why transfers are blocked, naming the nodes concerned.
        regions: The regions that are being added or removed.
    """

    is_paused: bool = False
    altering: tuple[Alteration, ...] = ()
    partitions: tuple[Transfer, ...] = ()
    joining: tuple[str, ...] = ()
    leaving: tuple[str, ...] = ()
    waits: tuple[str, ...] = ()
    regions: tuple[str, ...] = ()

    @property
    def is_over(self) -> bool:
        """Whether rebalancing has ended, which a cancellation also brings about."""
        return not (
            self.altering or self.partitions or self.joining or self.leaving or self.regions
        )

    @property
    def copies(self) -> int:
        """The number of partition replicas that remain to be copied."""
        return sum(len(each.newcomers) for each in self.partitions)

    @property
    def under_way(self) -> int:
        """The number of partitions that have started to move."""
        return sum(each.stage != WAITING for each in self.partitions)

    def __str__(self) -> str:
        if self.is_over:
            return "no transfers in progress"
        waiting = len(self.partitions) - self.under_way
        parts = [
            *(f"region {name} changing" for name in self.regions),
            *map(str, self.altering),
            f"{count(self.under_way, 'partition')} moving" if self.under_way else "",
            f"{count(waiting, 'partition')} waiting" if waiting else "",
            f"{', '.join(self.joining)} joining" if self.joining else "",
            f"{', '.join(self.leaving)} leaving" if self.leaving else "",
            "paused" if self.is_paused else "",
        ]
        return "; ".join(filter(None, parts))


def transfers_of(known: pb.Topology, *, n: int | None = None) -> Transfers:
    """Return the rebalancing progress that a topology shows. If `n` is given, only the first `n`
    replicas of each partition are considered.
    """
    states = [(member.id, member.state) for member in known.members]
    return Transfers(
        is_paused=known.paused,
        altering=tuple(_alteration(each) for each in known.keyspaces if each.HasField("other")),
        partitions=tuple(_moving(known, n)),
        joining=tuple(node for node, state in states if state == "joining"),
        leaving=tuple(node for node, state in states if state in {"leaving", "withdrawing"}),
        regions=tuple(each.name for each in known.regions if each.state in {"joining", "leaving"}),
    )


def _alteration(keyspace: pb.Keyspace) -> Alteration:
    read, other = ((each.n, each.r, each.w) for each in (keyspace, keyspace.other))
    pair = (read, other) if keyspace.stage == FILLING else (other, read)
    return Alteration(keyspace.name, keyspace.stage, *pair)


def _moving(known: pb.Topology, n: int | None) -> Iterator[Transfer]:
    if not known.transfers and not known.goals:
        return  # The usual case: nothing is rebalancing.
    names = {member.number: member.id for member in known.members}
    width, walk = known.walk_length, list(known.walk)
    transfers = {each.partition: each for each in known.transfers}
    goals = {each.partition: each.owner for each in known.goals}
    terms = {(each.partition, each.owner): each.epoch for each in known.terms}

    def named(row: Sequence[int]) -> tuple[str, ...]:
        return tuple(names[number] for number in row if number in names)

    for partition in sorted({*transfers, *goals}):
        owners = walk[partition * width : (partition + 1) * width][:n]
        moving = transfers.get(partition)
        held, following = set(owners), owners
        if moving is not None and moving.stage == FILLING:
            following = list(moving.owner[:n])
            # A node that replaces a lost replica is listed as a replica as soon as copying starts,
            # but it does not have the data yet.
            begun = {one for one in owners if terms.get((partition, one)) == moving.since}
            held -= begun
        goal = list(goals.get(partition, following)[:n])
        left = [number for number in goal if number not in held]
        stage = WAITING if moving is None else moving.stage
        found = Transfer(partition, stage, named(owners), named(goal), named(left))
        if n is None or found.newcomers or found.owners != found.goal:
            yield found

"""What of a cluster is on its way to other nodes, as its topology says.

    waiting --> filling: newcomers get copies --> handing over: reads turn to them --> done

Decides what is left to move. Laws: nothing is, once every partition has the owners that it is to
have and nobody is joining or leaving.
Tests: tests/unit/client/admin/test_transfers.py.
Source: docs/client.md.
Left out: how much of a partition has been copied, which only its newcomers know.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvproto import kv_pb2 as pb
from kvproto.formatting import count

FILLING = "filling"
WAITING = "waiting"


@dataclass(frozen=True, slots=True)
class Transfer:
    """A partition whose copies move, or are to move.

    Attributes:
        partition: its number.
        stage: `waiting`, `filling` or `handing over`.
        owners: whom reads ask now, in order.
        goal: who will own it.
        newcomers: who of these has still to get a copy.
    """

    partition: int
    stage: str
    owners: tuple[str, ...]
    goal: tuple[str, ...]
    newcomers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Alteration:
    """A keyspace that is getting another n, r or w.

    Attributes:
        keyspace: its name.
        stage: `filling`: reads go by the old numbers yet; or `handing over`: by the new ones.
        before: n, r and w as they were.
        after: and as they are to be.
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
    """All that moves in a cluster.

    Attributes:
        altering: keyspaces that are getting another n, r or w.
        is_paused: no further partition begins to move.
        partitions: those whose copies are not where they are to be.
        joining: nodes that will be members for good once they have their partitions.
        leaving: nodes that will be none once others have theirs.
        waits: what holds copies up, and who: a line each.
    """

    is_paused: bool = False
    altering: tuple[Alteration, ...] = ()
    partitions: tuple[Transfer, ...] = ()
    joining: tuple[str, ...] = ()
    leaving: tuple[str, ...] = ()
    waits: tuple[str, ...] = ()

    @property
    def is_over(self) -> bool:
        """Whether all is where it is to be."""
        return not (self.altering or self.partitions or self.joining or self.leaving)

    @property
    def copies(self) -> int:
        """How many copies of partitions are still to be made."""
        return sum(len(each.newcomers) for each in self.partitions)

    @property
    def under_way(self) -> int:
        """How many partitions have begun to move."""
        return sum(each.stage != WAITING for each in self.partitions)

    def __str__(self) -> str:
        if self.is_over:
            return "nothing moves"
        waiting = len(self.partitions) - self.under_way
        parts = [
            *map(str, self.altering),
            f"{count(self.under_way, 'partition')} moving" if self.under_way else "",
            f"{count(waiting, 'partition')} waiting" if waiting else "",
            f"{', '.join(self.joining)} joining" if self.joining else "",
            f"{', '.join(self.leaving)} leaving" if self.leaving else "",
            "paused" if self.is_paused else "",
        ]
        return "; ".join(filter(None, parts))


def transfers_of(known: pb.Topology, *, n: int | None = None) -> Transfers:
    """Return what moves, of the first `n` copies; None: of all."""
    states = [(member.id, member.state) for member in known.members]
    return Transfers(
        is_paused=known.paused,
        altering=tuple(_alteration(each) for each in known.keyspaces if each.HasField("other")),
        partitions=tuple(_moving(known, n)),
        joining=tuple(node for node, state in states if state == "joining"),
        leaving=tuple(node for node, state in states if state in {"leaving", "withdrawing"}),
    )


def _alteration(keyspace: pb.Keyspace) -> Alteration:
    read, other = ((each.n, each.r, each.w) for each in (keyspace, keyspace.other))
    pair = (read, other) if keyspace.stage == FILLING else (other, read)
    return Alteration(keyspace.name, keyspace.stage, *pair)


def _moving(known: pb.Topology, n: int | None) -> Iterator[Transfer]:
    if not known.transfers and not known.goals:
        return  # nearly always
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
            # Who took the place of a lost copy is in the row already, since the stage began.
            begun = {one for one in owners if terms.get((partition, one)) == moving.since}
            held -= begun
        goal = list(goals.get(partition, following)[:n])
        left = [number for number in goal if number not in held]
        stage = WAITING if moving is None else moving.stage
        found = Transfer(partition, stage, named(owners), named(goal), named(left))
        if n is None or found.newcomers or found.owners != found.goal:
            yield found

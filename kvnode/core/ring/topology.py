"""Who the members are, which keyspaces exist and who owns what: one immutable value with an epoch.

Laws: owners of a partition are distinct, and so are the members of its preference list, which
begins with the owners; ids, addresses and numbers are unique; a number never names two members in
the life of a cluster; a change of the topology raises the epoch by one.
Tests: tests/unit/core/ring/test_topology.py.
Source: DeCandia et al., "Dynamo" (SOSP 2007), sections 4.3 and 6.2 (strategy 3).
Leaves out: what it is made of (kvnode.core.ring.types), how owners are chosen
(kvnode.core.ring.assignment.ownership), the codec, who is alive.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Final

from kvnode.core.ring.assignment.ownership import Owners, assign
from kvnode.core.ring.types import NOBODY, Row
from kvnode.core.ring.types import AppliedChange as AppliedChange
from kvnode.core.ring.types import DroppedKeyspace as DroppedKeyspace
from kvnode.core.ring.types import Durability as Durability
from kvnode.core.ring.types import Keyspace as Keyspace
from kvnode.core.ring.types import Member as Member
from kvnode.core.ring.types import MemberState as MemberState
from kvnode.core.ring.types import NodeId as NodeId
from kvnode.core.ring.types import OwnerTerm as OwnerTerm
from kvnode.core.ring.types import ReplicationSettings as ReplicationSettings
from kvnode.core.ring.types import Resolve as Resolve
from kvnode.core.ring.types import TargetReplicas as TargetReplicas
from kvnode.core.ring.types import Transfer as Transfer
from kvnode.core.ring.types import TransferStage as TransferStage
from kvnode.core.users.rights import User, everybody

CLUSTER_ID_BYTES: Final = 16
PLANNED_EPOCH: Final = 0
"""Of what a cluster.toml says before anybody goes by it (kvnode.core.ring.bootstrap)."""
FIRST_EPOCH: Final = 1
PREFERENCE_MAX: Final = 64
"""Members in one preference list. Bounds what a large cluster keeps for each partition; further
stand-ins would only be asked when more than 60 nodes in a row are unreachable."""

MemberRow = tuple[Member, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """The members, keyspaces and owners of one epoch.

    All fields but the indexes are plain data: two topologies are equal when their data are. The
    indexes are built once, at O(partitions + members); preference lists on first use.
    """

    cluster_id: bytes
    name: str
    epoch: int
    partitions: int
    """How many; a power of two, fixed at the cluster's birth."""
    members: tuple[Member, ...]
    """In order of their numbers."""
    next_number: int
    """What the next new member gets; above every number that was ever given out."""
    keyspaces: tuple[Keyspace, ...]
    owner_numbers: Owners
    """For each partition, the numbers of the owners that reads ask, in order, as many as the
    largest n needs. NOBODY has the place of a lost copy that there is no node for: `row` leaves it
    out."""
    dropped: tuple[DroppedKeyspace, ...] = ()
    """The latest keyspaces that are no more, in order. What is left of them goes by and by."""
    made: tuple[AppliedChange, ...] = ()
    """The latest changes, in order."""
    transfers: tuple[Transfer, ...] = ()
    """What moves now, in order of partitions."""
    goals: tuple[TargetReplicas, ...] = ()
    """What is still to move, in order of partitions; who moves already gets this row after that."""
    is_paused: bool = False
    """Whether no further partition is to begin to move."""
    terms: tuple[OwnerTerm, ...] = ()
    """Of owners that are such since a later epoch than the first, in order."""
    users: tuple[User, ...] = ()
    """In order of their names; without the administrator, as long as he is as he was."""
    message: bytes = field(default=b"", repr=False, compare=False)
    """What it came in, if another node told it: a newer version may have said more than is known
    here, which is handed on with it (kvnode.runtime.topology_codec)."""

    _by_id: dict[str, Member] = field(init=False, repr=False, compare=False)
    _by_number: dict[int, Member] = field(init=False, repr=False, compare=False)
    _by_user: dict[str, User] = field(init=False, repr=False, compare=False)
    _by_keyspace: dict[str, Keyspace] = field(init=False, repr=False, compare=False)
    _by_stored: dict[str, Keyspace] = field(init=False, repr=False, compare=False)
    _owner_rows: dict[int, tuple[MemberRow, ...]] = field(init=False, repr=False, compare=False)
    _preferences: dict[int, MemberRow] = field(init=False, repr=False, compare=False)
    _moving: dict[int, Transfer] = field(init=False, repr=False, compare=False)
    _terms: dict[tuple[int, int], int] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        def keep(name: str, value: object) -> None:
            object.__setattr__(self, name, value)  # frozen: the indexes are set here only

        keep("_by_id", {member.id: member for member in self.members})
        keep("_by_number", {member.number: member for member in self.members})
        keep("_by_user", everybody(self.users))
        keep("_by_keyspace", {keyspace.name: keyspace for keyspace in self.keyspaces})
        keep("_by_stored", {keyspace.stored: keyspace for keyspace in self.keyspaces})
        keep("_preferences", {})
        keep("_moving", {transfer.partition: transfer for transfer in self.transfers})
        keep("_terms", {(partition, owner): epoch for partition, owner, epoch in self.terms})
        self._check()
        keep("_owner_rows", {n: self._rows(n) for n in sorted({k.n for k in self.keyspaces})})

    @classmethod
    def at_birth(
        cls,
        *,
        cluster_id: bytes,
        name: str,
        partitions: int,
        members: Sequence[Member],
        keyspaces: Sequence[Keyspace],
    ) -> Topology:
        """Return a new cluster's first topology."""
        replicas = max(keyspace.n for keyspace in keyspaces)
        owning = [member for member in members if member.owns]
        return cls(
            cluster_id=cluster_id,
            name=name,
            epoch=FIRST_EPOCH,
            partitions=partitions,
            members=_in_order(members),
            next_number=1 + max(member.number for member in members),
            keyspaces=tuple(keyspaces),
            owner_numbers=assign((), owning, partitions=partitions, replicas=replicas),
        )

    @property
    def is_planned(self) -> bool:
        """Whether nobody goes by it yet: its cluster is not founded, or lives and was not heard."""
        return self.epoch == PLANNED_EPOCH

    @property
    def altering(self) -> tuple[Keyspace, ...]:
        """The keyspaces whose n, r or w change."""
        return tuple(keyspace for keyspace in self.keyspaces if keyspace.other is not None)

    @property
    def partition_bits(self) -> int:
        """How many top bits of a token name its partition."""
        return self.partitions.bit_length() - 1

    @property
    def replicas(self) -> int:
        """The largest n of all keyspaces: how many owners a partition is meant to have."""
        return max(keyspace.copies for keyspace in self.keyspaces)

    def owners(self, partition: int, n: int) -> MemberRow:
        """Return the first `n` owners, in order; fewer only where there are too few nodes.

        Cost: two look-ups for an n that a keyspace uses; the same tuple object each time.
        """
        rows = self._owner_rows.get(n)
        return self._row(partition, n) if rows is None else rows[partition]

    def row(self, partition: int, n: int) -> tuple[int, ...]:
        """Return the numbers of the first `n` owners that reads ask, in order; fewer only where
        there are too few nodes."""
        row = self.owner_numbers[partition][:n]
        return row if NOBODY not in row else _present(row)

    def holders(self, partition: int, n: int) -> tuple[int, ...]:
        """Return the numbers of all who must hold what a keyspace with this n has in a partition:
        those of `row`, and while it moves those of its other row that are not among them."""
        row = self.row(partition, n)
        if not self._moving or partition not in self._moving:
            return row
        other = _present(self._moving[partition].row[:n])
        return row + tuple(each for each in other if each not in row)

    def transfer(self, partition: int) -> Transfer | None:
        """Return how a partition's copies move; None: they do not."""
        return self._moving.get(partition)

    def newcomers(self, partition: int) -> Row:
        """Return who must be proven before a partition's stage ends: it is new since that began."""
        transfer = self._moving.get(partition)
        if transfer is None:
            return ()
        is_new = transfer.stage is TransferStage.FILLING
        row = _present(transfer.row if is_new else self.owner_numbers[partition])
        return tuple(each for each in row if self.term(partition, each) >= transfer.since)

    def predecessor(self, partition: int, newcomer: int) -> int:
        """Return whose place a newcomer takes in a partition that fills; NOBODY: no one's."""
        transfer, read = self._moving.get(partition), self.owner_numbers[partition]
        if transfer is None or transfer.stage is not TransferStage.FILLING:
            return NOBODY
        both = {*read}.intersection(transfer.row) - {NOBODY}
        come, go = ([each for each in row if each not in both] for row in (transfer.row, read))
        return go[come.index(newcomer)] if newcomer in come else NOBODY

    def term(self, partition: int, owner: int) -> int:
        """Return the epoch since which a holder has been one without a break."""
        return self._terms.get((partition, owner), FIRST_EPOCH)

    @property
    def voters(self) -> MemberRow:
        """Return the members whose vote counts for the next topology."""
        return tuple(member for member in self.members if member.votes)

    def preference(self, partition: int) -> MemberRow:
        """Return the owners and then the stand-ins, in the order in which they are asked.

        Stand-ins come in the order in which the ring's next partitions name them. A keyspace's
        primaries are the first n; all that follow are fallbacks, further owners included. Holds
        every member that stays, up to `PREFERENCE_MAX`. Cost: a walk at first use, then one
        look-up.
        """
        found = self._preferences.get(partition)
        if found is None:
            found = self._preferences[partition] = self._walk(partition)
        return found

    def keyspace(self, name: str) -> Keyspace | None:
        """Return the keyspace of that name, or None."""
        return self._by_keyspace.get(name)

    def stored(self, name: str) -> Keyspace | None:
        """Return the keyspace whose records are stored under a name; None: it is no more."""
        return self._by_stored.get(name)

    def member(self, node: str) -> Member | None:
        """Return the member with that id, or None."""
        return self._by_id.get(node)

    def user(self, name: str) -> User | None:
        """Return the user of that name, or None."""
        return self._by_user.get(name)

    def by_number(self, number: int) -> Member | None:
        """Return the member with that number, or None if it left or never was."""
        return self._by_number.get(number)

    def partitions_of(self, number: int) -> tuple[int, ...]:
        """Return the partitions that a member holds, in order, for the largest n."""
        moving = self._moving
        return tuple(
            partition
            for partition, row in enumerate(self.owner_numbers)
            if number in row or (partition in moving and number in moving[partition].row)
        )

    def with_members(self, members: Sequence[Member]) -> Topology:
        """Return the next epoch with these members; owners move as little as the laws allow.

        A member that was there before keeps its number; a new one takes `next_number` or above.
        """
        for member in members:
            known = self._by_id.get(member.id)
            assert (
                member.number >= self.next_number
                if known is None
                else member.number == known.number
            ), member
        numbers = [member.number + 1 for member in members]
        return replace(
            self,
            epoch=self.epoch + 1,
            members=_in_order(members),
            next_number=max(self.next_number, *numbers),
            owner_numbers=assign(
                self.owner_numbers, members, partitions=self.partitions, replicas=self.replicas
            ),
        )

    def _row(self, partition: int, n: int) -> MemberRow:
        return tuple(self._by_number[number] for number in self.row(partition, n))

    def _rows(self, n: int) -> tuple[MemberRow, ...]:
        return tuple(self._row(partition, n) for partition in range(self.partitions))

    def _walk(self, partition: int) -> MemberRow:
        ring = self.owner_numbers[partition + 1 :] + self.owner_numbers[:partition]
        seen = dict.fromkeys(self.row(partition, self.replicas))
        # Who leaves stands in for nobody: it would never go. Members that own nothing come last.
        staying = {member.number for member in self.members if member.stays}
        end = min(PREFERENCE_MAX, len(staying.union(seen)))
        for number in chain(chain.from_iterable(ring), self._by_number):
            if len(seen) >= end:
                break
            if number in staying:
                seen[number] = None
        return tuple(self._by_number[number] for number in seen)

    def _check(self) -> None:
        """Assert every invariant of the value. Cost: O(partitions * replicas + members)."""
        assert len(self.cluster_id) == CLUSTER_ID_BYTES
        assert self.epoch >= PLANNED_EPOCH
        assert self.partitions.bit_count() == 1
        self._check_members()
        assert len(self._by_keyspace) == len(self.keyspaces) > 0
        assert len(self.owner_numbers) == self.partitions
        width = len(self.owner_numbers[0])
        assert min(self.replicas, len(self.members)) <= width <= self.replicas
        others = [*(each.row for each in self.transfers), *(each.row for each in self.goals)]
        for row in chain(self.owner_numbers, others):
            present = row if NOBODY not in row else _present(row)
            assert len(row) == width and len(present) == len({*present}) > 0, row
            assert row[0] != NOBODY, row
            assert all(number in self._by_number for number in present), row

    def _check_members(self) -> None:
        assert len(self._by_id) == len(self._by_number) == len(self.members) > 0
        assert len({member.address for member in self.members}) == len(self.members)
        assert list(self._by_number) == sorted(self._by_number)
        assert 0 < min(self._by_number) <= max(self._by_number) < self.next_number
        assert all(member.weight >= 0 for member in self.members)


def _in_order(members: Sequence[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.number))


def _present(row: Row) -> Row:
    return tuple(number for number in row if number != NOBODY)

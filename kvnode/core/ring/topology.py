"""The topology: an immutable snapshot of the members, keyspaces and partition owners.

Invariants:
- The nodes in a partition's preference list are distinct, and the owners come first.
- Members' ids, addresses and numbers are unique, and a number is never reused.
- Every change increases the epoch.

See Dynamo (SOSP 2007), sections 4.3 and 6.2 (strategy 3).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Final

from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.ring.assignment.components import by_region
from kvnode.core.ring.assignment.ownership import Owners
from kvnode.core.ring.assignment.placement import any_smaller, place_nested
from kvnode.core.ring.assignment.regions import assign_regions
from kvnode.core.ring.rights import User, users_by_name
from kvnode.core.ring.types import DEFAULT_REGION as DEFAULT_REGION
from kvnode.core.ring.types import VACANT, PreferenceList, moved_up
from kvnode.core.ring.types import AppliedChange as AppliedChange
from kvnode.core.ring.types import Consistency as Consistency
from kvnode.core.ring.types import DroppedKeyspace as DroppedKeyspace
from kvnode.core.ring.types import Durability as Durability
from kvnode.core.ring.types import Evict as Evict
from kvnode.core.ring.types import JournalEnd as JournalEnd
from kvnode.core.ring.types import Keyspace as Keyspace
from kvnode.core.ring.types import Member as Member
from kvnode.core.ring.types import MemberState as MemberState
from kvnode.core.ring.types import NodeId as NodeId
from kvnode.core.ring.types import OwnerTerm as OwnerTerm
from kvnode.core.ring.types import Region as Region
from kvnode.core.ring.types import RegionState as RegionState
from kvnode.core.ring.types import ReplicationSettings as ReplicationSettings
from kvnode.core.ring.types import Resolve as Resolve
from kvnode.core.ring.types import TargetReplicas as TargetReplicas
from kvnode.core.ring.types import Transfer as Transfer
from kvnode.core.ring.types import TransferStage as TransferStage

CLUSTER_ID_BYTES: Final = 16
PLANNED_EPOCH: Final = 0
"""The epoch of a topology that was read from cluster.toml and is not in effect yet."""
FIRST_EPOCH: Final = 1
PREFERENCE_MAX: Final = 64
"""The maximum number of members in a preference list, including fallback nodes. It bounds the
memory per partition in a large cluster. Further fallback nodes would be needed only if over 60
consecutive nodes were unreachable.
"""

MemberList = tuple[Member, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """The members, keyspaces and owners of one epoch.

    Two topologies are equal if their data fields are. The indexes are built once, in O(partitions +
    members), and preference lists on first use.
    """

    cluster_id: bytes
    name: str
    epoch: int
    partitions: int
    """The number of partitions: a power of two that is fixed when the cluster is created."""
    members: tuple[Member, ...]
    """The members, ordered by number."""
    next_number: int
    """The number for the next new member, which is above all numbers ever assigned."""
    keyspaces: tuple[Keyspace, ...]
    owner_numbers: Owners
    """For each partition, the node numbers of the owners that reads use, in preference order.

    Each list is as long as the largest n. VACANT marks the position of a lost replica that has no
    replacement; the method `current_replicas` leaves such positions out.
    """
    dropped: tuple[DroppedKeyspace, ...] = ()
    """The most recently dropped keyspaces, in order. Their data is removed in the background."""
    made: tuple[AppliedChange, ...] = ()
    """The most recently applied changes, in order."""
    transfers: tuple[Transfer, ...] = ()
    """The transfers that are in progress, ordered by partition."""
    goals: tuple[TargetReplicas, ...] = ()
    """The target preference lists of the partitions that have yet to move, ordered by partition. If
    a partition is already moving, that transfer finishes first.
    """
    is_paused: bool = False
    """Whether starting further transfers is paused."""
    terms: tuple[OwnerTerm, ...] = ()
    """For each owner that acquired a partition after the cluster was created, the epoch in which it
    did so. The entries are sorted by partition and owner.
    """
    users: tuple[User, ...] = ()
    """The users, ordered by name. The user `admin` is listed only if it has been changed."""
    has_conditional_writes: bool = False
    """Whether conditional writes are enabled (kvnode.core.membership.paxos.enabling). It is never
    reset.
    """
    departed: tuple[JournalEnd, ...] = ()
    """The journal ends of the members that left most recently, in order. Lost members have none."""
    regions: tuple[Region, ...] = ()
    """The regions in the order of their creation. It is empty if none was ever declared."""
    founding_level: int = 0
    """The feature level of the release that created the cluster (kvnode.core.ring.features), or 0
    if that release did not record it.
    """
    message: bytes = field(default=b"", repr=False, compare=False)
    """The encoded form in which another node sent this topology. It is passed on unchanged, because
    a newer version may have added fields (kvnode.runtime.topology_codec).
    """

    partition_bits: int = field(init=False, repr=False, compare=False)
    """The number of top bits of a token that select its partition."""
    has_notifications: bool = field(init=False, repr=False, compare=False)
    """Whether a keyspace has notification flags. Every Redis command reads this."""
    region_of: dict[int, str] = field(init=False, repr=False, compare=False)
    """The region of each member, by node number."""
    is_multi_region: bool = field(init=False, repr=False, compare=False)
    """Whether there are several regions, including those that are joining or leaving."""
    expelled: frozenset[int] = field(init=False, repr=False, compare=False)
    """The numbers of the expelled members."""
    _by_id: dict[str, Member] = field(init=False, repr=False, compare=False)
    _by_number: dict[int, Member] = field(init=False, repr=False, compare=False)
    _by_user: dict[str, User] = field(init=False, repr=False, compare=False)
    _by_keyspace: dict[str, Keyspace] = field(init=False, repr=False, compare=False)
    _by_stored: dict[str, Keyspace] = field(init=False, repr=False, compare=False)
    _owner_lists: dict[int, tuple[MemberList, ...]] = field(init=False, repr=False, compare=False)
    _preferences: dict[int, MemberList] = field(init=False, repr=False, compare=False)
    _moving: dict[int, Transfer] = field(init=False, repr=False, compare=False)
    _terms: dict[tuple[int, int], int] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        def keep(name: str, value: object) -> None:
            # The class is frozen, and only this method sets the indexes.
            object.__setattr__(self, name, value)

        keep("partition_bits", self.partitions.bit_length() - 1)
        keep("has_notifications", any(each.notify_keyspace_events for each in self.keyspaces))
        keep("region_of", {member.number: member.region for member in self.members})
        keep("is_multi_region", len(self.regions) > 1)
        keep("expelled", frozenset(each.number for each in self.members if each.is_expelled))
        keep("_by_id", {member.id: member for member in self.members})
        keep("_by_number", {member.number: member for member in self.members})
        keep("_by_user", users_by_name(self.users))
        keep("_by_keyspace", {keyspace.name: keyspace for keyspace in self.keyspaces})
        keep("_by_stored", {keyspace.stored: keyspace for keyspace in self.keyspaces})
        keep("_preferences", {})
        keep("_moving", {transfer.partition: transfer for transfer in self.transfers})
        keep("_terms", {(partition, owner): epoch for partition, owner, epoch in self.terms})
        self._check()
        keep(
            "_owner_lists",
            {n: self._all_owner_lists(n) for n in sorted({k.n for k in self.keyspaces})},
        )

    @classmethod
    def initial(
        cls,
        *,
        cluster_id: bytes,
        name: str,
        partitions: int,
        members: Sequence[Member],
        keyspaces: Sequence[Keyspace],
        regions: Sequence[Region] = (),
        founding_level: int = 0,
    ) -> Topology:
        """Return a new cluster's first topology."""
        ns = {keyspace.n for keyspace in keyspaces}
        owning = [member for member in members if member.owns]
        if len(regions) > 1:
            owners = assign_regions(
                (), owning, regions, {}, partitions=partitions, replicas=max(ns)
            )
        else:
            owners = place_nested(owning, ns, partitions=partitions)
        return cls(
            cluster_id=cluster_id,
            name=name,
            epoch=FIRST_EPOCH,
            partitions=partitions,
            members=_in_order(members),
            next_number=1 + max(member.number for member in members),
            keyspaces=tuple(keyspaces),
            regions=tuple(regions),
            owner_numbers=owners,
            founding_level=founding_level,
        )

    @property
    def is_planned(self) -> bool:
        """Whether this topology comes from cluster.toml and is not in effect yet."""
        return self.epoch == PLANNED_EPOCH

    @property
    def altering(self) -> tuple[Keyspace, ...]:
        """The keyspaces whose n, r or w is changing."""
        return tuple(keyspace for keyspace in self.keyspaces if keyspace.other is not None)

    @property
    def has_feed(self) -> bool:
        """Whether a keyspace has a change feed."""
        return any(keyspace.feed_s for keyspace in self.keyspaces)

    @property
    def discarded_at(self) -> int:
        """The latest epoch in which a keyspace was dropped or flushed, or 0."""
        flushes = [each.generation for each in self.keyspaces if each.flushed]
        return max([self.dropped[-1].epoch if self.dropped else 0, *flushes])

    @property
    def replicas(self) -> int:
        """The largest n of all keyspaces, which is the number of owners that a partition should
        have.
        """
        return max(keyspace.copies for keyspace in self.keyspaces)

    @property
    def has_smaller_n(self) -> bool:
        """Whether some keyspace has several replicas, but fewer than another keyspace."""
        return any_smaller((keyspace.copies for keyspace in self.keyspaces), self.replicas)

    def owners(self, partition: int, n: int) -> MemberList:
        """Return the first `n` owners of a partition, or fewer if there are too few nodes.

        The result is cached for every n that a keyspace uses.
        """
        lists = self._owner_lists.get(n)
        return self._owner_list(partition, n) if lists is None else lists[partition]

    def current_replicas(self, partition: int, n: int) -> tuple[int, ...]:
        """Return the numbers of the first `n` owners that reads use, or fewer if nodes are
        lacking.
        """
        nodes = self.owner_numbers[partition][:n]
        return nodes if VACANT not in nodes else _present(nodes)

    def holders(self, partition: int, n: int) -> tuple[int, ...]:
        """Return the numbers of a partition's current and pending replicas for a keyspace with this
        n.
        """
        nodes = self.current_replicas(partition, n)
        if not self._moving or partition not in self._moving:
            return nodes
        other = _present(self._moving[partition].owners[:n])
        return nodes + tuple(each for each in other if each not in nodes)

    def active(self, nodes: Iterable[int]) -> tuple[int, ...]:
        """Return these nodes without the expelled ones.

        Every rule that waits for all replicas or all members waits only for the active ones.
        """
        return tuple([node for node in nodes if node not in self.expelled])

    def active_replicas(self, name: str, key: bytes) -> int:
        """Return the r with which a read reaches all active replicas of a client's key.

        The result is 0 if the keyspace does not exist.
        """
        if (keyspace := self.keyspace(name)) is None:
            return 0
        partition = partition_of_key(encode_key(name, key), self.partition_bits)
        expelled = self.expelled.intersection(self.current_replicas(partition, keyspace.n))
        return max(1, min(keyspace.n, len(self.members)) - len(expelled))

    @property
    def active_members(self) -> MemberList:
        """The members that are not expelled."""
        return tuple(member for member in self.members if not member.is_expelled)

    def transfer(self, partition: int) -> Transfer | None:
        """Return a partition's transfer, or None if it is not moving."""
        return self._moving.get(partition)

    def target_lists(self) -> list[PreferenceList]:
        """Return the preference lists as they will be once all planned moves have finished."""
        lists = [*self.owner_numbers]
        for transfer in self.transfers:
            if transfer.stage is TransferStage.FILLING:
                lists[transfer.partition] = transfer.owners
        for partition, owners in self.goals:
            lists[partition] = owners
        return lists

    def pending_replicas(self, partition: int) -> PreferenceList:
        """Return a moving partition's pending replicas, which must catch up before its transfer can
        advance to the next stage.
        """
        transfer = self._moving.get(partition)
        if transfer is None:
            return ()
        is_new = transfer.stage is TransferStage.FILLING
        nodes = _present(transfer.owners if is_new else self.owner_numbers[partition])
        return tuple(each for each in nodes if self.term(partition, each) >= transfer.since)

    def promoted(self, partition: int) -> PreferenceList:
        """Return the pending replicas that already own a partition, and are receiving the keyspaces
        of an earlier position (kvnode.core.ring.routes).
        """
        transfer = self._moving.get(partition)
        if transfer is None or transfer.stage is not TransferStage.FILLING:
            return ()
        nodes = moved_up(self.owner_numbers[partition], transfer.owners)
        return tuple(each for each in nodes if self.term(partition, each) >= transfer.since)

    def predecessor(self, partition: int, pending: int) -> int:
        """Return the owner that a pending replica replaces while it receives a partition, or
        VACANT.
        """
        transfer, read = self._moving.get(partition), self.owner_numbers[partition]
        if transfer is None or transfer.stage is not TransferStage.FILLING:
            return VACANT
        both = {*read}.intersection(transfer.owners) - {VACANT}
        come, go = (
            [each for each in nodes if each not in both] for nodes in (transfer.owners, read)
        )
        return go[come.index(pending)] if pending in come else VACANT

    def term(self, partition: int, owner: int) -> int:
        """Return the epoch since which a node has replicated a partition without interruption."""
        return self._terms.get((partition, owner), FIRST_EPOCH)

    @property
    def voters(self) -> MemberList:
        """The members that vote on the next topology."""
        return tuple(member for member in self.members if member.votes)

    def preference(self, partition: int) -> MemberList:
        """Return a partition's preference list: its owners, followed by the fallback nodes.

        Fallback nodes are ordered by their appearance in the following partitions of the ring. For
        a keyspace, the first n are primaries and all others are fallbacks. The list has every
        member that is not leaving, up to `PREFERENCE_MAX`. It is cached after the first call.
        """
        found = self._preferences.get(partition)
        if found is None:
            found = self._preferences[partition] = self._walk(partition)
        return found

    def keyspace(self, name: str) -> Keyspace | None:
        """Return the keyspace of that name, or None."""
        return self._by_keyspace.get(name)

    def stored(self, name: str) -> Keyspace | None:
        """Return the keyspace for a name as it appears in storage keys, which includes its
        generation.

        Returns None if the keyspace was dropped or is unknown.
        """
        return self._by_stored.get(name)

    def member(self, node: str) -> Member | None:
        """Return the member with that id, or None."""
        return self._by_id.get(node)

    def is_remote(self, here: int, there: int) -> bool:
        """Return whether two nodes are members of different regions."""
        regions = self.region_of
        return here in regions and there in regions and regions[here] != regions[there]

    def region(self, name: str) -> Region | None:
        """Return the declared region of that name, or None."""
        return next((region for region in self.regions if region.name == name), None)

    def home_of(self, keyspace: Keyspace) -> str:
        """Return the region in which a keyspace's conditional calls are proposed."""
        return keyspace.home or (self.regions[0].name if self.regions else DEFAULT_REGION)

    def user(self, name: str) -> User | None:
        """Return the user of that name, or None."""
        return self._by_user.get(name)

    def by_number(self, number: int) -> Member | None:
        """Return the member with that number, or None if there is none."""
        return self._by_number.get(number)

    def partitions_of(self, number: int) -> tuple[int, ...]:
        """Return, in order, the partitions of which a member is a current or pending replica."""
        moving = self._moving
        return tuple(
            partition
            for partition, nodes in enumerate(self.owner_numbers)
            if number in nodes or (partition in moving and number in moving[partition].owners)
        )

    def with_members(self, members: Sequence[Member]) -> Topology:
        """Return the next epoch with these members, moving as few replicas as possible.

        An existing member must keep its number, and a new one must have `next_number` or above.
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
            owner_numbers=assign_regions(
                self.owner_numbers,
                members,
                self.regions,
                by_region(self.owner_numbers, self.region_of),
                partitions=self.partitions,
                replicas=self.replicas,
                has_smaller_n=self.has_smaller_n,
            ),
        )

    def _owner_list(self, partition: int, n: int) -> MemberList:
        return tuple(self._by_number[number] for number in self.current_replicas(partition, n))

    def _all_owner_lists(self, n: int) -> tuple[MemberList, ...]:
        return tuple(self._owner_list(partition, n) for partition in range(self.partitions))

    def _walk(self, partition: int) -> MemberList:
        ring = self.owner_numbers[partition + 1 :] + self.owner_numbers[:partition]
        seen = dict.fromkeys(self.current_replicas(partition, self.replicas))
        # A leaving member is not used as a fallback node, because it would keep receiving hints and
        # could never leave. Members that own no partitions come last.
        staying = {member.number for member in self.members if member.stays}
        end = min(PREFERENCE_MAX, len(staying.union(seen)))
        for number in chain(chain.from_iterable(ring), self._by_number):
            if len(seen) >= end:
                break
            if number in staying:
                seen[number] = None
        return tuple(self._by_number[number] for number in seen)

    def _check(self) -> None:
        """Assert the invariants. This costs O(partitions * replicas + members)."""
        assert len(self.cluster_id) == CLUSTER_ID_BYTES
        assert self.epoch >= PLANNED_EPOCH
        assert self.partitions.bit_count() == 1
        self._check_members()
        assert len(self._by_keyspace) == len(self.keyspaces) > 0
        assert len(self.owner_numbers) == self.partitions
        width = len(self.owner_numbers[0])
        assert min(self.replicas, len(self.members)) <= width <= self.replicas
        others = [*(each.owners for each in self.transfers), *(each.owners for each in self.goals)]
        for nodes in chain(self.owner_numbers, others):
            present = nodes if VACANT not in nodes else _present(nodes)
            assert len(nodes) == width and len(present) == len({*present}) > 0, nodes
            assert nodes[0] != VACANT, nodes
            assert all(number in self._by_number for number in present), nodes

    def _check_members(self) -> None:
        assert len(self._by_id) == len(self._by_number) == len(self.members) > 0
        assert len({member.address for member in self.members}) == len(self.members)
        assert list(self._by_number) == sorted(self._by_number)
        assert 0 < min(self._by_number) <= max(self._by_number) < self.next_number
        assert all(member.weight >= 0 for member in self.members)


def _in_order(members: Sequence[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.number))


def _present(nodes: PreferenceList) -> PreferenceList:
    return tuple(number for number in nodes if number != VACANT)

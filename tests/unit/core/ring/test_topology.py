"""Tests for Topology: look-ups, preference lists and the next epoch."""

from __future__ import annotations

from dataclasses import FrozenInstanceError, replace

import pytest

from kvnode.core.ring.topology import (
    PREFERENCE_MAX,
    Keyspace,
    Member,
    MemberState,
    NodeId,
    Topology,
    Transfer,
    TransferStage,
)
from kvnode.core.ring.types import VACANT


def member(number: int, *, rack: str = "", weight: float = 1.0) -> Member:
    return Member(
        id=NodeId(f"n{number}"),
        number=number,
        address=f"127.0.0.1:{7000 + number}",
        rack=rack,
        weight=weight,
    )


def members(count: int) -> list[Member]:
    return [member(number) for number in range(1, count + 1)]


def topology(count: int = 5, *, partitions: int = 64) -> Topology:
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=partitions,
        members=members(count),
        keyspaces=[Keyspace(name="default"), Keyspace(name="logs", n=2, r=1, w=1)],
    )


def test_a_new_cluster_begins_with_epoch_one_and_every_partition_owned() -> None:
    born = topology()
    assert born.epoch == 1
    assert all(len(born.owners(partition, 3)) == 3 for partition in range(64))


def test_keyspace_with_a_lower_n_uses_a_prefix_of_the_replicas() -> None:
    born = topology()
    assert all(born.owners(p, 2) == born.owners(p, 3)[:2] for p in range(64))
    assert born.owners(0, 1) == born.owners(0, 3)[:1]


def test_replica_and_preference_lists_are_cached() -> None:
    born = topology()
    assert born.owners(9, 3) is born.owners(9, 3)
    assert born.owners(9, 2) is born.owners(9, 2)
    assert born.preference(9) is born.preference(9)


def test_preference_list_has_every_member_once_with_the_replicas_first() -> None:
    born = topology(7)
    for partition in range(64):
        listed = born.preference(partition)
        assert listed[:3] == born.owners(partition, 3)
        assert sorted(m.number for m in listed) == [1, 2, 3, 4, 5, 6, 7]


def test_fallbacks_come_in_the_order_of_the_next_partitions_on_the_ring() -> None:
    born = topology(4)
    first = born.preference(63)
    following = next(m for m in born.owners(0, 3) if m not in first[:3])
    assert first[3] == following


def test_member_without_partitions_is_still_a_fallback() -> None:
    light = [*members(4), member(5, weight=0.001)]
    born = Topology.initial(
        cluster_id=b"c" * 16, name="t", partitions=4, members=light, keyspaces=[Keyspace(name="d")]
    )
    assert born.partitions_of(5) == ()
    assert born.preference(0)[-1].number == 5


def test_leaving_member_is_no_fallback_and_joining_member_has_no_vote() -> None:
    born = topology(6)
    states = {5: MemberState.JOINING, 6: MemberState.LEAVING}
    after = replace(
        born,
        members=tuple(replace(m, state=states.get(m.number, m.state)) for m in born.members),
    )
    for partition in range(64):
        listed = [m.number for m in after.preference(partition)]
        assert 6 not in listed[3:]
        assert {1, 2, 3, 4, 5} <= {*listed}
    assert [m.number for m in after.voters] == [1, 2, 3, 4, 6]


def test_holders_lists_current_then_pending_replicas_without_duplicates() -> None:
    born = replace(topology(), owner_numbers=((1, 2, 3),) * 64)
    moving = replace(born, transfers=(Transfer(7, (4, 2, 1), TransferStage.FILLING, 2),))
    assert (moving.current_replicas(7, 3), moving.holders(7, 3)) == ((1, 2, 3), (1, 2, 3, 4))
    assert moving.holders(7, 1) == (1, 4)
    assert moving.holders(8, 3) == (1, 2, 3)
    assert 7 in moving.partitions_of(4)


def test_unreplaced_lost_replica_shortens_the_replica_list() -> None:
    short = replace(topology(), owner_numbers=((1, 0, 3),) * 64)
    assert [m.number for m in short.owners(0, 3)] == [1, 3]
    assert (short.current_replicas(0, 2), short.holders(0, 3)) == ((1,), (1, 3))
    assert [m.number for m in short.preference(0)][:2] == [1, 3]


def test_a_preference_list_is_bounded_in_a_large_cluster() -> None:
    assert len(topology(100, partitions=256).preference(17)) == PREFERENCE_MAX


def test_fallbacks_for_one_node_are_spread_over_many_members() -> None:
    born = topology(20, partitions=256)
    fallbacks = {born.preference(p)[3].number for p in born.partitions_of(1)}
    assert len(fallbacks) >= 10


def test_look_ups_find_members_and_keyspaces_or_none() -> None:
    born = topology()
    found = born.member("n3")
    assert found is not None
    assert found is born.by_number(3)
    assert born.member("n9") is None
    assert born.by_number(9) is None
    assert born.keyspace("logs") == Keyspace(name="logs", n=2, r=1, w=1)
    assert born.keyspace("nope") is None


def test_partitions_of_returns_the_partitions_that_a_member_replicates() -> None:
    born = topology()
    mine = born.partitions_of(2)
    assert mine == tuple(p for p in range(64) if 2 in born.owner_numbers[p])
    assert len(mine) in (38, 39)


def test_partition_bits_are_the_logarithm_of_the_partitions() -> None:
    assert topology(partitions=64).partition_bits == 6
    assert topology(partitions=1).partition_bits == 0


def test_equality_ignores_cached_look_ups() -> None:
    one, other = topology(), topology()
    one.preference(3)
    assert one == other


def test_a_topology_cannot_be_changed() -> None:
    with pytest.raises(FrozenInstanceError):
        topology().epoch = 2  # type: ignore[misc]


def test_new_member_raises_the_epoch_and_takes_its_share() -> None:
    born = topology(4)
    grown = born.with_members([*born.members, member(5)])
    assert grown.epoch == born.epoch + 1
    assert len(grown.partitions_of(5)) in (38, 39)
    assert grown.next_number == 6


def test_a_leavers_number_is_never_given_to_another() -> None:
    born = topology(5)
    shrunk = born.with_members(born.members[:4])
    assert shrunk.next_number == 6
    late = replace(member(5), id=NodeId("other"))
    with pytest.raises(AssertionError):
        shrunk.with_members([*shrunk.members, late])


def test_a_known_member_cannot_change_its_number() -> None:
    born = topology(4)
    with pytest.raises(AssertionError):
        born.with_members([*born.members[:3], replace(born.members[3], number=9)])


def test_a_new_address_moves_nothing() -> None:
    born = topology(5)
    moved = born.with_members([replace(born.members[0], address="10.0.0.1:1"), *born.members[1:]])
    assert moved.owner_numbers == born.owner_numbers
    assert moved.owners(0, 3) != born.owners(0, 3) or 1 not in born.owner_numbers[0]


def test_every_member_replicates_everything_if_there_are_fewer_than_n() -> None:
    shrunk = topology(4).with_members(members(2))
    assert all(sorted(row) == [1, 2] for row in shrunk.owner_numbers)
    assert len(shrunk.owners(0, 3)) == 2


@pytest.mark.parametrize(
    "broken",
    [
        pytest.param({"cluster_id": b"short"}, id="a short cluster id"),
        pytest.param({"epoch": -1}, id="no epoch"),
        pytest.param({"partitions": 63}, id="partitions not a power of two"),
        pytest.param({"members": ()}, id="no members"),
        pytest.param({"keyspaces": ()}, id="no keyspaces"),
        pytest.param({"keyspaces": (Keyspace(name="a"),) * 2}, id="a keyspace twice"),
        pytest.param({"next_number": 5}, id="a number that is taken"),
        pytest.param({"members": tuple(reversed(members(5)))}, id="members out of order"),
        pytest.param(
            {"members": (*members(4), replace(member(5), address="127.0.0.1:7001"))},
            id="an address twice",
        ),
        pytest.param(
            {"members": (*members(4), replace(member(5), id=NodeId("n1")))}, id="an id twice"
        ),
        pytest.param({"owner_numbers": ((1, 2, 3),) * 63}, id="a partition without owners"),
        pytest.param({"owner_numbers": ((1, 2, 2),) * 64}, id="an owner twice"),
        pytest.param({"owner_numbers": ((1, 2, 9),) * 64}, id="an unknown owner"),
        pytest.param({"owner_numbers": ((1, 2),) * 64}, id="too few owners"),
    ],
)
def test_invalid_topology_is_rejected_on_construction(broken: dict[str, object]) -> None:
    with pytest.raises((AssertionError, ValueError)):
        replace(topology(), **broken)  # type: ignore[arg-type]


@pytest.mark.parametrize("broken", [{"r": 4}, {"w": 0}, {"r": 0}, {"w": 4}, {"ttl_s": 0}])
def test_keyspace_with_invalid_settings_fails_an_assertion(broken: dict[str, int]) -> None:
    with pytest.raises(AssertionError):
        replace(Keyspace(name="x"), **broken)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("read", "filled", "stage", "wanted"),
    [
        ((1, 2, 3), (4, 2, 3), TransferStage.FILLING, {4: 1}),
        ((1, 2, 3), (3, 5, 4), TransferStage.FILLING, {5: 1, 4: 2}),
        ((1, VACANT, 3), (1, 4, 5), TransferStage.FILLING, {5: 3}),
        ((1, 2, 3), (1, 2, 3), TransferStage.FILLING, {}),
        ((4, 2, 3), (1, 2, 3), TransferStage.HANDING_OVER, {}),
    ],
)
def test_each_pending_replica_has_its_own_predecessor_while_streaming(read, filled, stage, wanted):
    moving = replace(
        topology(partitions=1), owner_numbers=(read,), transfers=(Transfer(0, filled, stage, 2),)
    )
    found = {number: moving.predecessor(0, number) for number in range(1, 6)}
    assert found == dict.fromkeys(found, VACANT) | wanted

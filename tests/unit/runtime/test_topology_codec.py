"""Tests that a topology survives encoding and decoding, and that invalid messages are refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from kvnode.core.ring.topology import (
    Durability,
    Evict,
    Keyspace,
    Member,
    MemberState,
    NodeId,
    OwnerTerm,
    ReplicationSettings,
    Resolve,
    TargetReplicas,
    Topology,
    Transfer,
    TransferStage,
)
from kvnode.runtime.topology_codec import decode_topology, digest_of_owners, encode_topology
from kvproto import kv_pb2
from tests.unit.core.builders import topology

EVERYTHING = [
    Keyspace(name="default"),
    Keyspace(
        name="all",
        n=5,
        r=1,
        w=4,
        sloppy=False,
        resolve=Resolve.SIBLINGS,
        ttl_s=60,
        durability=Durability.PERIODIC,
        isolate_commands=False,
        feed_s=60,
        feed_since=7,
        notify_keyspace_events="AKE",
        max_bytes=5_000_000,
        evict=Evict.LRU,
    ),
]


def grown() -> Topology:
    first = topology(5, keyspaces=EVERYTHING)
    more = Member(id=NodeId("n6"), number=6, address="[::1]:7006", rack="b", weight=2.5)
    return first.with_members([*first.members[1:], more])


def moving() -> Topology:
    still = topology(5)
    first, *others = still.members
    short = (still.owner_numbers[0][0], 0, still.owner_numbers[0][2])
    return replace(
        still,
        members=(replace(first, weight=0.0, state=MemberState.LEAVING), *others),
        owner_numbers=(short, *still.owner_numbers[1:]),
        transfers=(Transfer(3, (1, 2, 5), TransferStage.HANDING_OVER, 17),),
        goals=(TargetReplicas(4, (5, 4, 3)),),
        terms=(OwnerTerm(3, 5, 17),),
        is_paused=True,
    )


def altering() -> Topology:
    other = ReplicationSettings(5, 1, 5)
    changing = Keyspace(name="default", other=other, stage=TransferStage.HANDING_OVER, since=17)
    return topology(5, keyspaces=[changing, EVERYTHING[1]])


@pytest.mark.parametrize(
    "value",
    [topology(3), topology(1), topology(2), grown(), moving(), altering()],
    ids=["3", "1", "2", "grown", "moving", "altering"],
)
def test_topology_round_trips(value: Topology) -> None:
    data = encode_topology(value).SerializeToString()
    assert decode_topology(kv_pb2.Topology.FromString(data)) == value


MORE = b"\x9a\x06\x04more"
"""Field number 99, which stands for a field that a newer version adds."""


def of_a_newer_version() -> kv_pb2.Topology:
    message = encode_topology(topology(3))
    for each in (message, message.members[1], message.keyspaces[0]):
        each.MergeFromString(MORE)
    return message


def test_unknown_fields_are_preserved() -> None:
    newer = of_a_newer_version()
    handed_on = encode_topology(decode_topology(newer))
    assert handed_on.SerializeToString(deterministic=True).count(MORE) == 3
    assert handed_on == newer


def test_unknown_fields_survive_a_topology_change() -> None:
    known = decode_topology(of_a_newer_version())
    first, second, third = known.members
    changed = known.with_members([first, replace(second, address="moved:1"), third])
    message = encode_topology(changed)
    assert (message.epoch, message.members[1].address) == (2, "moved:1")
    assert message.members[1].SerializeToString().endswith(MORE)
    assert message.SerializeToString().count(MORE) == 3
    without = encode_topology(known.with_members([first, third]))
    assert [member.number for member in without.members] == [1, 3]
    assert without.SerializeToString().count(MORE) == 2


def test_topologies_have_one_digest_if_and_only_if_they_name_the_same_owners() -> None:
    ours = digest_of_owners(topology(5))
    moved = [replace(one, address=f"host:{one.number}") for one in topology(5).members]
    assert digest_of_owners(replace(topology(5), members=tuple(moved))) == ours
    assert digest_of_owners(topology(5, keyspaces=[Keyspace(name="default", n=2)])) != ours
    renamed = [replace(one, id=NodeId(f"m{one.number}")) for one in topology(5).members]
    assert digest_of_owners(replace(topology(5), members=tuple(renamed))) != ours
    assert digest_of_owners(topology(4)) != ours


def test_next_member_number_survives_encoding() -> None:
    assert decode_topology(encode_topology(grown())).next_number == 7


def spoil_walk(message: kv_pb2.Topology) -> None:
    del message.walk[-1]


def spoil_width(message: kv_pb2.Topology) -> None:
    message.walk_length = 0


def spoil_owner(message: kv_pb2.Topology) -> None:
    message.walk[0] = 99


def spoil_duplicate(message: kv_pb2.Topology) -> None:
    message.members[1].number = message.members[0].number


def spoil_state(message: kv_pb2.Topology) -> None:
    message.members[0].state = "dreaming"


def spoil_resolve(message: kv_pb2.Topology) -> None:
    message.keyspaces[0].resolve = "dice"


def spoil_quorum(message: kv_pb2.Topology) -> None:
    message.keyspaces[0].r = 9


def spoil_cluster(message: kv_pb2.Topology) -> None:
    message.cluster_id = b"short"


def spoil_epoch(message: kv_pb2.Topology) -> None:
    message.epoch = 0


@pytest.mark.parametrize(
    "spoil",
    [
        spoil_walk, spoil_width, spoil_owner, spoil_duplicate, spoil_state, spoil_resolve,
        spoil_quorum, spoil_cluster, spoil_epoch,
    ],
    ids=lambda spoil: spoil.__name__,
)  # fmt: skip
def test_invalid_topology_is_refused(spoil: Callable[[kv_pb2.Topology], None]) -> None:
    message = encode_topology(topology())
    spoil(message)
    with pytest.raises((ValueError, AssertionError)):
        decode_topology(message)


def test_empty_message_is_refused() -> None:
    with pytest.raises(ValueError, match="preference lists do not match"):
        decode_topology(kv_pb2.Topology())


def test_a_topology_that_differs_is_encoded_differently() -> None:
    value = topology()
    other = replace(value, epoch=value.epoch + 1)
    assert encode_topology(value) != encode_topology(other)

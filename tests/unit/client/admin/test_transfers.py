"""How the progress of rebalancing is derived from a topology."""

from __future__ import annotations

import pytest

from kvclient._admin.transfers import Transfer, transfers_of
from kvproto import kv_pb2 as pb


def topology(*states: str, **more: object) -> pb.Topology:
    """Return a topology of four partitions on n1 to n3, with a fourth node that has none yet."""
    members = [
        pb.Member(id=f"n{number}", number=number, state=state)
        for number, state in enumerate(states or ("joined",) * 4, 1)
    ]
    return pb.Topology(
        epoch=7, partitions=4, walk_length=3, walk=[1, 2, 3] * 4, members=members, **more
    )  # type: ignore[arg-type]


def row(partition: int, *owners: int, **more: object) -> pb.PartitionRow:
    return pb.PartitionRow(partition=partition, owner=owners, **more)  # type: ignore[arg-type]


def test_a_stable_topology_has_no_transfers() -> None:
    found = transfers_of(topology())
    assert (found.is_over, found.copies, found.under_way, str(found)) == (
        True,
        0,
        0,
        "no transfers in progress",
    )


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        ("filling", "keyspace carts filling (n = 3 -> 5, w = 2 -> 3)"),
        ("handing over", "keyspace carts handing over (n = 5 -> 3, w = 3 -> 2)"),
    ],
)
def test_a_change_of_n_r_or_w_is_reported_with_its_stage(stage: str, expected: str) -> None:
    numbers = pb.KeyspaceNumbers(n=5, r=2, w=3)
    carts = pb.Keyspace(name="carts", n=3, r=2, w=2, other=numbers, stage=stage)
    found = transfers_of(topology(keyspaces=[carts, pb.Keyspace(name="default", n=3)]))
    assert (found.is_over, str(found)) == (False, expected)
    assert transfers_of(topology(keyspaces=[pb.Keyspace(name="default", n=3)])).is_over


def test_each_transfer_reports_its_stage_and_pending_replicas() -> None:
    found = transfers_of(
        topology(
            transfers=[row(0, 1, 2, 4, stage="filling"), row(2, 4, 2, 3, stage="handing over")],
            goals=[row(1, 4, 2, 3), row(2, 1, 2, 3)],
        )
    )
    now = ("n1", "n2", "n3")
    assert found.partitions == (
        Transfer(0, "filling", now, ("n1", "n2", "n4"), ("n4",)),
        Transfer(1, "waiting", now, ("n4", "n2", "n3"), ("n4",)),
        Transfer(2, "handing over", now, now, ()),
    )
    assert (found.under_way, found.copies, found.is_over) == (2, 2, False)
    assert str(found) == "2 partitions moving; 1 partition waiting"


def test_the_replacement_of_a_lost_replica_is_pending_although_in_the_preference_list() -> None:
    found = transfers_of(
        topology(
            transfers=[row(0, 1, 2, 3, stage="filling", since=7)],
            terms=[pb.OwnerTerm(partition=0, owner=3, epoch=7)],
        )
    )
    assert found.partitions[0].newcomers == ("n3",)


def test_transfers_beyond_the_first_n_replicas_are_filtered_out() -> None:
    moving = topology(transfers=[row(0, 1, 2, 4, stage="filling")])
    assert transfers_of(moving, n=2).partitions == ()


def test_joining_and_leaving_nodes_are_reported() -> None:
    found = transfers_of(topology("joined", "leaving", "withdrawing", "joining", paused=True))
    assert (found.joining, found.leaving, found.is_over) == (("n4",), ("n2", "n3"), False)
    assert str(found) == "n4 joining; n2, n3 leaving; paused"

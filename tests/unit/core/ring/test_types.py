"""Tests for the derived properties of the Member and Keyspace data types."""

from __future__ import annotations

import pytest

from kvnode.core.ring.types import (
    Keyspace,
    Member,
    MemberState,
    NodeId,
    ReplicationSettings,
    TransferStage,
)


@pytest.mark.parametrize(
    ("state", "weight", "reported"),
    [
        (MemberState.JOINING, 1.0, (False, True, True)),
        (MemberState.JOINED, 1.0, (True, True, True)),
        (MemberState.JOINED, 0.0, (True, True, False)),
        (MemberState.LEAVING, 1.0, (True, False, False)),
        (MemberState.WITHDRAWING, 1.0, (False, False, False)),
    ],
)
def test_member_state_determines_whether_it_votes_stays_and_owns_partitions(
    state: MemberState, weight: float, reported: tuple[bool, bool, bool]
) -> None:
    member = Member(id=NodeId("n1"), number=1, address="a:1", weight=weight, state=state)
    assert (member.votes, member.stays, member.owns) == reported


def test_keyspace_uses_the_greater_n_during_a_replication_change() -> None:
    assert Keyspace(name="a").copies == 3
    for n, copies in ((1, 3), (5, 5)):
        other = ReplicationSettings(n, 1, 1)
        assert Keyspace(name="a", other=other, stage=TransferStage.FILLING).copies == copies

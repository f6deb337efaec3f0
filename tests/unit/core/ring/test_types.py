"""Plain data: who votes, stays and owns, by what a member's state says."""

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
    ("state", "weight", "said"),
    [
        (MemberState.JOINING, 1.0, (False, True, True)),
        (MemberState.JOINED, 1.0, (True, True, True)),
        (MemberState.JOINED, 0.0, (True, True, False)),
        (MemberState.LEAVING, 1.0, (True, False, False)),
        (MemberState.WITHDRAWING, 1.0, (False, False, False)),
    ],
)
def test_a_members_state_says_whether_it_votes_stays_and_owns(
    state: MemberState, weight: float, said: tuple[bool, bool, bool]
) -> None:
    member = Member(id=NodeId("n1"), number=1, address="a:1", weight=weight, state=state)
    assert (member.votes, member.stays, member.owns) == said


def test_whoever_owns_a_keyspace_by_either_n_holds_its_records() -> None:
    assert Keyspace(name="a").copies == 3
    for n, copies in ((1, 3), (5, 5)):
        other = ReplicationSettings(n, 1, 1)
        assert Keyspace(name="a", other=other, stage=TransferStage.FILLING).copies == copies

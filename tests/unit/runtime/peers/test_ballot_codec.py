"""Ballots and status reports round-trip, and unknown kinds are rejected."""

from __future__ import annotations

import pytest

from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.member_status import MemberStatus
from kvnode.runtime.peers.ballot_codec import (
    decode_ballot,
    decode_status,
    encode_ballot,
    encode_status,
)
from kvproto import peer_pb2


@pytest.mark.parametrize("kind", BallotKind)
def test_ballot_round_trips(kind: BallotKind) -> None:
    ballot = Ballot(kind, 7, Round(3, 2**64 - 1), 5, Round(2, 9), b"topology")
    assert decode_ballot(encode_ballot(ballot)) == ballot


def test_ballot_of_an_unknown_kind_is_rejected() -> None:
    with pytest.raises(ValueError, match="9"):
        decode_ballot(peer_pb2.Ballot(kind=9))  # type: ignore[arg-type]


def test_status_report_round_trips() -> None:
    status = MemberStatus(7, frozenset({3, 1}), 1 << 40, 5, keeps=True, absent=frozenset({2}))
    assert decode_status(encode_status(status)) == status

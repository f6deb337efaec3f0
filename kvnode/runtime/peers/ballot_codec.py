"""What members say to agree on the next topology, and tell of themselves while copies move:
messages of the core to the wire and back.

Law: what is decoded is what was encoded. Tests: tests/unit/runtime/peers/test_ballot_codec.py.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages import NodeNumber, PeerBallots, PeerStatus
from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.member_status import MemberStatus
from kvproto import peer_pb2

Letter = PeerBallots | PeerStatus


def encode_letters(frame: peer_pb2.PeerFrame, letters: Sequence[Ballot | MemberStatus]) -> None:
    """Put letters into a frame; of how its sender stands the latest counts."""
    for letter in letters:
        if isinstance(letter, Ballot):
            frame.ballots.append(encode_ballot(letter))
        else:
            frame.standing.CopyFrom(encode_standing(letter))


def decode_letters(sender: NodeNumber, frame: peer_pb2.PeerFrame) -> list[Letter]:
    """Return the letters of a frame. Raises: ValueError."""
    letters: list[Letter] = []
    if frame.ballots:
        letters.append(PeerBallots(sender, [decode_ballot(each) for each in frame.ballots]))
    if frame.HasField("standing"):
        letters.append(PeerStatus(sender, decode_standing(frame.standing)))
    return letters


def encode_ballot(ballot: Ballot) -> peer_pb2.Ballot:
    """Return the message."""
    return peer_pb2.Ballot(
        kind=int(ballot.kind),  # type: ignore[arg-type]
        epoch=ballot.epoch,
        round=ballot.round.number,
        proposer=ballot.round.proposer,
        voter=ballot.voter,
        accepted_round=ballot.accepted.number,
        accepted_proposer=ballot.accepted.proposer,
        topology=ballot.topology,
        recovers=ballot.recovers,
        base=ballot.base,
    )


def decode_ballot(message: peer_pb2.Ballot) -> Ballot:
    """Return the value. Raises: ValueError, if it is of no kind that is known here."""
    return Ballot(
        BallotKind(message.kind),
        message.epoch,
        Round(message.round, message.proposer),
        message.voter,
        Round(message.accepted_round, message.accepted_proposer),
        message.topology,
        message.recovers,
        message.base,
    )


def encode_standing(standing: MemberStatus) -> peer_pb2.Standing:
    """Return the message."""
    told = standing._asdict() | {"proven": sorted(standing.proven)}
    return peer_pb2.Standing(**told)


def decode_standing(message: peer_pb2.Standing) -> MemberStatus:
    """Return the value."""
    return MemberStatus(
        message.epoch,
        frozenset(message.proven),
        message.bytes,
        message.free_bytes,
        message.keeps,
        message.voter,
    )

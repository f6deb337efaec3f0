"""Encodes and decodes the control messages between members: Paxos ballots and status reports."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import NodeNumber, PeerBallots, PeerStatus
from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.types import JournalEnd
from kvproto import peer_pb2

ControlEvent = PeerBallots | PeerStatus


def encode_control(frame: peer_pb2.PeerFrame, letters: Sequence[Ballot | MemberStatus]) -> None:
    """Add ballots and status reports to a frame. Only the last status report is kept."""
    for letter in letters:
        if isinstance(letter, Ballot):
            frame.ballots.append(encode_ballot(letter))
        else:
            frame.standing.CopyFrom(encode_status(letter))


def decode_control(sender: NodeNumber, frame: peer_pb2.PeerFrame) -> list[ControlEvent]:
    """Return the ballots and the status report of a frame.

    Raises:
        ValueError: A ballot is of an unknown kind.
    """
    letters: list[ControlEvent] = []
    if frame.ballots:
        letters.append(PeerBallots(sender, [decode_ballot(each) for each in frame.ballots]))
    if frame.HasField("standing"):
        letters.append(PeerStatus(sender, decode_status(frame.standing)))
    return letters


def encode_ballot(ballot: Ballot) -> peer_pb2.Ballot:
    """Convert a ballot to its protobuf message."""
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
    """Convert a protobuf message to a ballot.

    Raises:
        ValueError: The ballot is of an unknown kind.
    """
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


def encode_status(status: MemberStatus) -> peer_pb2.Standing:
    """Convert a status report to its protobuf message."""
    fields = status._asdict()
    fields |= {name: sorted(fields[name]) for name in ("proven", "absent", "unproven")}
    if status.journal_end is not None:
        fields["journal_end"] = status.journal_end._asdict()
    return peer_pb2.Standing(**fields)


def decode_status(message: peer_pb2.Standing) -> MemberStatus:
    """Convert a protobuf message to a status report."""
    end = message.journal_end
    return MemberStatus(
        message.epoch,
        frozenset(message.proven),
        message.bytes,
        message.free_bytes,
        message.keeps,
        message.voter,
        JournalEnd(end.number, end.journal_id, end.position) if end.number else None,
        frozenset(message.absent),
        frozenset(message.unproven),
    )

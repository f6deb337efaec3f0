"""Recovers a cluster that can no longer reach a majority, because members or disks are lost.

The recovery is a Paxos round in which every remaining member must take part. Each member sends a
promise and reports the newest topology that it knows. The resulting topology removes the lost
members and makes all others voters again.

The upper 32 bits of an epoch are its generation, which each recovery increases by one. The new
epoch is therefore greater than any that the lost members may have decided. The lower 32 bits are
random, so that two parts of a cluster that declare each other lost never use the same epoch.

Invariants:
- Every member that is not declared lost must agree, and no member that is declared lost may be
  reachable.
- A recovery that a member has already accepted takes precedence over a new one.
- A recovery is refused while a majority can still decide, because the recovery could undo that
  majority's decision.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Mapping, Sequence

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.membership.paxos.acceptor import Acceptor
from kvnode.core.membership.paxos.backoff import ProposerBackoff
from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import Change, InvalidChange, NameVoter, RemoveRegion, changed
from kvnode.core.ring.membership import Recover, can_decide, check_recovery
from kvnode.core.ring.topology import Member, Topology

RECOVERY = b"recovery"
"""The key in Family.META under which a member stores its Paxos state for a quorum recovery.

The value is: u64 generation | promised and accepted rounds | accepted topology.
"""
_HEAD = struct.Struct("<QQQQQ")
_HALF = 32
_LOW = (1 << _HALF) - 1


def generation_of(topology: Topology) -> int:
    """Return how many recoveries from a lost majority the cluster had undergone at this
    topology.
    """
    return topology.epoch >> _HALF


class QuorumRecovery:
    """One member's Paxos proposer and acceptor for recovering from the loss of a majority."""

    __slots__ = (
        "_accepted", "_actor", "_again_at", "_answers", "_awaited", "_backoff", "_decode",
        "_encode", "_generation", "_number", "_promised", "_proposal", "_round", "_tries", "_value",
        "_voter", "decided",
    )  # fmt: skip

    def __init__(
        self,
        number: NodeNumber,
        actor: int,
        voter: Acceptor,
        *,
        encode: Callable[[Topology], bytes],
        decode: Callable[[bytes], Topology],
    ) -> None:
        """Create the state with no recovery in progress. `Proposer` documents the arguments."""
        self._number = number
        self._actor = actor
        self._voter = voter
        self._encode = encode
        self._decode = decode
        self._generation = 0
        self._promised = self._accepted = NO_ROUND
        self._value = b""
        self._proposal: Proposal | None = None
        self._round = NO_ROUND
        self._tries = 0
        self._answers: dict[NodeNumber, Ballot] = {}
        self._awaited = BallotKind.PROMISED
        self._again_at = Instant(0)
        self._backoff = ProposerBackoff()
        self.decided: bytes | None = None

    # ---- voting --------------------------------------------------------------------------

    def load(self, row: bytes | None) -> None:
        """Load the promise and acceptance that are stored under `RECOVERY`, at startup."""
        if row is not None:
            self._generation, *rounds = _HEAD.unpack_from(row)
            self._promised, self._accepted = Round(*rounds[:2]), Round(*rounds[2:])
            self._value = row[_HEAD.size :]

    def on_request(self, ballot: Ballot, topology: Topology, batch: WriteBatch) -> Ballot | None:
        """Handle PREPARE or ACCEPT. Return the reply to send once the batch is durable, if any."""
        generation = generation_of(topology)
        if ballot.epoch != generation:
            return None
        if self._generation != generation:
            self._generation, self._value = generation, b""
            self._promised = self._accepted = NO_ROUND
        ballot = ballot._replace(voter=self._voter.voting_id(topology, self._number))
        if ballot.round < self._promised:
            return ballot._replace(kind=BallotKind.DECLINED, round=self._promised, topology=b"")
        self._promised, kind = ballot.round, BallotKind.PROMISED
        if ballot.kind is BallotKind.ACCEPT:
            kind, self._accepted, self._value = BallotKind.ACCEPTED, ballot.round, ballot.topology
        head = _HEAD.pack(self._generation, *self._promised, *self._accepted)
        batch.put(Family.META, RECOVERY, head + self._value)
        if kind is BallotKind.ACCEPTED:
            return ballot._replace(kind=kind, topology=b"")
        reply = ballot._replace(kind=kind, accepted=self._accepted, topology=self._value)
        newest = self._voter.accepted_after(topology.epoch) or self._encode(topology)
        return reply._replace(base=newest)

    # ---- proposing -----------------------------------------------------------------------

    def submit(self, proposal: Proposal, topology: Topology, near: Collection[NodeNumber]) -> None:
        """Start a recovery that removes the members which the proposal declares lost.

        `near` holds the numbers of the reachable members.
        """
        self._give_up("another `kvnode recover` was requested")
        self._proposal, self._again_at, self._backoff = proposal, Instant(0), ProposerBackoff()
        self.follow(topology)  # A retried recovery may already have been applied.
        try:
            check_names(proposal.changes, topology, self._number, near)
        except InvalidChange as exc:
            self._end(ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc), reason=exc.reason))

    def follow(self, topology: Topology) -> None:
        """Report the pending recovery as successful if the new topology lists it as applied."""
        proposal = self._proposal
        if proposal is not None:
            for made in topology.made:
                if made.id == proposal.id:
                    self._end(ProposalOutcome(ProposalResult.MADE, made.epoch))

    def on_time(self, now: Instant, topology: Topology, out: Outbox) -> None:
        """Start a new round with all remaining members, or fail the proposal at its deadline."""
        if self._proposal is None or self.decided is not None:
            return
        if now >= self._proposal.ends_at:
            left = self._left(self._proposal, topology)
            silent = [member.id for member in left if member.number not in self._answers]
            text = (
                f"{', '.join(silent) or 'a member'} did not respond; a recovery needs every "
                "member that is not lost"
            )
            self._give_up(text)
        elif now >= self._again_at:
            self._again_at, self._awaited = Instant(now + self._backoff.us), BallotKind.PROMISED
            self._backoff.on_late()
            self._tries = max(self._tries, self._promised.number) + 1
            self._round, self._answers = Round(self._tries, self._actor), {}
            self._request(
                Ballot(BallotKind.PREPARE, generation_of(topology), self._round, 0), topology, out
            )

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if nothing is scheduled."""
        return (
            None if self._proposal is None else Instant(min(self._again_at, self._proposal.ends_at))
        )

    def on_answer(
        self, sender: NodeNumber, ballot: Ballot, topology: Topology, out: Outbox
    ) -> None:
        """Handle a member's Paxos reply, and enter the next phase once every member that is not
        lost has replied.
        """
        if ballot.kind is BallotKind.DECLINED:
            self._tries = max(self._tries, ballot.round.number)
            return
        if self._proposal is None or (ballot.round, ballot.kind) != (self._round, self._awaited):
            return
        self._answers[sender] = ballot
        if any(
            member.number not in self._answers for member in self._left(self._proposal, topology)
        ):
            return
        answers, self._answers = self._answers, {}
        if ballot.kind is BallotKind.ACCEPTED:
            # This member is one of the acceptors, so `_value` is the accepted topology.
            self.decided = self._value
            return
        try:
            value = self._choose(answers, self._proposal, topology)
        except InvalidChange as exc:
            self._end(ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc), reason=exc.reason))
            return
        self._awaited = BallotKind.ACCEPTED
        self._proposal.is_proposed = True
        accept = Ballot(BallotKind.ACCEPT, ballot.epoch, self._round, 0)
        self._request(accept._replace(topology=value), topology, out)

    def _choose(
        self, answers: Mapping[NodeNumber, Ballot], proposal: Proposal, topology: Topology
    ) -> bytes:
        """Return the encoded topology to send in ACCEPT.

        If any member has already accepted a topology, this is the one from the latest round.
        Otherwise it is the result of applying the recovery to the newest topology that any member
        knows.

        Raises:
            InvalidChange: The recovery is not allowed.
        """
        latest = max(answers.values(), key=lambda each: each.accepted)
        if latest.accepted != NO_ROUND:
            return latest.topology
        known = (self._decode(each.base) for each in answers.values())
        base = max(known, key=lambda each: each.epoch)
        store_ids = {number: each.voter for number, each in answers.items()}
        # Check against this node's current topology, which is as new as any member's, because
        # topologies spread with every message. A later topology that was accepted but not decided
        # might give members their votes back. It can be ignored, because deciding it would need
        # those very votes.
        check_recovery(topology, lost_in(proposal.changes), store_ids)
        low = (self._actor + self._tries) & _LOW
        epoch = generation_of(base) + 1 << _HALF | max(1, low)
        regions = [each for each in _lost_regions(proposal.changes) if base.region(each.name)]
        others = {member.id for member in base.members} - {*in_lost_regions(regions, base)}
        lost = tuple(name for name in lost_in(proposal.changes) if name in others)
        named = (NameVoter(*entry) for entry in store_ids.items())
        return self._encode(
            changed(base, (*regions, Recover(lost), *named), proposal.id, epoch=epoch)
        )

    def _request(self, ballot: Ballot, topology: Topology, out: Outbox) -> None:
        assert self._proposal is not None
        for member in self._left(self._proposal, topology):
            out.send(member.number, ballot._replace(recovers=True))

    @staticmethod
    def _left(proposal: Proposal, topology: Topology) -> list[Member]:
        lost = lost_in(proposal.changes)
        return [member for member in topology.members if member.id not in lost]

    def _give_up(self, why: str) -> None:
        is_proposed = self._proposal is not None and self._proposal.is_proposed
        result = ProposalResult.UNCERTAIN if is_proposed else ProposalResult.UNAVAILABLE
        self._end(ProposalOutcome(result, why=why))

    def _end(self, outcome: ProposalOutcome) -> None:
        proposal, self._proposal = self._proposal, None
        if proposal is not None:
            proposal.done(outcome)


def with_recovery(
    changes: Sequence[Change], topology: Topology, store_ids: Mapping[int, int]
) -> tuple[Change, ...]:
    """Return the changes as a recovery, if the regions that they declare lost leave no majority."""
    lost = in_lost_regions(changes, topology)
    if lost and is_recovery(changes):
        lost += lost_in(changes)
    elif not lost or can_decide(topology, lost, store_ids):
        return tuple(changes)
    return (*(each for each in changes if not isinstance(each, Recover)), Recover(lost))


def in_lost_regions(changes: Sequence[Change], topology: Topology) -> tuple[str, ...]:
    """Return the members of the regions that these changes declare lost."""
    names = {region.name for region in _lost_regions(changes)}
    return tuple(member.id for member in topology.members if member.region in names)


def _lost_regions(changes: Sequence[Change]) -> list[RemoveRegion]:
    return [change for change in changes if isinstance(change, RemoveRegion) and change.lost]


def is_recovery(changes: Sequence[Change]) -> bool:
    """Return whether these changes request a recovery from the loss of a majority."""
    return any(isinstance(change, Recover) for change in changes)


def lost_in(changes: Sequence[Change]) -> tuple[str, ...]:
    """Return the members that a recovery names as lost."""
    return next(change.lost for change in changes if isinstance(change, Recover))


def check_names(
    changes: Sequence[Change],
    topology: Topology,
    here: NodeNumber,
    near: Collection[NodeNumber],
) -> None:
    """Check that a recovery from a lost majority changes nothing but lost regions, and that every
    member declared lost is unreachable.

    Raises:
        InvalidChange: Either condition is not met.
    """
    if len(changes) - len(_lost_regions(changes)) > 1:
        raise InvalidChange(
            "a recovery cannot be combined with other changes; make them afterwards"
        )
    for name in lost_in(changes):
        member = topology.member(name)
        if member is None:
            raise InvalidChange(
                f"{name} is not a member; name the members that are permanently lost"
            )
        if member.number in (here, *near):
            if name in in_lost_regions(changes, topology):
                raise InvalidChange(
                    f"{name} is reachable, so region {member.region} is not lost; if {name} has "
                    "only just stopped, try again in a few seconds"
                )
            raise InvalidChange(
                f"{name} is reachable, so it is not lost; leave it out, even if its disk was lost"
            )

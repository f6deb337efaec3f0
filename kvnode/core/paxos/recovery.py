"""Going on where too few are left to agree on anything: members are lost for good, or their disks
were, and with them what they had promised.

    wish --PREPARE--> all who are left promise, and tell the newest topology that they know
         --ACCEPT---> all accept --> decided, in the next generation of epochs; all of them vote

An epoch's upper half is its generation, which rises by one with each recovery: so it is greater
than any that the lost ones may have decided. Its lower half is drawn, so that two parts of a
cluster that give each other up never share a number.

Laws: all who are not named must agree, and of who is named nobody may answer; what some of them
have accepted already goes first; nothing is recovered while a majority can still decide, since that
might be undone. Tests: tests/unit/core/paxos/test_recovery.py. Left out: what
is lost with them (kvnode.core.ring.plans says it before).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Mapping, Sequence

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.messages import Instant, NodeNumber, Outbox
from kvnode.core.paxos.acceptor import Acceptor
from kvnode.core.paxos.backoff import ProposerBackoff
from kvnode.core.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import Change, InvalidChange, NameVoter, changed
from kvnode.core.ring.membership import Recover, check_recovery
from kvnode.core.ring.topology import Member, Topology

RECOVERY = b"recovery"
"""In Family.META: u64 generation | rounds promised and accepted | the topology so accepted."""
_HEAD = struct.Struct("<QQQQQ")
_HALF = 32
_LOW = (1 << _HALF) - 1


def generation_of(topology: Topology) -> int:
    """Return how many recoveries led to a topology."""
    return topology.epoch >> _HALF


class QuorumRecovery:
    """One member's part in a recovery."""

    __slots__ = (
        "_accepted", "_actor", "_again_at", "_answers", "_awaited", "_decode", "_encode",
        "_generation", "_number", "_patience", "_promised", "_round", "_tries", "_value",
        "_voter", "_wish", "decided",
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
        """Begin without one; the arguments are as kvnode.core.paxos.proposer says."""
        self._number = number
        self._actor = actor
        self._voter = voter
        self._encode = encode
        self._decode = decode
        self._generation = 0
        self._promised = self._accepted = NO_ROUND
        self._value = b""
        self._wish: Proposal | None = None
        self._round = NO_ROUND
        self._tries = 0
        self._answers: dict[NodeNumber, Ballot] = {}
        self._awaited = BallotKind.PROMISED
        self._again_at = Instant(0)
        self._patience = ProposerBackoff()
        self.decided: bytes | None = None

    # ---- voting --------------------------------------------------------------------------

    def load(self, row: bytes | None) -> None:
        """Take what an earlier process kept."""
        if row is not None:
            self._generation, *rounds = _HEAD.unpack_from(row)
            self._promised, self._accepted = Round(*rounds[:2]), Round(*rounds[2:])
            self._value = row[_HEAD.size :]

    def on_asked(self, ballot: Ballot, topology: Topology, batch: WriteBatch) -> Ballot | None:
        """Return what to say to PREPARE and ACCEPT, once the batch is durable; None: nothing."""
        generation = generation_of(topology)
        if ballot.epoch != generation:
            return None
        if self._generation != generation:
            self._generation, self._value = generation, b""
            self._promised = self._accepted = NO_ROUND
        ballot = ballot._replace(voter=self._voter.life)
        if ballot.round < self._promised:
            return ballot._replace(kind=BallotKind.DECLINED, round=self._promised, topology=b"")
        self._promised, kind = ballot.round, BallotKind.PROMISED
        if ballot.kind is BallotKind.ACCEPT:
            kind, self._accepted, self._value = BallotKind.ACCEPTED, ballot.round, ballot.topology
        head = _HEAD.pack(self._generation, *self._promised, *self._accepted)
        batch.put(Family.META, RECOVERY, head + self._value)
        if kind is BallotKind.ACCEPTED:
            return ballot._replace(kind=kind, topology=b"")
        told = ballot._replace(kind=kind, accepted=self._accepted, topology=self._value)
        newest = self._voter.accepted_after(topology.epoch) or self._encode(topology)
        return told._replace(base=newest)

    # ---- asking --------------------------------------------------------------------------

    def wish(self, wish: Proposal, topology: Topology, near: Collection[NodeNumber]) -> None:
        """Go on without the members that a wish names; `near` are those that answer."""
        self._end(ProposalOutcome(ProposalResult.UNAVAILABLE, why="another recovery was asked for"))
        self._wish, self._again_at, self._patience = wish, Instant(0), ProposerBackoff()
        self.follow(topology)  # it may be made already
        try:
            check_names(wish.changes, topology, self._number, near)
        except InvalidChange as exc:
            self._end(ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc)))

    def follow(self, topology: Topology) -> None:
        """Another topology is in force."""
        wish = self._wish
        if wish is not None:
            for made in topology.made:
                if made.id == wish.id:
                    self._end(ProposalOutcome(ProposalResult.MADE, made.epoch))

    def on_time(self, now: Instant, topology: Topology, out: Outbox) -> None:
        """Ask all who are left, time and again, until they have agreed or the time is up."""
        if self._wish is None or self.decided is not None:
            return
        if now >= self._wish.ends_at:
            left = self._left(self._wish, topology)
            silent = [member.id for member in left if member.number not in self._answers]
            text = f"{', '.join(silent) or 'somebody'} does not answer: all who are not lost must"
            fate = (
                ProposalResult.UNCERTAIN if self._wish.is_proposed else ProposalResult.UNAVAILABLE
            )
            self._end(ProposalOutcome(fate, why=text))
        elif now >= self._again_at:
            self._again_at, self._awaited = Instant(now + self._patience.us), BallotKind.PROMISED
            self._patience.on_late()
            self._tries = max(self._tries, self._promised.number) + 1
            self._round, self._answers = Round(self._tries, self._actor), {}
            self._ask(
                Ballot(BallotKind.PREPARE, generation_of(topology), self._round, 0), topology, out
            )

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do."""
        return None if self._wish is None else Instant(min(self._again_at, self._wish.ends_at))

    def on_answer(
        self, sender: NodeNumber, ballot: Ballot, topology: Topology, out: Outbox
    ) -> None:
        """A member that is left answers."""
        if ballot.kind is BallotKind.DECLINED:
            self._tries = max(self._tries, ballot.round.number)
            return
        if self._wish is None or (ballot.round, ballot.kind) != (self._round, self._awaited):
            return
        self._answers[sender] = ballot
        if any(member.number not in self._answers for member in self._left(self._wish, topology)):
            return
        answers, self._answers = self._answers, {}
        if ballot.kind is BallotKind.ACCEPTED:
            self.decided = self._value  # this member has accepted it, too
            return
        try:
            value = self._choose(answers, self._wish, topology)
        except InvalidChange as exc:
            self._end(ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc)))
            return
        self._awaited = BallotKind.ACCEPTED
        self._wish.is_proposed = True
        accept = Ballot(BallotKind.ACCEPT, ballot.epoch, self._round, 0)
        self._ask(accept._replace(topology=value), topology, out)

    def _choose(
        self, answers: Mapping[NodeNumber, Ballot], wish: Proposal, topology: Topology
    ) -> bytes:
        """Return what some have accepted in the latest round, or else what is wished for, on top of
        the newest topology that any of them knows. Raises: Impossible."""
        latest = max(answers.values(), key=lambda each: each.accepted)
        if latest.accepted != NO_ROUND:
            return latest.topology
        known = (self._decode(each.base) for each in answers.values())
        base = max(known, key=lambda each: each.epoch)
        lives = {number: each.voter for number, each in answers.items()}
        # By what is in force, which is as new as at any of them: every frame brings it. What some
        # have accepted to follow it may give lost votes back, and is not decided without them.
        check_recovery(topology, lost_in(wish.changes), lives)
        low = (self._actor + self._tries) & _LOW
        epoch = generation_of(base) + 1 << _HALF | max(1, low)
        lost = tuple(name for name in lost_in(wish.changes) if base.member(name) is not None)
        named = (NameVoter(*life) for life in lives.items())
        return self._encode(changed(base, (Recover(lost), *named), wish.id, epoch=epoch))

    def _ask(self, ballot: Ballot, topology: Topology, out: Outbox) -> None:
        assert self._wish is not None
        for member in self._left(self._wish, topology):
            out.send(member.number, ballot._replace(recovers=True))

    @staticmethod
    def _left(wish: Proposal, topology: Topology) -> list[Member]:
        lost = lost_in(wish.changes)
        return [member for member in topology.members if member.id not in lost]

    def _end(self, outcome: ProposalOutcome) -> None:
        wish, self._wish = self._wish, None
        if wish is not None:
            wish.done(outcome)


def is_recovery(changes: Sequence[Change]) -> bool:
    """Say whether a recovery is wished for."""
    return any(isinstance(change, Recover) for change in changes)


def lost_in(changes: Sequence[Change]) -> tuple[str, ...]:
    """Return whom a recovery names."""
    return next(change.lost for change in changes if isinstance(change, Recover))


def check_names(
    changes: Sequence[Change],
    topology: Topology,
    here: NodeNumber,
    near: Collection[NodeNumber],
) -> None:
    """See that a recovery names members that are gone, if any. Raises: Impossible."""
    if len(changes) > 1:
        raise InvalidChange("a recovery is made alone: other changes come after it")
    for name in lost_in(changes):
        member = topology.member(name)
        if member is None:
            raise InvalidChange(f"{name} is no member: name those that are lost for good")
        if member.number in (here, *near):
            raise InvalidChange(
                f"{name} answers, and is not lost: leave it out, even if its disk was lost"
            )

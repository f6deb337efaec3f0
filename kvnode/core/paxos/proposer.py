"""Agreement: how one node has a change of the topology made, and votes on those of others.

    wish --PREPARE--> most promise --ACCEPT--> most accept --> decided, in force here, told to all
           what some have accepted already goes first; the wish is made anew on top of that

Epoch e + 1 is one Paxos decision among the voters of epoch e, dead or not. There is no leader and
no log: whoever is asked proposes, what a majority accepted and nobody installed is finished by the
next who proposes, and the epoch is the lock.

Laws: no two topologies are ever decided under one epoch; a wish is made once, however often it is
asked for by its id; it is answered once, by its time at the latest; nothing is proposed to members
that may not know how (those of an older version), since they would drop what they do not know.
Tests: tests/unit/core/paxos/test_proposer.py; as whole clusters: tests/sim/test_agreement.py.
Source: Lamport, "Paxos Made Simple" (2001). Left out: installing what is decided
(kvnode.runtime.peers.identity), which changes there are (kvnode.core.ring.changes).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Sequence

from kvnode.core.batch import WriteBatch
from kvnode.core.messages import Instant, NodeNumber, Outbox
from kvnode.core.paxos.acceptor import Acceptor
from kvnode.core.paxos.backoff import ProposerBackoff
from kvnode.core.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.paxos.recovery import QuorumRecovery, check_names, is_recovery, lost_in
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import Change, InvalidChange, NameVoter, UnknownName, changed
from kvnode.core.ring.membership import can_decide, check_recovery
from kvnode.core.ring.topology import Member, Topology
from kvnode.core.timer_wheel import earliest

_AGAIN_US = 500_000
"""Between two looks whether members are there that know how to vote."""
_YIELD_US = 20_000
"""Times one more for each attempt that a later one has overtaken: two who propose take turns."""
_NAMING_US = 10_000_000
"""For this member's new life to be named, before that is asked for again."""
_STEP_US = 5_000_000
"""For a step of partitions that move: then somebody looks again what is due."""
_ASKED = (BallotKind.PREPARE, BallotKind.ACCEPT)
_NAMING_ID = struct.Struct("<QQ")


class _Attempt:
    """One round of one wish."""

    __slots__ = ("accepted", "best", "is_own", "promised", "round", "topology")

    def __init__(self, number: Round) -> None:
        self.round = number
        self.promised: set[NodeNumber] = set()
        self.accepted: set[NodeNumber] = set()
        self.best = NO_ROUND
        self.topology = b""
        """What is to be accepted; until most have promised, what one of them accepted last."""
        self.is_own = False


class Proposer:
    """One member's part in deciding topologies."""

    __slots__ = (
        "_able", "_actor", "_again_at", "_attempt", "_decided", "_encode", "_lives",
        "_naming_at", "_near", "_now", "_number", "_overtaken", "_patience", "_round",
        "_topology", "_wishes", "recovery", "voter",
    )  # fmt: skip

    def __init__(
        self,
        number: NodeNumber,
        actor: int,
        topology: Topology,
        *,
        voter: Acceptor | None = None,
        encode: Callable[[Topology], bytes] = lambda _: b"",
        decode: Callable[[bytes], Topology] | None = None,
    ) -> None:
        """Begin with no wish.

        Args:
            number: this member's.
            actor: the life of this process: no other has the same.
            topology: in force.
            voter: what its store has promised.
            encode: a topology as others take it.
            decode: the reverse.
        """
        self.voter = voter or Acceptor()
        self._number = number
        self._actor = actor
        self._topology = topology
        self._encode = encode
        self.recovery = QuorumRecovery(
            number, actor, self.voter, encode=encode, decode=decode or (lambda _: topology)
        )
        self._wishes: list[Proposal] = []
        self._attempt: _Attempt | None = None
        self._round = 0
        """The highest that was heard of."""
        self._overtaken = 0
        self._again_at = Instant(0)
        self._patience = ProposerBackoff()
        self._decided: bytes | None = None
        self._able: set[NodeNumber] = {number}
        """Members that have said that they know how to vote."""
        self._near: dict[NodeNumber, None] = {}
        """Members that can be reached."""
        self._lives: dict[NodeNumber, int] = {}
        """Of members' stores, as they have told last."""
        self._naming_at: Instant | None = None
        self._now = Instant(0)
        self._plan_naming()

    def wish(self, wish: Proposal) -> None:
        """Have changes made; `wish.done` hears what became of them."""
        if is_recovery(wish.changes):
            self.recovery.wish(wish, self._topology, self._near)
            return
        self._wishes.append(wish)
        self._again_at = self._now

    def propose(self, following: Topology) -> None:
        """Have a topology follow the one that is in force, unless another one does."""
        ends_at = Instant(self._now + _STEP_US)
        epoch = following.epoch - 1
        if not any(wish.following for wish in self._wishes):
            self.wish(Proposal(b"", (), ends_at, lambda _: None, epoch, following))

    def check(self, changes: Sequence[Change]) -> None:
        """See that changes may be agreed on, whatever they would make. Raises: Impossible."""
        if is_recovery(changes):
            check_names(changes, self._topology, self._number, self._near)
            check_recovery(self._topology, lost_in(changes), self._known_lives)

    def take_decided(self) -> bytes | None:
        """Return a topology that was decided since the last call, to be put in force."""
        decided, self._decided = self._decided or self.recovery.decided, None
        self.recovery.decided = None
        return decided

    def on_able(self, node: NodeNumber, *, is_able: bool = True) -> None:
        """A member has said whether it knows how to vote: it may also go back to an older
        version."""
        if is_able:
            self._able.add(node)
        else:
            self._able.discard(node)

    def on_life(self, node: NodeNumber, life: int) -> None:
        """A member has told which life its store lives."""
        self._lives[node] = life

    def begin_anew(self, life: int, batch: WriteBatch) -> None:
        """This member's store may have forgotten promises: it has no vote until that is known."""
        self.voter.begin_anew(life, batch)
        self._plan_naming()

    def on_up(self, node: NodeNumber) -> None:
        """A member can be reached."""
        self._near[node] = None

    def on_down(self, node: NodeNumber) -> None:
        """A member cannot be reached."""
        self._near.pop(node, None)

    def follow(self, topology: Topology) -> None:
        """Another topology is in force: what is wished for is made anew on top of it."""
        self._topology = topology
        self.recovery.follow(topology)
        members = {member.number for member in topology.members}
        self._lives = {node: life for node, life in self._lives.items() if node in members}
        self._attempt = None
        self._patience.on_decided()
        self._overtaken = 0
        self._again_at = self._now
        for wish in self._wishes:
            wish.is_proposed = False  # under the epoch that is over; if it was made, that names it
        self._plan_naming()

    def on_ballots(
        self, sender: NodeNumber, ballots: Sequence[Ballot], batch: WriteBatch, out: Outbox
    ) -> None:
        """Members vote, or ask for a vote."""
        for ballot in ballots:
            if ballot.recovers:
                self._on_recovery(sender, ballot, batch, out)
            elif ballot.kind in _ASKED:
                if self.voter.is_meeting and any(m.number not in self._able for m in self._voters):
                    continue  # who proposes asks again
                answer = self.voter.on_ballot(ballot, self._topology, self._number, batch)
                if answer is not None:
                    out.send(sender, answer, durable=True)
            elif ballot.epoch == self._topology.epoch:
                self._on_answer(sender, ballot, out)

    def _on_recovery(
        self, sender: NodeNumber, ballot: Ballot, batch: WriteBatch, out: Outbox
    ) -> None:
        if ballot.kind not in _ASKED:
            self.recovery.on_answer(sender, ballot, self._topology, out)
            return
        answer = self.recovery.on_asked(ballot, self._topology, batch)
        if answer is not None:
            out.send(sender, answer, durable=True)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Begin, ask again and give up what is due."""
        self._now = now
        self.voter.on_time(now)
        self.recovery.on_time(now, self._topology, out)
        if self._naming_at is not None and now >= self._naming_at:
            self._name_voter()
        if not self._wishes:
            return
        for wish in [each for each in self._wishes if now >= each.ends_at]:
            self._end(wish, self._too_late(wish))
        if self._wishes and now >= self._again_at and self._decided is None:
            self._begin(self._wishes[0], out)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do."""
        ends_at = min((wish.ends_at for wish in self._wishes), default=None)
        again_at = self._again_at if self._wishes else None
        return earliest(ends_at, again_at, self._naming_at, self.recovery.next_wake())

    # ---- proposing -----------------------------------------------------------------------

    def _begin(self, wish: Proposal, out: Outbox) -> None:
        """Ask all members for their promise, unless it is known already what becomes of a wish."""
        self._again_at = Instant(self._now + _AGAIN_US)
        if self._topology.is_planned or self._obstacle(wish.lost):
            return
        outcome = self._known(wish)
        if outcome is not None:
            self._end(wish, outcome)
            self._again_at = self._now
            return
        if self._attempt is not None:
            self._patience.on_late()
        self._again_at = Instant(self._now + self._patience.us)
        self._round += 1
        self._attempt = attempt = _Attempt(Round(self._round, self._actor))
        self._ask(Ballot(BallotKind.PREPARE, self._epoch, attempt.round, self.voter.life), out)

    def _known(self, wish: Proposal) -> ProposalOutcome | None:
        topology = self._topology
        for made in topology.made:
            if made.id == wish.id and not wish.following:
                return ProposalOutcome(ProposalResult.MADE, made.epoch)
        if wish.epoch > topology.epoch:
            text = f"this member knows epoch {topology.epoch}, and not {wish.epoch} yet"
            return ProposalOutcome(ProposalResult.UNAVAILABLE, why=text)
        # Copies that move make an epoch with each step: only a change makes another cluster of it.
        changes = [topology.epoch] if wish.following else [made.epoch for made in topology.made]
        if wish.epoch and (latest := max(changes, default=0)) > wish.epoch:
            text = f"epoch {latest}, not {wish.epoch}"
            return ProposalOutcome(
                ProposalResult.STALE, why=f"the cluster has changed since ({text}): look again"
            )
        return None

    def _refusal(self, wish: Proposal) -> ProposalOutcome | None:
        """Say why a wish cannot be, if it cannot. True only once most have promised: until then
        this member may have been cut off, and not know what the others go by."""
        try:
            self._wanted(wish)
        except UnknownName as exc:
            return ProposalOutcome(ProposalResult.UNKNOWN, why=str(exc))
        except InvalidChange as exc:
            return ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc))
        return None

    def _wanted(self, wish: Proposal) -> Topology:
        """Return the topology that a wish is for. Raises: Impossible."""
        return wish.following or changed(self._topology, wish.changes, wish.id)

    def _on_answer(self, sender: NodeNumber, ballot: Ballot, out: Outbox) -> None:
        attempt, member = self._attempt, self._topology.by_number(sender)
        if ballot.kind is BallotKind.DECLINED and attempt and ballot.round > attempt.round:
            self._round = max(self._round, ballot.round.number)
            self._overtaken += 1
            self._attempt = None
            # Who yields longer differs from round to round, and is never the same for two.
            share = 1 + (self._actor >> self._overtaken % 32) % 8
            self._again_at = Instant(self._now + _YIELD_US * self._overtaken * share)
        elif attempt is None or ballot.round != attempt.round or member is None:
            return
        elif ballot.voter != member.voter:
            return  # it has forgotten what it promised before
        elif ballot.kind is BallotKind.PROMISED:
            self._on_promise(sender, ballot, attempt, out)
        elif ballot.kind is BallotKind.ACCEPTED and attempt.topology:
            attempt.accepted.add(sender)
            if self._are_most(attempt.accepted):
                self._decided, self._attempt = attempt.topology, None

    def _on_promise(
        self, sender: NodeNumber, ballot: Ballot, attempt: _Attempt, out: Outbox
    ) -> None:
        if self._are_most(attempt.promised):
            return  # it is being accepted already
        attempt.promised.add(sender)
        if ballot.accepted > attempt.best:
            attempt.best, attempt.topology = ballot.accepted, ballot.topology
        if not self._are_most(attempt.promised) or not self._wishes:
            return
        if attempt.best == NO_ROUND:
            wish = self._wishes[0]
            if (refusal := self._refusal(wish)) is not None:
                self._end(wish, refusal)
                self._again_at = self._now
                return
            wish.is_proposed = True
            attempt.topology = self._encode(self._wanted(wish))
        self._again_at = Instant(self._now + self._patience.us)
        accept = Ballot(BallotKind.ACCEPT, self._epoch, attempt.round, self.voter.life)
        self._ask(accept._replace(topology=attempt.topology), out)

    def _ask(self, ballot: Ballot, out: Outbox) -> None:
        for member in self._voters:
            out.send(member.number, ballot)

    def _end(self, wish: Proposal, outcome: ProposalOutcome) -> None:
        self._wishes.remove(wish)
        self._attempt = None
        wish.done(outcome)

    def _too_late(self, wish: Proposal) -> ProposalOutcome:
        if wish.is_proposed:
            return ProposalOutcome(
                ProposalResult.UNCERTAIN, why="it was not heard in time whether it is made"
            )
        if obstacle := self._obstacle(wish.lost):
            return ProposalOutcome(ProposalResult.UNAVAILABLE, why=obstacle)
        voters = self._voters
        reached = sum(self._is_near(member) for member in voters)
        need = len(voters) // 2 + 1
        if reached < need:
            text = f"{reached} of {len(voters)} members reached, {need} are needed"
        elif can_decide(self._topology, (), self._known_lives):
            text = "members did not agree"
        else:
            text = "too many have lost their disks and votes: `kvnode recover` has them vote again"
        return ProposalOutcome(ProposalResult.UNAVAILABLE, why=text)

    # ---- members -------------------------------------------------------------------------

    @property
    def _epoch(self) -> int:
        return self._topology.epoch

    @property
    def _known_lives(self) -> dict[NodeNumber, int]:
        return self._lives | {self._number: self.voter.life}

    @property
    def _voters(self) -> Sequence[Member]:
        return self._topology.voters

    def _are_most(self, nodes: set[NodeNumber]) -> bool:
        return 2 * len(nodes) > len(self._voters)

    def _is_near(self, member: Member) -> bool:
        return member.number == self._number or member.number in self._near

    def _obstacle(self, lost: Collection[str] = ()) -> str:
        """Say who may be of a version that knows of no changes; empty: nobody is. Nobody waits to
        hear those who are `lost`: they are no members from the change on."""
        if self._topology.made:
            return ""  # all were able when the first change was made
        heard = (member for member in self._voters if member.id not in lost)
        unheard = [member.id for member in heard if member.number not in self._able]
        if not unheard:
            return ""
        return (
            f"{', '.join(unheard)} may run an older version, which knows of no changes: the first "
            "one needs every node to be up once"
        )

    # ---- a vote that was lost ----------------------------------------------------------------

    def _plan_naming(self) -> None:
        """Have this member's new life named soon, if the topology names another one."""
        member = self._topology.by_number(self._number)
        is_named = member is None or member.voter == self.voter.life
        self._naming_at = None if is_named else Instant(self._now + _AGAIN_US)

    def _name_voter(self) -> None:
        if self._obstacle():
            self._naming_at = Instant(self._now + _AGAIN_US)
            return
        self._naming_at = ends_at = Instant(self._now + _NAMING_US)
        change = NameVoter(self._number, self.voter.life)
        self.wish(Proposal(_NAMING_ID.pack(*change), (change,), ends_at, lambda _: None))

"""The Paxos proposer, with which any node can have a topology change agreed on.

Epoch e + 1 is one Paxos decision among the voters of epoch e, including those that are down. There
is no leader and no replicated log. The node that receives a change request proposes the change: it
sends PREPARE, and after a majority has promised, ACCEPT. If a voter has already accepted another
topology, that topology is decided first, and the requested change is then applied on top. The
runtime installs the decided topology and spreads it to all members.

Invariants:
- At most one topology is decided for each epoch.
- A proposal is applied at most once, however often it is retried with the same id.
- Every proposal gets exactly one outcome, at its deadline at the latest.
- The first change is proposed only once every voter is known to have run, so a voter whose store is
  empty after that change has lost its data (kvnode.runtime.peers.topology_installer).
- Just after its start, a member votes only once it has exchanged hellos with every voter, because
  any of them may know that its store is a restored copy, which has forgotten promises.

See Lamport, "Paxos Made Simple" (2001).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Sequence

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.timer_wheel import earliest
from kvnode.core.membership.paxos.acceptor import Acceptor
from kvnode.core.membership.paxos.backoff import ProposerBackoff
from kvnode.core.membership.paxos.enabling import ENABLING_ID
from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.membership.paxos.recovery import (
    QuorumRecovery,
    check_names,
    in_lost_regions,
    is_recovery,
    lost_in,
    with_recovery,
)
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import (
    FLUSH_ID_PREFIX,
    Change,
    InvalidChange,
    NameVoter,
    UnknownName,
    changed,
    lists_changes_after,
)
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import (
    absence_advice,
    can_decide,
    check_recovery,
    recovery_advice,
)
from kvnode.core.ring.topology import Member, Topology

_AGAIN_US = 500_000
"""Microseconds between checks whether a waiting proposal can start."""
_YIELD_US = 20_000
"""The base backoff in microseconds after another proposer has preempted a round. The backoff grows
with each preemption.
"""
_NAMING_US = 10_000_000
"""The timeout in microseconds for the proposal that registers this member's new store id (data
directory identity) in the topology. After a timeout, the proposal is retried.
"""
_STEP_US = 5_000_000
"""The timeout in microseconds for proposing a rebalancing step. After a timeout, the due steps are
computed again.
"""
_REQUESTS = (BallotKind.PREPARE, BallotKind.ACCEPT)
_NAMING_ID = struct.Struct("<QQ")


class _Attempt:
    """The state of one Paxos round."""

    __slots__ = ("accepted", "best", "is_own", "promised", "round", "topology")

    def __init__(self, number: Round) -> None:
        self.round = number
        self.promised: set[NodeNumber] = set()
        self.accepted: set[NodeNumber] = set()
        self.best = NO_ROUND
        self.topology = b""
        """The encoded topology to send in ACCEPT. While promises are being collected, it is the
        topology that any acceptor has accepted in the highest round.
        """
        self.is_own = False


class Proposer:
    """Proposes topology changes, and passes other members' ballots to this member's acceptor."""

    __slots__ = (
        "_actor",
        "_again_at",
        "_attempt",
        "_backoff",
        "_decided",
        "_encode",
        "_greeted",
        "_have_run",
        "_met",
        "_naming_at",
        "_near",
        "_now",
        "_number",
        "_overtaken",
        "_proposals",
        "_round",
        "_store_ids",
        "_topology",
        "_unproven",
        "recovery",
        "voter",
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
        """Create a proposer without proposals.

        Args:
            number: This member's number.
            actor: The incarnation of this process, which makes its rounds unique.
            topology: The current topology.
            voter: The acceptor, loaded from the store.
            encode: Converts a topology to its wire form.
            decode: Converts the wire form to a topology.
        """
        self.voter = voter or Acceptor()
        self._number = number
        self._actor = actor
        self._topology = topology
        self._encode = encode
        self.recovery = QuorumRecovery(
            number, actor, self.voter, encode=encode, decode=decode or (lambda _: topology)
        )
        self._proposals: list[Proposal] = []
        self._attempt: _Attempt | None = None
        self._round = 0
        """The highest round number seen so far."""
        self._overtaken = 0
        self._again_at = Instant(0)
        self._backoff = ProposerBackoff()
        self._decided: bytes | None = None
        self._near: dict[NodeNumber, None] = {}
        """The reachable members."""
        self._met = {number}
        """The members that have been reachable since this process started."""
        self._greeted = {number}
        """The members with which this process has exchanged hellos, in either direction."""
        self._have_run = {number}
        """The members that have exchanged hellos with any process on this store."""
        self._store_ids: dict[NodeNumber, int] = {}
        """The store id (data directory identity) that each member last reported."""
        self._unproven: dict[int, Collection[int]] = {}
        """The unproven partitions that each member last reported."""
        self._naming_at: Instant | None = None
        self._now = Instant(0)
        self._plan_naming()

    def submit(self, proposal: Proposal) -> None:
        """Queue a proposal. Its `done` callback receives the outcome."""
        proposal.changes = with_recovery(proposal.changes, self._topology, self._known_store_ids)
        if is_recovery(proposal.changes):
            self.recovery.submit(proposal, self._topology, self._near)
            return
        self._proposals.append(proposal)
        self._again_at = self._now

    def propose(self, following: Topology) -> None:
        """Propose the complete next topology for a rebalancing step, unless another rebalancing
        step is already queued.
        """
        ends_at = Instant(self._now + _STEP_US)
        epoch = following.epoch - 1
        if not any(proposal.following for proposal in self._proposals):
            self.submit(Proposal(b"", (), ends_at, lambda _: None, epoch, following))

    def check(self, changes: Sequence[Change]) -> None:
        """Check that a recovery from a lost majority is allowed, if these changes request one.

        Raises:
            InvalidChange: It is not allowed in the current state.
        """
        changes = with_recovery(changes, self._topology, self._known_store_ids)
        if is_recovery(changes):
            check_names(changes, self._topology, self._number, self._near)
            check_recovery(self._topology, lost_in(changes), self._known_store_ids, self._away())

    def take_decided(self) -> bytes | None:
        """Return the encoded topology that was decided since the last call, if any."""
        decided, self._decided = self._decided or self.recovery.decided, None
        self.recovery.decided = None
        return decided

    @property
    def voting_id(self) -> int:
        """The store id under which this member votes, and which it reports to the others."""
        return self.voter.voting_id(self._topology, self._number)

    def awaiting_recovery(self) -> list[Member]:
        """Return the members that have lost their votes, if too few others remain to restore them.

        Until an operator runs a recovery, the topology cannot change, and these members take no
        part in conditional calls.
        """
        return [] if can_decide(self._topology, (), self._known_store_ids) else self._voteless()

    def why_undecidable(self, changes: Sequence[Change]) -> str:
        """Return why these changes lack a majority among the reachable members, or ""."""
        voters, away, store_ids = self._voters, self._away(), self._known_store_ids
        changes = with_recovery(changes, self._topology, store_ids)
        if is_recovery(changes) or can_decide(self._topology, away, store_ids):
            return ""
        reached, need = len(voters) - len(away), len(voters) // 2 + 1
        if reached < need:
            why = f"{reached} of {len(voters)} members are reachable, {need} are needed"
        elif voteless := self.awaiting_recovery():
            return recovery_advice(voteless)
        else:
            why = f"{', '.join(x.id for x in self._voteless())} cannot vote after losing a disk"
        return f"no majority: {why}; {absence_advice(away)}"

    def on_status(self, node: NodeNumber, status: MemberStatus) -> None:
        """Record the store id and the unproven partitions that a member has reported."""
        self._store_ids[node] = status.voter
        self._unproven[node] = status.unproven

    def reset(self, store_id: int, batch: WriteBatch) -> None:
        """Adopt a new store id (data directory identity), because Paxos promises may have been
        lost.

        Also schedule a proposal that registers the new id, so that this member can vote again.
        """
        self.voter.reset(store_id, batch)
        self._plan_naming()

    def awaits_peers(self) -> bool:
        """Return whether this process has only just started and has not met all members, one of
        which may yet report that its store is outdated.
        """
        return self.voter.is_meeting and not all(
            member.number in self._met for member in self._topology.members
        )

    def _awaits_rollback_reports(self) -> bool:
        """Return whether this process must not vote yet, because it has only just started and a
        voter's hello may still reveal that its store is outdated.
        """
        return self.voter.is_meeting and any(x.number not in self._greeted for x in self._voters)

    def on_handshake(self, node: NodeNumber) -> None:
        """Record that a member's hello has been accepted, and compared with this node's store."""
        self._greeted.add(node)
        self._have_run.add(node)

    def on_remembered(self, node: NodeNumber) -> None:
        """Record that an earlier process on this store has accepted a member's hello."""
        self._have_run.add(node)

    def on_up(self, node: NodeNumber) -> None:
        """Record that a member is reachable."""
        self._near[node] = None
        self._met.add(node)

    def on_down(self, node: NodeNumber) -> None:
        """Record that a member is unreachable."""
        self._near.pop(node, None)

    def follow(self, topology: Topology) -> None:
        """Switch to a new topology, and retry the queued proposals against it."""
        self._topology = topology
        self.recovery.follow(topology)
        members = {member.number for member in topology.members}
        self._store_ids = {
            node: store_id for node, store_id in self._store_ids.items() if node in members
        }
        self._unproven = {node: each for node, each in self._unproven.items() if node in members}
        self._attempt = None
        self._backoff.on_decided()
        self._overtaken = 0
        self._again_at = self._now
        for proposal in self._proposals:
            # The earlier round's outcome is now known: if it chose this proposal, the new topology
            # lists the proposal's id.
            proposal.is_proposed = False
            is_absent = all(made.id != proposal.id for made in topology.made)
            if proposal.absent_in and is_absent and not self._may_be_forgotten(proposal):
                proposal.absent_in = max(proposal.absent_in, topology.epoch)
        self._plan_naming()

    def on_ballots(
        self, sender: NodeNumber, ballots: Sequence[Ballot], batch: WriteBatch, out: Outbox
    ) -> None:
        """Handle Paxos requests and replies from a member."""
        for ballot in ballots:
            if ballot.recovers:
                self._on_recovery(sender, ballot, batch, out)
            elif ballot.kind in _REQUESTS:
                if self._awaits_rollback_reports():
                    continue  # The proposer will retry.
                answer = self.voter.on_ballot(ballot, self._topology, self._number, batch)
                if answer is not None:
                    out.send(sender, answer, durable=True)
            elif ballot.epoch == self._topology.epoch:
                self._on_answer(sender, ballot, out)

    def _on_recovery(
        self, sender: NodeNumber, ballot: Ballot, batch: WriteBatch, out: Outbox
    ) -> None:
        if ballot.kind not in _REQUESTS:
            self.recovery.on_answer(sender, ballot, self._topology, out)
            return
        answer = self.recovery.on_request(ballot, self._topology, batch)
        if answer is not None:
            out.send(sender, answer, durable=True)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Start, retry or time out proposals as they become due."""
        self._now = now
        self.voter.on_time(now)
        self.recovery.on_time(now, self._topology, out)
        if self._naming_at is not None and now >= self._naming_at:
            self._name_voter()
        if not self._proposals:
            return
        for proposal in [each for each in self._proposals if now >= each.ends_at]:
            self._end(proposal, self._too_late(proposal))
        if self._proposals and now >= self._again_at and self._decided is None:
            self._begin(self._proposals[0], out)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if nothing is scheduled."""
        ends_at = min((proposal.ends_at for proposal in self._proposals), default=None)
        again_at = self._again_at if self._proposals else None
        # Conditional calls wait for the end of the startup delay, so it must be noticed in time.
        is_awaited = self._topology.has_conditional_writes and self.awaits_peers()
        meets_until = self.voter.meets_until if is_awaited else None
        return earliest(ends_at, again_at, self._naming_at, meets_until, self.recovery.next_wake())

    # ---- proposing -----------------------------------------------------------------------

    def _begin(self, proposal: Proposal, out: Outbox) -> None:
        """Send PREPARE to all voters, unless the proposal's outcome is already known."""
        self._again_at = Instant(self._now + _AGAIN_US)
        if self._topology.is_planned or self._obstacle_to(proposal):
            return
        outcome = self._known(proposal)
        if outcome is not None:
            self._end(proposal, outcome)
            self._again_at = self._now
            return
        if self._attempt is not None:
            self._backoff.on_late()
        self._again_at = Instant(self._now + self._backoff.us)
        self._round += 1
        self._attempt = attempt = _Attempt(Round(self._round, self._actor))
        self._request(
            Ballot(BallotKind.PREPARE, self._epoch, attempt.round, self.voter.store_id), out
        )

    def _known(self, proposal: Proposal) -> ProposalOutcome | None:
        topology = self._topology
        for made in topology.made:
            if made.id == proposal.id and not proposal.following:
                return ProposalOutcome(ProposalResult.MADE, made.epoch)
        if self._may_be_forgotten(proposal):
            text = "so many changes have followed the request that it may be among them"
            return ProposalOutcome(ProposalResult.UNCERTAIN, why=text)
        if proposal.epoch > topology.epoch:
            text = (
                f"this node has topology version (epoch) {topology.epoch} and has not "
                f"received epoch {proposal.epoch} yet"
            )
            return ProposalOutcome(ProposalResult.UNAVAILABLE, why=text)
        # Rebalancing steps create epochs too, but an operator's plan becomes stale only when
        # another requested change has been made since. Flushes and enabling conditional writes
        # affect no plan.
        neutral = (ENABLING_ID, FLUSH_ID_PREFIX)
        requested = [made.epoch for made in topology.made if not made.id.startswith(neutral)]
        changes = [topology.epoch] if proposal.following else requested
        if proposal.epoch and (latest := max(changes, default=0)) > proposal.epoch:
            text = f"it changed in epoch {latest}, and the plan is from epoch {proposal.epoch}"
            return ProposalOutcome(
                ProposalResult.STALE,
                why=f"the cluster has changed since the plan was made ({text}); plan the "
                "change again",
            )
        return None

    def _may_be_forgotten(self, proposal: Proposal) -> bool:
        """Return whether the change may have been made, although the topology does not list it."""
        return proposal.absent_in > 0 and not lists_changes_after(
            self._topology, proposal.absent_in
        )

    def _refusal(self, proposal: Proposal) -> ProposalOutcome | None:
        """Return why a proposal is invalid, or None if it is valid.

        The answer is reliable only after a majority has sent Paxos promises. Until then this member
        may be cut off and have an outdated topology.
        """
        try:
            self._wanted(proposal)
        except UnknownName as exc:
            return ProposalOutcome(ProposalResult.UNKNOWN, why=str(exc))
        except InvalidChange as exc:
            return ProposalOutcome(ProposalResult.IMPOSSIBLE, why=str(exc), reason=exc.reason)
        return None

    def _wanted(self, proposal: Proposal) -> Topology:
        """Return the topology that a proposal would create.

        Raises:
            InvalidChange: The changes cannot be applied to the current topology.
        """
        # Once a voter may have accepted the proposal, the members' reports must not refuse it.
        return proposal.following or changed(
            self._topology,
            proposal.changes,
            proposal.id,
            unproven=None if proposal.is_proposed else self._unproven,
        )

    def _on_answer(self, sender: NodeNumber, ballot: Ballot, out: Outbox) -> None:
        attempt, member = self._attempt, self._topology.by_number(sender)
        if ballot.kind is BallotKind.DECLINED and attempt and ballot.round > attempt.round:
            self._round = max(self._round, ballot.round.number)
            self._overtaken += 1
            self._attempt = None
            # The backoff varies by round and by proposer, so that two proposers do not keep
            # colliding.
            share = 1 + (self._actor >> self._overtaken % 32) % 8
            self._again_at = Instant(self._now + _YIELD_US * self._overtaken * share)
        elif attempt is None or ballot.round != attempt.round or member is None:
            return
        elif ballot.voter != member.voter:
            # Ignore the vote: the member's store id has changed, so it may have lost earlier
            # promises.
            return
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
            return  # ACCEPT has already been sent.
        attempt.promised.add(sender)
        if ballot.accepted > attempt.best:
            attempt.best, attempt.topology = ballot.accepted, ballot.topology
        if not self._are_most(attempt.promised) or not self._proposals:
            return
        if attempt.best == NO_ROUND:
            proposal = self._proposals[0]
            if (refusal := self._refusal(proposal)) is not None:
                self._end(proposal, refusal)
                self._again_at = self._now
                return
            proposal.is_proposed = True
            attempt.topology = self._encode(self._wanted(proposal))
        self._again_at = Instant(self._now + self._backoff.us)
        accept = Ballot(BallotKind.ACCEPT, self._epoch, attempt.round, self.voter.store_id)
        self._request(accept._replace(topology=attempt.topology), out)

    def _request(self, ballot: Ballot, out: Outbox) -> None:
        for member in self._voters:
            out.send(member.number, ballot)

    def _end(self, proposal: Proposal, outcome: ProposalOutcome) -> None:
        self._proposals.remove(proposal)
        self._attempt = None
        proposal.done(outcome)

    def _too_late(self, proposal: Proposal) -> ProposalOutcome:
        if proposal.is_proposed:
            return ProposalOutcome(
                ProposalResult.UNCERTAIN,
                why="the members did not confirm the change in time; it may still be applied",
            )
        why = (
            self._obstacle_to(proposal)
            or self.why_undecidable(proposal.changes)
            or "the members did not reach agreement on the topology change in time"
        )
        return ProposalOutcome(ProposalResult.UNAVAILABLE, why=why)

    # ---- members -------------------------------------------------------------------------

    @property
    def _epoch(self) -> int:
        return self._topology.epoch

    @property
    def _known_store_ids(self) -> dict[NodeNumber, int]:
        return self._store_ids | {self._number: self.voting_id}

    @property
    def _voters(self) -> Sequence[Member]:
        return self._topology.voters

    def _voteless(self) -> list[Member]:
        known = self._known_store_ids
        return [each for each in self._voters if known.get(each.number, each.voter) != each.voter]

    def _are_most(self, nodes: set[NodeNumber]) -> bool:
        return 2 * len(nodes) > len(self._voters)

    def _away(self) -> list[str]:
        """Return the ids of the voters that are unreachable."""
        others = (each for each in self._voters if each.number != self._number)
        return [each.id for each in others if each.number not in self._near]

    def _obstacle_to(self, proposal: Proposal) -> str:
        return self.obstacle({*proposal.lost, *in_lost_regions(proposal.changes, self._topology)})

    def obstacle(self, lost: Collection[str] = ()) -> str:
        """Return why the cluster's first change must wait for some voters, or "".

        Members in `lost` are ignored, because the change removes them.
        """
        if self._topology.made:
            return ""
        absent = [x.id for x in self._voters if x.number not in self._have_run and x.id not in lost]
        if not absent:
            return ""
        return (
            "every node must have been up once before the cluster's first change, and this node "
            f"has never been connected to {', '.join(absent)}"
        )

    # ---- regaining the right to vote after a store id has changed --------------------------

    def _plan_naming(self) -> None:
        """Schedule a proposal to register this member's store id (data directory identity), if the
        topology lists a different id for it or has expelled it.
        """
        member = self._topology.by_number(self._number)
        is_named = member is None or (
            member.voter == self.voter.store_id and not member.is_expelled
        )
        self._naming_at = None if is_named else Instant(self._now + _AGAIN_US)

    def _name_voter(self) -> None:
        if self.obstacle():
            self._naming_at = Instant(self._now + _AGAIN_US)
            return
        self._naming_at = ends_at = Instant(self._now + _NAMING_US)
        change = NameVoter(self._number, self.voter.store_id)
        self.submit(Proposal(_NAMING_ID.pack(*change), (change,), ends_at, lambda _: None))

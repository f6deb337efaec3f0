"""Mutants of conditional writes: each leaves out one rule of the protocol.

Most of them need a particular order of events.
tests/sim/bugs/histories/conditional.py has a scripted history for each, and
`python -m tests.sim.mutants --conditional` searches for them with random plans.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvclient._routing.conditional import ConditionalOperation, NextStep
from kvnode.core.jobs.reaping.reap_proof import ReapProof
from kvnode.core.messages.events import ReplicaWrite, Status, WriteKind
from kvnode.core.node import Node
from kvnode.core.replica.fences import Fences
from kvnode.core.replica.paxos_marks import Marks, PaxosMarks
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.conditional import apply, proposer, quorums, register
from kvnode.core.requests.conditional.acceptor import KeyAcceptor
from kvnode.core.requests.conditional.eligibility import Eligibility
from kvnode.core.requests.conditional.proposer import KeyProposer
from kvnode.core.requests.conditional.round import Phase, Round
from kvnode.core.versions import paxos_note, receipts
from kvnode.core.versions.dvvset import Vote
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.record import metadata_of
from kvnode.core.writes.conditional import Conditional
from kvproto.formats.conditional import Verdict
from tests.sim.bugs.planted import Place, everywhere, mutant

# ---- acceptors -----------------------------------------------------------------------------------


@mutant("durable", breaks="12-promises-kept")
def _promise_not_synced() -> Sequence[Place]:
    """An acceptor replies to PREPARE before its promise is synced."""
    return [(KeyAcceptor, "is_unsynced", lambda self, key: self._replica.may_be_unsynced(key))]


@mutant("periodic", breaks="12-promises-kept")
def _accept_not_synced() -> Sequence[Place]:
    """An acceptor treats ACCEPT like a plain write, which a periodic keyspace does not sync."""
    serve = Node._serve_write

    def broken(self: Node, sender: int, write: ReplicaWrite, out: Any, now: int) -> None:
        if write.kind is not WriteKind.PROPOSAL:
            serve(self, sender, write, out, now)
            return
        reply = self.acceptor.on_accept(write, now)
        out.send(sender, reply, durable=self.replica.is_dirty(write.key))

    return [(Node, "_serve_write", broken)]


@mutant("order", breaks="12-chosen-stays")
def _newest_proposal_wins() -> Sequence[Place]:
    """Where two proposals meet, the timestamp decides instead of the ballot."""

    def broken(kept: dict[Any, Any]) -> None:
        proposals = [one for one in kept.values() if paxos_note.is_proposal(one.extension)]
        for version in sorted(proposals, key=lambda one: (one.timestamp, one.dot))[:-1]:
            del kept[version.dot]

    return everywhere(paxos_note.keep_highest_ballot, broken)


@mutant("raise", breaks="12-promises-kept")
def _repair_keeps_the_promise() -> Sequence[Place]:
    """A proposal that arrives by repair does not raise the promise."""
    return [(RecordStore, "_note_proposals", lambda self, key, versions: None)]


@mutant("epoch", breaks="12-proposals-descend")
def _old_epoch_granted() -> Sequence[Place]:
    """A new epoch does not void the ballots of earlier ones."""

    def broken(self: KeyAcceptor, partition: int, ballot: bytes) -> bool:
        stored = self._replica.marks._marks.get(partition, Marks())
        is_known = paxos_note.split_ballot(ballot)[0] <= self._replica.topology.epoch
        return is_known and ballot >= stored.promise

    return [(KeyAcceptor, "_may_grant", broken)]


@mutant("proven", breaks="12-proposals-descend")
def _unproven_replica_prepares() -> Sequence[Place]:
    """A replica that has lost data answers PREPARE before it has caught up."""
    on_prepared = KeyProposer.on_prepared

    def broken(self: KeyProposer, node: int, reply: Any) -> None:
        is_granted = reply.status is Status.UNPROVEN and reply.marks
        on_prepared(self, node, reply._replace(status=Status.DONE) if is_granted else reply)

    return [
        (Eligibility, "can_prepare", lambda self, partition, key: self.can_accept()),
        (KeyProposer, "on_prepared", broken),
    ]


@mutant("named", breaks="12-proposals-descend")
def _unnamed_store_accepts() -> Sequence[Place]:
    """A store that has lost its promises accepts proposals before an epoch names it."""
    return [(Eligibility, "can_accept", lambda self: True)]


@mutant("fenced", breaks="12-proposals-descend")
def _early_proof_counts() -> Sequence[Place]:
    """A replica answers PREPARE although it caught up before an epoch named its new store."""
    return [(Fences, "is_fenced", lambda self, partition: True)]


# ---- proposers -----------------------------------------------------------------------------------


@mutant("read", breaks="12-proposals-descend")
def _key_not_read() -> Sequence[Place]:
    """A proposer whose ballot is current proposes for a key that it has not read from a quorum."""
    prepare = KeyProposer._prepare

    def broken(self: KeyProposer, round_: Round, *, asks_all: bool) -> None:
        if asks_all or not self._replica.has_fetched(round_.key):
            prepare(self, round_, asks_all=asks_all)
        else:
            round_.phase, round_.granted = Phase.PREPARE, {}
            self._on_prepared_by_quorum(round_)

    return [(KeyProposer, "_prepare", broken)]


@mutant("write-back", breaks="12-linearizable")
def _no_write_back() -> Sequence[Place]:
    """A read is answered from whatever PREPARE found, although that may not have been chosen."""
    return [(KeyProposer, "_is_chosen", lambda self, round_, is_own: True)]


@mutant("confirm", breaks="12-linearizable")
def _read_not_confirmed() -> Sequence[Place]:
    """A proposer that believes its ballot to be current answers a read from its own record."""
    return everywhere(proposer._needs_confirmation, lambda applied, is_prepared: False)


@mutant("owners", breaks="12-proposals-descend")
def _fallbacks_count() -> Sequence[Place]:
    """Fallback nodes count towards a quorum, as they do for plain writes."""
    quorums_of, on_prepare = quorums.quorums_of, KeyAcceptor.on_prepare

    def also_as_fallback(self: KeyAcceptor, request: Any, now: int) -> Any:
        # A node is unproven in a partition that it does not own, which alone would hide the bug.
        replica, reply = self._replica, on_prepare(self, request, now)
        partition = replica.trees.partition_of(request.key)
        is_fallback = replica.number not in replica.topology.owner_numbers[partition]
        if is_fallback and reply.status is Status.UNPROVEN:
            replica.marks.raise_promise(partition, request.ballot, replica.turn)
            return reply._replace(status=Status.DONE, marks=replica.marks.of(partition).encode())
        return reply

    def broken(topology: Any, partition: int, keyspace: Any) -> tuple[quorums.Quorum, ...]:
        members = [member.number for member in topology.members if keyspace.sloppy]
        return tuple(
            quorum._replace(nodes=tuple(dict.fromkeys((*quorum.nodes, *members))))
            for quorum in quorums_of(topology, partition, keyspace)
        )

    return [*everywhere(quorums_of, broken), (KeyAcceptor, "on_prepare", also_as_fallback)]


@mutant("rows", breaks="12-linearizable")
def _one_list_accepts() -> Sequence[Place]:
    """While a key's replicas change, ACCEPT needs a quorum of only the list that reads use."""
    quorums_of = quorums.quorums_of
    return everywhere(quorums_of, lambda *arguments: quorums_of(*arguments)[:1])


@mutant("still", breaks="12-linearizable")
def _read_without_accept_while_moving() -> Sequence[Place]:
    """While a key's replicas change, a read is answered from the replies to PREPARE alone."""

    def broken(self: KeyProposer, round_: Round, *, is_own: bool) -> bool:
        if not is_own:
            return False
        mine = metadata_of(self._replica.held(round_.key) or b"")
        return all(one and metadata_of(one) == mine for one in round_.granted.values())

    return [(KeyProposer, "_is_chosen", broken)]


@mutant("votes", breaks="12-proposals-stand-alone")
def _proposal_gets_votes() -> Sequence[Place]:
    """A proposer votes for its proposal, as a coordinator does for a plain write."""
    accept = KeyProposer._accept

    def broken(self: KeyProposer, round_: Round, before: Any, proposal: Any) -> None:
        vote = Vote(self._replica.number, proposal.versions[0].dot)
        accept(self, round_, before, proposal._replace(votes=(vote,)))

    return [(KeyProposer, "_accept", broken)]


# ---- retries -------------------------------------------------------------------------------------


@mutant("receipts", breaks="12-wins-once")
def _receipts_ignored() -> Sequence[Place]:
    """A retry is applied again, although it has a receipt."""
    return everywhere(receipts.find_receipt, lambda receipts, write_id: None)


@mutant("failures", breaks="12-wins-once")
def _failure_not_recorded() -> Sequence[Place]:
    """A retry that fails gets no receipt."""
    with_receipt = apply._with_receipt

    def broken(state: Any, attempt: Any, result: Any, number: int) -> bytes:
        is_failure = result.verdict is Verdict.FAILED
        return state.receipts if is_failure else with_receipt(state, attempt, result, number)

    return everywhere(with_receipt, broken)


@mutant("first", breaks="12-wins-once")
def _retry_marked_as_first() -> Sequence[Place]:
    """A client marks every attempt as the first, and believes a failure that was not recorded."""
    step = ConditionalOperation.next_step

    def broken(self: ConditionalOperation, verdict: Verdict) -> NextStep:
        return NextStep.FINISH if verdict is Verdict.UNRECORDED else step(self, verdict)

    return [
        (ConditionalOperation, "begin_attempt", lambda self: None),
        (ConditionalOperation, "next_step", broken),
    ]


@mutant("first, forgotten", breaks="12-wins-once")
def _forgotten_retry_repeated() -> Sequence[Place]:
    """A client repeats a forgotten write under a new id, although an earlier attempt was sent."""
    step = ConditionalOperation.next_step

    def broken(self: ConditionalOperation, verdict: Verdict) -> NextStep:
        return NextStep.START_OVER if verdict is Verdict.FORGOTTEN else step(self, verdict)

    return [(ConditionalOperation, "next_step", broken)]


@mutant("once", breaks="12-wins-once")
def _first_attempt_forwarded_twice() -> Sequence[Place]:
    """A node forwards a conditional write to a second replica when it suspects the first."""
    return [(Conditional, "may_forward_twice", True)]


@mutant("horizon", breaks="12-wins-once")
def _horizon_ignored() -> Sequence[Place]:
    """A request without a receipt is applied, although its receipt may have been dropped."""
    return everywhere(apply.is_forgotten, lambda state, attempt: False)


# ---- time and reaping ----------------------------------------------------------------------------


@mutant("stamps", breaks="12-linearizable")
def _version_from_the_clock() -> Sequence[Place]:
    """A write's version is the time on the proposer's clock."""
    return everywhere(apply.next_version, lambda state, attempt, now_ms: now_ms << LOGICAL_BITS)


@mutant("write-back timestamp", breaks="12-linearizable")
def _write_back_renews_the_timestamp() -> Sequence[Place]:
    """A write-back, which changes no value, gives the version a new timestamp."""
    apply_batch = apply.apply_batch

    def broken(*arguments: Any, **more: Any) -> apply.AppliedBatch:
        applied = apply_batch(*arguments, **more)
        later = applied.state._replace(version=applied.state.version + 1)
        return applied if applied.is_changed else applied._replace(state=later)

    return everywhere(apply_batch, broken)


@mutant("expiry", breaks="12-linearizable")
def _expiry_not_chosen() -> Sequence[Place]:
    """A proposer reports an expired value as absent without having a tombstone chosen."""
    apply_batch = apply.apply_batch

    def broken(state: register.Register, batch: Any, **more: Any) -> apply.AppliedBatch:
        if not apply.is_expired(state, more["now_ms"]):
            return apply_batch(state, batch, **more)
        applied = apply_batch(state._replace(value=None, expires_ms=0), batch, **more)
        return applied if applied.is_changed else applied._replace(state=state)

    return everywhere(apply_batch, broken)


@mutant("reaped", breaks="12-wins-once")
def _reaping_leaves_no_mark() -> Sequence[Place]:
    """Reaping a record does not raise the partition's `reaped` mark."""
    return [(PaxosMarks, "raise_reaped", lambda self, partition, timestamp: None)]


@mutant("closed", breaks="12-proposals-descend")
def _failed_proposal_stored() -> Sequence[Place]:
    """A replica that holds nothing of a key stores a proposal below `closed`."""
    return [(Replica, "_has_failed", lambda self, partition, version: False)]


@mutant("closed, reaping", breaks="12-proposals-descend")
def _reaped_before_closed() -> Sequence[Place]:
    """A conditional tombstone is reaped before every replica's `closed` has reached its ballot."""
    return [(ReapProof, "has_closed", lambda self, node, partition, ballot: True)]


@mutant("every clock discarded", breaks="12-nothing-remains")
def _damage_costs_every_clock() -> Sequence[Place]:
    """A damaged record makes a replica discard the node clocks of all partitions."""

    def broken(self: RecordStore, key: bytes) -> None:
        for partition in self.proofs.owned():
            self.node_clock.drop(partition)

    return [(RecordStore, "note_lost", broken)]

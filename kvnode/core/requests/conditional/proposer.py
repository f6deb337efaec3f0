"""The Paxos proposer for conditional writes.

Any replica can propose. The proposer queues operations by key, and runs one round at a time for
each key, for a batch of the waiting operations:

1. If the partition's promise is not this node's own ballot, it takes the next ballot. If it
   competes with another proposer, it pauses first (kvnode.core.requests.conditional.contention).
2. PREPARE: it reads the key from a quorum, and merges the replies into its own record.
3. It applies the batch. If nothing changes, and the replies show that the version was chosen under
   this very ballot, it answers at once.
4. ACCEPT: otherwise it proposes one new version, and answers once a quorum has stored it.

Step 2 is skipped if the key gets no plain writes (`is_exclusive`), the batch changes something, and
the local version has the current ballot. After a refusal or a timeout the round starts again.

Invariants:
- A result is returned only from a state that was chosen after the operation arrived.
- An operation is reported as `not applied` only if no proposal has included it as a success.

See Rystsov, "CASPaxos" (arXiv:1802.07000), and docs/internals/conditional-writes.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import mmh3

from kvnode.core.constants import OVERLOADED_RETRY_MS, SILENT_MS
from kvnode.core.keys import Partition, StorageKey, called, is_member, keyspace_of
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.lost_ranges import LOSS
from kvnode.core.replica.paxos_marks import Marks
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.sibling_limit import log_losers
from kvnode.core.replica.space import no_space
from kvnode.core.requests.conditional.acceptor import KeyAcceptor
from kvnode.core.requests.conditional.apply import AppliedBatch, Attempt, apply_batch
from kvnode.core.requests.conditional.contention import Contention
from kvnode.core.requests.conditional.failures import failure_of
from kvnode.core.requests.conditional.queues import Environment, KeyQueues, Obstacle
from kvnode.core.requests.conditional.quorums import plain_quorums, quorums_of
from kvnode.core.requests.conditional.register import (
    current_version,
    propose,
    register_of,
    unsuitable,
    without_closed,
)
from kvnode.core.requests.conditional.remnants import (
    has_remnant,
    propose_beside_remnant,
    register_beside_remnant,
)
from kvnode.core.requests.conditional.round import NOT_SET, Call, Phase, Round
from kvnode.core.ring.membership import recovery_advice
from kvnode.core.ring.quorums import Quorum
from kvnode.core.ring.topology import Keyspace, Member
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.paxos_note import ballot_of, make_ballot, split_ballot
from kvnode.core.versions.record import Encoded, metadata_of
from kvnode.core.versions.types.table import ruling_proposal
from kvnode.core.writes.conditional import Conditional, Declined
from kvnode.core.writes.operation import InvalidWrite
from kvproto.formats.conditional import Action, ConditionalResult, Verdict, encode_result
from kvproto.formats.reasons import Reason
from kvproto.formats.reserved import is_lease_key
from kvproto.policy.backoff import backoff

BATCH_MAX = 128
"""The maximum number of operations on one key that one round decides."""
_PHASE_US = 500_000
"""How long a phase waits for its quorum. The time doubles after each of the first few failures, so
that slow disks delay a round but cannot prevent it.
"""
_BACKOFF_US = 2_000
"""The longest backoff after the second failure in a row. It doubles with each further failure."""
_DOUBLINGS_MAX = 6
_NOTHING = Encoded(b"")
_DAMAGED = (ErrorCode.CORRUPT_DATA, "the key's record on this node is damaged")
_ONLY_COPY_DAMAGED = (
    ErrorCode.CORRUPT_DATA,
    (
        "the key's record is damaged or unreadable on its only replica: check that node's disk; "
        "only a plain put can replace a damaged record"
    ),
)
_RECEIPT_LOST = "the key no longer records its outcome, because other writes followed it"


@dataclass(slots=True)
class ProposerStats:
    """Counters since the process started."""

    prepares: int = 0
    accepts: int = 0
    ballots: int = 0
    """How often this node took a new ballot for a partition."""
    retries: int = 0
    """How many rounds were refused or timed out, and started again."""
    failed_conditions: int = 0


class KeyProposer:
    """Decides the conditional operations that this replica has received."""

    __slots__ = (
        "_acceptor", "_cluster_key", "_contention", "_enable", "_env", "_limits", "_quorums",
        "_replica", "_restart", "queues", "stats",
    )  # fmt: skip

    def __init__(
        self,
        env: Environment,
        replica: Replica,
        acceptor: KeyAcceptor,
        limits: Limits,
        *,
        cluster_key: bytes,
        enable: Callable[[Instant], str],
        restart: Callable[[int, Sequence[ClientWrite]], None],
    ) -> None:
        """Create a proposer without operations.

        Args:
            env: The time, the outbox and the state of the peers.
            replica: The local replica.
            acceptor: The local acceptor.
            limits: The node's limits.
            cluster_key: The key that signs causal contexts.
            enable: Requests the topology change that enables conditional writes. It returns why
                they cannot be enabled, or "".
            restart: Finds another proposer for operations that this node can no longer decide.
        """
        self._env = env
        self._replica = replica
        self._acceptor = acceptor
        self._limits = limits
        self._cluster_key = cluster_key
        self._enable = enable
        self._restart = restart
        self._quorums: dict[tuple[Partition, str], tuple[Quorum, ...]] = {}
        self._contention = Contention()
        self.queues = KeyQueues(env)
        self.stats = ProposerStats()

    # ---- operations ----------------------------------------------------------------------

    def obstacle(self, write: ClientWrite) -> Obstacle | None:
        """Return why this node cannot propose for an operation now, or None if it can."""
        assert isinstance(write.operation, Conditional)
        if self._replica.refusal(is_delete=not write.operation.adds_data, write=write) is not None:
            return no_space(self._limits)
        voteless = self._acceptor.eligibility.awaiting_recovery()
        if voteless and self._needs_votes_of(voteless, write):
            return ErrorCode.UNAVAILABLE, recovery_advice(voteless)
        if not self._may_propose(write.key, write.keyspace):
            return ErrorCode.UNAVAILABLE, "the replica that was asked is still catching up"
        return None

    def _needs_votes_of(self, members: Sequence[Member], write: ClientWrite) -> bool:
        """Return whether an operation cannot be decided without these members."""
        if not self._replica.topology.has_conditional_writes:
            return True  # Enabling them is a topology change.
        numbers = {each.number for each in members}
        quorums = self._quorums_of(self._replica.trees.partition_of(write.key), write.keyspace)
        return any(sum(node not in numbers for node in nodes) < size for nodes, size in quorums)

    def submit(self, origin: int, write: ClientWrite) -> None:
        """Queue an operation for which `obstacle` has returned None."""
        assert isinstance(write.operation, Conditional)
        if (waiting := self.queues.waiting) >= self._limits.operations_in_flight:
            text = f"node overloaded: {waiting:,} conditional operations are in progress"
            code, outcome = ErrorCode.OVERLOADED, Outcome.NOT_APPLIED
            self._env.answer(
                origin, Failure(write.id, code, outcome, text, OVERLOADED_RETRY_MS, ())
            )
            return
        attempt = Attempt(
            write.write_id, write.timestamp, write.operation.request, write.moment.at_ms
        )
        self.queues.add(Call(origin, write, attempt), self._replica.trees.partition_of(write.key))

    def run(self) -> None:
        """Handle the timers that are due, and start the rounds that are ready."""
        for round_id in self.queues.take_due():
            if (round_ := self.queues.rounds.get(round_id)) is not None:
                self._on_wake(round_)
        while self.queues.ready:
            ready, self.queues.ready = self.queues.ready, []
            for round_ in ready:
                self._start(round_)

    # ---- starting a round ----------------------------------------------------------------

    def _start(self, round_: Round) -> None:
        replica = self._replica
        self.queues.expire(round_, replica.topology)
        round_.drop_answered()
        round_.take_batch(BATCH_MAX)
        keyspace = replica.topology.stored(keyspace_of(round_.key))
        if not round_.calls:
            self.queues.close(round_)
        elif keyspace is None:
            why = "the keyspace was dropped or flushed"
            self.queues.give_up(round_, (ErrorCode.UNKNOWN_KEYSPACE, why))
        elif not self._may_propose(round_.key, keyspace) or not replica.has_reserve:
            self._hand_back(round_)
        elif not replica.topology.has_conditional_writes:
            if why := self._enable(self._env.now):
                self.queues.give_up(round_, (ErrorCode.UNAVAILABLE, why))
            else:
                self.queues.enter(round_, Phase.WAITING, _PHASE_US)  # `follow` ends the wait.
        else:
            round_.quorums = self._quorums_of(round_.partition, keyspace)
            if not self._give_up_without_quorum(round_, self._env.nearest):
                self._begin(round_, keyspace)

    def _begin(self, round_: Round, keyspace: Keyspace) -> None:
        replica = self._replica
        promise = replica.marks.of(round_.partition).promise
        epoch, number, actor = split_ballot(promise)
        if epoch != replica.topology.epoch:
            self._retry(round_)  # A peer has a newer topology, which is on its way here.
            return
        is_new = actor != replica.actor
        if is_new and self._waits_for_rival(round_):
            return
        round_.began_at = self._env.now
        round_.ballot = make_ballot(epoch, number + 1, replica.actor) if is_new else promise
        if is_new:
            replica.marks.raise_promise(round_.partition, round_.ballot, replica.turn)
            self.stats.ballots += 1
        if not (self._may_skip_prepare(round_) and self._decide(round_, keyspace)):
            self._prepare(round_, asks_all=is_new or round_.failures > 0)

    def _waits_for_rival(self, round_: Round) -> bool:
        """Pause a round if this node may not take a new ballot yet. Return whether it did."""
        now = self._env.now
        failed_us = now - round_.began_at if round_.failures and round_.began_at else 0
        pause_us = self._contention.request_ballot(
            round_.partition, now, failed_us=failed_us, chance=self._chance(round_)
        )
        if pause_us:
            round_.began_at = NOT_SET
            self.queues.enter(round_, Phase.WAITING, pause_us)
        return pause_us > 0

    def _may_skip_prepare(self, round_: Round) -> bool:
        """Return whether this node's record may be all that the round must read."""
        if round_.failures or not self._replica.has_fetched(round_.key):
            return False
        return all(call.attempt.request.is_exclusive for call in round_.calls[: round_.size])

    def _may_propose(self, key: StorageKey, keyspace: Keyspace) -> bool:
        replica = self._replica
        partition = replica.trees.partition_of(key)
        is_owner = replica.number in replica.topology.current_replicas(partition, keyspace.n)
        return is_owner and self._acceptor.eligibility.can_prepare(partition, key)

    def _quorums_of(self, partition: Partition, keyspace: Keyspace) -> tuple[Quorum, ...]:
        found = self._quorums.get((partition, keyspace.name))
        if found is None:
            found = quorums_of(self._replica.topology, partition, keyspace)
            self._quorums[partition, keyspace.name] = found
        return found

    def _include_regions(self, round_: Round, nodes: Sequence[NodeNumber]) -> None:
        """Make the phase that begins wait for the regions' quorums too, among these replicas."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(round_.key))
        assert keyspace is not None
        scopes = [call.write.scope for call in round_.calls[: round_.size]]
        levels = [scope.level for scope in scopes if scope]
        usable = [node for node in self._healthy(nodes) if node not in round_.excused]
        round_.regional = plain_quorums(topology, round_.partition, keyspace, levels, usable)

    # ---- PREPARE -------------------------------------------------------------------------

    def _prepare(self, round_: Round, *, asks_all: bool) -> None:
        """Send PREPARE. Normally a quorum is enough, and the others are asked if one fails."""
        self.stats.prepares += 1
        self.queues.enter(round_, Phase.PREPARE, _timeout_us(round_))
        nodes, size = round_.quorums[0]
        near = self._env.nearest(nodes)
        if self._replica.topology.is_multi_region:
            self._include_regions(round_, nodes)
            asks_all = asks_all or not round_.is_met_by(near[:size])
        self._send_prepares(round_, near if asks_all else near[:size])

    def _send_prepares(self, round_: Round, nodes: Sequence[NodeNumber]) -> None:
        env, replica = self._env, self._replica
        request = ReplicaRead(round_.id, round_.key, round_.due_at, b"", ballot=round_.ballot)
        round_.pending.update(dict.fromkeys(nodes))
        is_local = replica.number in nodes and replica.has_fetched(round_.key)
        for node in nodes:
            if node != replica.number or not is_local:
                env.out.send(node, request)
        self._limit_wait_for_suspects(round_)
        if is_local:
            reply = self._acceptor.on_prepare(request, env.now)
            if self._acceptor.is_unsynced(round_.key):
                env.out.send(replica.number, reply, durable=True)
            else:
                self.on_prepared(replica.number, reply)

    def on_prepared(self, node: NodeNumber, reply: ReplicaReadReply) -> None:
        """Handle a replica's reply to PREPARE."""
        round_, replica = self.queues.rounds.get(reply.id), self._replica
        if round_ is None or round_.phase is not Phase.PREPARE or node not in round_.pending:
            return
        del round_.pending[node]
        mine = replica.marks.of(round_.partition)
        if reply.marks and reply.marks != mine.encode() and replica.has_reserve:
            marks = Marks.decode(reply.marks)
            replica.marks.raise_promise(round_.partition, marks.promise, replica.turn)
            replica.marks.raise_reaped(round_.partition, marks.reaped)
            mine = replica.marks.of(round_.partition)
        if mine.promise != round_.ballot:
            round_.refused[node] = Status.REFUSED_BALLOT
            self._retry(round_)
        elif reply.status is Status.ABSTAINED and len(round_.quorums[0].nodes) == 1:
            self._hand_back(round_, _ONLY_COPY_DAMAGED)  # No other replica can repair the record.
        elif reply.status is not Status.DONE or not reply.marks:
            round_.refused[node] = reply.status
            self._on_replica_failed(round_)
        else:
            round_.granted[node] = reply.record
            if not reply.record:
                round_.closed = max(round_.closed, Marks.decode(reply.marks).closed)
            if round_.is_met_by(round_.granted):
                self._on_prepared_by_quorum(round_)

    def _on_prepared_by_quorum(self, round_: Round) -> None:
        replica = self._replica
        keyspace = replica.topology.stored(keyspace_of(round_.key))
        is_ready = replica.has_reserve and replica.has_fetched(round_.key)
        if keyspace is None or not is_ready or not self._may_propose(round_.key, keyspace):
            self._retry(round_)
            return
        round_.drop_answered()
        status = self._merge_replies(round_)
        if status in (Status.ABSTAINED, Status.REFUSED_FULL):
            self._hand_back(
                round_, _DAMAGED if status is Status.ABSTAINED else no_space(self._limits)
            )
        elif status is not Status.DONE or not self._decide(round_, keyspace):
            self._retry(round_)

    def _merge_replies(self, round_: Round) -> Status:
        """Merge the replies into the local record. Return DONE if the round can continue."""
        replica, now = self._replica, self._env.now
        try:
            mine = replica.held(round_.key)
            # The copies of a plain write differ in their votes, which matter only among siblings.
            known = metadata_of(mine) if mine and mine[1] == 1 else mine
            records = [one for one in round_.granted.values() if one]
            is_agreed = known and all(one.startswith(known) for one in records)
            for record in () if is_agreed else records:
                if record != replica.held(round_.key):
                    repair = ReplicaWrite(
                        0, round_.key, record, now, WriteKind.REPAIR, 0, 0, round_.is_admitted
                    )
                    if (status := replica.on_write(repair, now).status) is not Status.DONE:
                        return status
        except UnreadableRecord:
            return Status.ABSTAINED
        is_current = replica.marks.of(round_.partition).promise == round_.ballot
        return Status.DONE if is_current else Status.REFUSED_BALLOT

    # ---- applying the batch --------------------------------------------------------------

    def _decide(self, round_: Round, keyspace: Keyspace) -> bool:
        """Apply the batch to the local record, and answer or propose.

        Returns False if the round must first read the key from a quorum, or read it again.
        """
        replica, key, is_prepared = self._replica, round_.key, round_.phase is Phase.PREPARE
        try:
            held = replica.peek(key)
        except UnreadableRecord:
            if is_prepared:
                self._hand_back(round_, _DAMAGED)
            return is_prepared
        # While this node's own `closed` is reset, it can store an outdated copy of a purged key.
        record = without_closed(held, round_.closed) if is_prepared else held
        is_own = [*map(ballot_of, record.versions)] == [round_.ballot]
        if not (is_prepared or is_own):
            return False
        batch = round_.calls[: round_.size]
        # Writes to typed keys need leases, and must go on during a loss.
        if not held.versions and replica.is_in_lost_range(key) and not is_lease_key(called(key)):
            for call in batch:
                failure = failure_of(call, ErrorCode.CORRUPT_DATA, LOSS, Reason.DATA_LOST)
                self.queues.answer(call, failure)
            self._end_batch(round_)
            return True
        times = [call.attempt.at_ms or replica.wall_ms for call in batch]
        site = replica.site(key, at_ms=min(times, default=0))
        reaped, current = replica.marks.of(round_.partition).reaped, None
        keeps_remnant = has_remnant(key, record, site.now_ms)
        try:
            if keeps_remnant:
                state = register_beside_remnant(record, reaped, site, is_raw=round_.is_raw)
            else:
                current = current_version(
                    record,
                    keyspace.resolve,
                    site,
                    is_raw=round_.is_raw,
                    takes_newest=is_member(key),
                )
                state = register_of(record, current, reaped, site)
        except InvalidWrite as exc:
            self._refuse_batch(round_, exc, unsuitable(record, keyspace.resolve, site))
            return True
        applied = apply_batch(
            state,
            [one.as_retry() if one.is_proposed else one.attempt for one in batch],
            now_ms=replica.wall_ms,
            default_ttl_ms=1_000 * (keyspace.ttl_s or 0),
            has_feed=bool(keyspace.feed_s),
        )
        if _needs_confirmation(applied, is_prepared=is_prepared):
            return False
        round_.results = applied.results
        # An absence is not written back, because that could delete a member being added.
        proposal = ruling_proposal(record) if keeps_remnant else None
        is_bare = keeps_remnant and proposal is None and state.value is None
        is_own |= proposal is not None and ballot_of(proposal) == round_.ballot
        if not applied.is_changed and (is_bare or self._is_chosen(round_, is_own=is_own)):
            round_.context = record.context
            self._finish(round_)
            return True
        if current is not None and len(record.versions) > 1:
            log_losers(replica, key, record, current, site.now_ms)
        build = propose_beside_remnant if keeps_remnant else propose
        self._accept(round_, held, build(key, record, applied.state, round_.ballot, site))
        return True

    def _refuse_batch(
        self, round_: Round, error: InvalidWrite, raw_result: ConditionalResult
    ) -> None:
        """Answer a batch whose key is unsuitable for it, and go on with the next batch."""
        for call in round_.calls[: round_.size]:
            if call.attempt.request.is_raw and not call.is_proposed:
                result = PutResult(call.write.id, b"", (), 0, 0, encode_result(raw_result))
                self.queues.answer(call, result)
            else:
                failure = failure_of(call, ErrorCode.INVALID_REQUEST, str(error), error.reason)
                self.queues.answer(call, failure)
        self._end_batch(round_)

    def _is_chosen(self, round_: Round, *, is_own: bool) -> bool:
        """Return whether the replies to PREPARE show that the local version has been chosen.

        They can show that only for a version with the round's own ballot (`is_own`). While the
        partition moves they cannot, because they come from only one preference list.
        """
        if not is_own or len(round_.quorums) != 1:
            return False
        mine = metadata_of(self._replica.held(round_.key) or b"")
        return all(one and metadata_of(one) == mine for one in round_.granted.values())

    # ---- ACCEPT --------------------------------------------------------------------------

    def _accept(self, round_: Round, before: Record, proposal: Record) -> None:
        env, replica = self._env, self._replica
        self.stats.accepts += 1
        for call, result in zip(round_.calls, round_.results, strict=False):
            if result.verdict is Verdict.WON and call.attempt.request.action is not Action.READ:
                call.is_proposed = True
        encoded = replica.store_proposal(round_.key, before, proposal)
        round_.context = proposal.context
        round_.losses = replica.node_clock.drops_of(round_.partition)
        self.queues.enter(round_, Phase.ACCEPT, _timeout_us(round_))
        holders = [*{node: None for quorum in round_.quorums for node in quorum.nodes}]
        round_.pending = dict.fromkeys(env.nearest(holders))
        if replica.topology.is_multi_region:
            self._include_regions(round_, holders)
        request = ReplicaWrite(
            round_.id,
            round_.key,
            encoded,
            round_.due_at,
            WriteKind.PROPOSAL,
            0,
            0,
            round_.is_admitted,
        )
        for node in round_.pending:
            if node == replica.number:
                env.out.send(
                    node, ReplicaWriteReply(round_.id, Status.DONE, _NOTHING), durable=True
                )
            else:
                env.out.send(node, request)
        self._limit_wait_for_suspects(round_)

    def on_accepted(self, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """Handle a replica's reply to ACCEPT."""
        round_ = self.queues.rounds.get(reply.id)
        if round_ is None or round_.phase is not Phase.ACCEPT or node not in round_.pending:
            return
        del round_.pending[node]
        if reply.status is not Status.DONE:
            round_.refused[node] = reply.status
            self._on_replica_failed(round_)
            return
        round_.granted[node] = _NOTHING
        if self._replica.node_clock.drops_of(round_.partition) != round_.losses:
            # The proposal may have been damaged here, and replaced with the version before it.
            self._retry(round_)
        elif round_.is_met_by(round_.granted):
            self._finish(round_)

    def _finish(self, round_: Round) -> None:
        """Return the batch's results, and go on with the operations that have arrived meanwhile."""
        context = sign_context(self._cluster_key, round_.key, round_.context)
        acked = tuple(round_.granted)
        self._contention.on_finished(round_.partition, self._env.now - round_.began_at)
        for call, result in zip(round_.calls, round_.results, strict=False):
            if call.is_proposed and result.verdict is Verdict.FORGOTTEN:
                # The client would repeat the write under a new id, although it may have succeeded.
                self.queues.answer(call, failure_of(call, ErrorCode.UNCERTAIN, _RECEIPT_LOST))
                continue
            self.queues.answer(
                call, PutResult(call.write.id, context, acked, 0, 0, encode_result(result))
            )
            self.stats.failed_conditions += result.verdict in (Verdict.FAILED, Verdict.UNRECORDED)
        self._end_batch(round_)

    def _end_batch(self, round_: Round) -> None:
        del round_.calls[: round_.size]
        round_.failures, round_.results, round_.excused = 0, [], ()
        if round_.calls:
            self.queues.start_soon(round_)
        else:
            self.queues.close(round_)

    # ---- the cluster ---------------------------------------------------------------------

    def follow(self) -> None:
        """Start all rounds again, because a new topology epoch has voided their ballots."""
        self._quorums.clear()
        self._contention.clear()
        for round_ in [*self.queues.rounds.values()]:
            self.queues.start_soon(round_)

    def on_peer_failed(self, node: NodeNumber, *, is_down: bool) -> None:
        """Continue without a replica that is down, or ask others too if it is only suspected."""
        for round_ in [each for each in self.queues.rounds.values() if each.is_awaiting(node)]:
            if is_down:
                del round_.pending[node]
            self._on_replica_failed(round_)

    # ---- failures ------------------------------------------------------------------------

    def _on_replica_failed(self, round_: Round) -> None:
        others = []
        if round_.phase is Phase.PREPARE:
            asked = {**round_.pending, **round_.granted, **round_.refused}
            others = [one for one in self._env.nearest(round_.quorums[0].nodes) if one not in asked]
        if not round_.is_met_by([*round_.granted, *round_.pending, *others]):
            self._retry(round_)
        elif others:
            self._send_prepares(round_, others)
        else:
            self._limit_wait_for_suspects(round_)

    def _limit_wait_for_suspects(self, round_: Round) -> None:
        """Shorten the timeout of a phase that can succeed only if suspected replicas respond."""
        env = self._env
        if not round_.is_met_by([*round_.granted, *filter(env.is_healthy, round_.pending)]):
            round_.due_at = min(round_.due_at, Instant(env.now + 1_000 * SILENT_MS))
            self.queues.set_timer(round_)

    def _on_wake(self, round_: Round) -> None:
        self.queues.expire(round_, self._replica.topology)
        if all(call.is_answered for call in round_.calls):
            self.queues.close(round_)
        elif self._env.now < round_.due_at:
            self.queues.set_timer(round_)
        elif round_.phase is Phase.WAITING:
            self.queues.start_soon(round_)
        elif not self._give_up_without_quorum(round_, self._healthy):
            self._retry(round_)

    def _retry(self, round_: Round) -> None:
        """Start the round again: at once after the first failure, and then after a backoff."""
        self.stats.retries += 1
        if round_.regional:
            round_.excuse_failed(self._env.now)
        round_.failures += 1
        if round_.failures == 1:
            self.queues.start_soon(round_)
            return
        chance, longest_us = self._chance(round_), _BACKOFF_US << _DOUBLINGS_MAX
        wait_us = backoff(lambda _, top: chance % top, _BACKOFF_US, longest_us, round_.failures - 2)
        self.queues.enter(round_, Phase.WAITING, int(wait_us))

    def _chance(self, round_: Round) -> int:
        """Return a pseudorandom number that differs between proposers and between phases."""
        return mmh3.hash(b"%d %d" % (self._replica.actor, round_.id), signed=False)

    def _healthy(self, nodes: Sequence[NodeNumber]) -> list[NodeNumber]:
        return [*filter(self._env.is_healthy, nodes)]

    def _give_up_without_quorum(
        self, round_: Round, usable: Callable[[Sequence[NodeNumber]], list[NodeNumber]]
    ) -> bool:
        """Fail all of a key's operations if too few replicas are usable. Return whether it did."""
        for nodes, size in round_.quorums:
            if len(found := usable(nodes)) < size:
                text = (
                    f"conditional calls need {size} of the key's {len(nodes)} replicas, and "
                    f"{len(found)} {'is' if len(found) == 1 else 'are'} reachable"
                )
                text = self._env.naming_down(text, [node for node in nodes if node not in found])
                self.queues.give_up(round_, (ErrorCode.UNAVAILABLE, text))
                return True
        return False

    def _hand_back(self, round_: Round, reason: Obstacle | None = None) -> None:
        """Pass on the operations of a key for which this node can no longer propose.

        A `reason` is one that `obstacle` cannot see. It keeps the operations from coming back.
        """
        self.queues.close(round_)
        round_.drop_answered()
        for call in round_.calls:
            if call.is_proposed:
                why = "the replica that proposed the write can no longer take part"
                self.queues.answer(call, failure_of(call, ErrorCode.UNAVAILABLE, why))
            else:
                self.queues.release(call)
                write, operation = call.write, call.write.operation
                assert isinstance(operation, Conditional)
                if reason is not None:
                    declined = (*operation.declined, Declined(self._replica.number, *reason))
                    write = write._replace(operation=replace(operation, declined=declined))
                self._restart(call.origin, (write,))


def _needs_confirmation(applied: AppliedBatch, *, is_prepared: bool) -> bool:
    """Return whether the round must send PREPARE before it returns a batch's results.

    Only a quorum can confirm that this node's ballot is still current. A batch that changes the
    key gets that confirmation from ACCEPT.
    """
    return not applied.is_changed and not is_prepared


def _timeout_us(round_: Round) -> int:
    return _PHASE_US << min(round_.failures, _DOUBLINGS_MAX)

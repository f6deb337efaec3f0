"""Invariants of the single steps of Paxos for conditional writes.

- 12-proposals-descend: every proposal descends from every version that was chosen before it, that
  is, under a lower ballot or earlier under the same one.
- 12-wins-once: a write takes effect at most once, and never if it was reported as failed.
- 12-promises-kept: a replica grants a ballot only after that is durable, and never grants one below
  a ballot that the same store has granted. Its promise covers every proposal that it stores.
- 12-chosen-stays: a chosen version leaves a store only for a higher one, a plain write or reaping.
- 12-proposals-stand-alone: a proposal has no votes, and never becomes a hint.
- 12-unused-is-idle: without conditional calls, no node enables them or stores a promise.

A proposal counts as chosen once a quorum of every preference list has sent its acknowledgement,
whether or not the proposer receives them. Its ancestors then count as chosen too. The first two
rules do not apply to keys that also get plain writes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.messages.events import (
    NodeNumber,
    PeerMessage,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.node import Node
from kvnode.core.replica.hints import decode_hint, split_hint_key
from kvnode.core.replica.paxos_marks import Marks, marks_key
from kvnode.core.requests.conditional.proposer import KeyProposer
from kvnode.core.requests.conditional.register import without_closed
from kvnode.core.requests.conditional.round import Round
from kvnode.core.ring.types import VACANT
from kvnode.core.versions.dvvset import EMPTY, Dot, Record, Version
from kvnode.core.versions.paxos_note import NO_BALLOT, Ballot, ballot_of, split_ballot
from kvnode.core.versions.record import DamagedRecord
from kvproto.formats.conditional import Verdict
from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED
from tests.sim.checks.linearizability import REJECTED, ConditionalCall
from tests.sim.checks.story import Stored, brief_ballot, brief_record, brief_version
from tests.sim.world.keys import is_conditional, is_mixed

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.disk import Disk
    from tests.sim.world.host import Host

_MARKS = marks_key(0)[:-4]
"""The prefix of the keys under which a node stores its promises."""


@dataclass(slots=True, eq=False)
class Proposal:
    """One version that a proposer has sent in an ACCEPT."""

    key: StorageKey
    version: Version
    bit: int
    """A power of two that identifies it among the key's proposals."""
    lineage: int
    """The bits of this proposal and of all its ancestors."""
    winners: list[ConditionalCall]
    """The writes that succeed in it, and had not succeeded in an ancestor."""
    accepted_by: set[NodeNumber] = field(default_factory=set)
    shown_by: set[NodeNumber] = field(default_factory=set)
    """The replicas that held it when they granted its ballot again, perhaps after a repair."""

    @property
    def rank(self) -> tuple[Ballot, Dot]:
        """The order of proposals."""
        return _rank(self.version)


@dataclass(slots=True)
class _KeyProposals:
    """The proposals of one key. Sets of proposals are bit masks."""

    by_dot: dict[Dot, Proposal] = field(default_factory=dict)
    acknowledged: list[Proposal] = field(default_factory=list)
    """The proposals that a quorum has acknowledged."""
    chosen: int = 0
    """The lineage of all acknowledged proposals."""
    reaped: int = 0
    """The lineage of all reaped proposals. A proposal for an absent key descends from them."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A PREPARE or an ACCEPT that a replica has received."""

    key: StorageKey
    ballot: Ballot
    place: tuple[NodeNumber, int, int]
    """The replica, its store id and the partition."""
    granted: Ballot
    """The highest ballot that the store had granted when the request arrived."""


class ConditionalSteps:
    """Observes the proposers and acceptors of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.calls_by_id: dict[bytes, ConditionalCall] = {}
        """The conditional calls, by each write id that they have used."""
        self.outdated_vote_us: dict[StorageKey, int] = {}
        """When a replica with an undetected rollback first took part in a round for each key."""
        self.hinted_ids: set[bytes] = set()
        """The ids of the writes that have been in a hint of a key with both kinds of write."""
        self._cluster = cluster
        self._keys: dict[StorageKey, _KeyProposals] = {}
        self._accepts: dict[tuple[NodeNumber, int], Proposal] = {}
        """The proposals, by the proposer and the id of its ACCEPT."""
        self._requests: dict[tuple[NodeNumber, NodeNumber, int], _Request] = {}
        """The requests, by acceptor, proposer and id."""
        self._granted: dict[tuple[NodeNumber, int, int], Ballot] = {}
        self._unsynced: dict[NodeNumber, set[tuple[int, Ballot] | tuple[StorageKey, Dot]]] = {}
        """The promises and the proposals that each node has written, but not yet synced."""
        self._won: dict[ConditionalCall, Proposal] = {}
        self._outdated: dict[Host, int] = {}
        """For each machine that runs from a copy of a data directory, the store id of the copy."""
        self._outdated_voters: set[NodeNumber] = set()
        """The nodes that have taken part in a round from such a copy before it got a new id."""

    # ---- proposers -------------------------------------------------------------------------

    def observe(self, host: Host, node: Node) -> None:
        """Make a starting node's proposer report its proposals.

        Messages would not do: they show neither a proposal's parent, nor the writes whose receipts
        were dropped at once.
        """
        on_proposed = partial(self._on_proposed, host)

        class ObservedProposer(KeyProposer):
            __slots__ = ()

            def _accept(self, round_: Round, before: Record, proposal: Record) -> None:
                super()._accept(round_, before, proposal)
                version = max(proposal.versions, key=ballot_of)
                on_proposed(round_, without_closed(before, round_.closed), version)

        node.coordinator.conditional.__class__ = ObservedProposer
        if host.is_on_copy and node.replica.proofs.fences.is_named:
            self._outdated[host] = node.proposer.voter.store_id

    def _on_proposed(self, host: Host, round_: Round, before: Record, version: Version) -> None:
        self._note_vote(host, round_.key)
        known = self._keys.setdefault(round_.key, _KeyProposals())
        lineage = bit = 1 << len(known.by_dot)
        parents = [known.by_dot[one.dot] for one in before.versions if one.dot in known.by_dot]
        lineage |= parents[0].lineage if parents else known.reaped
        proposal = Proposal(round_.key, version, bit, lineage, [])
        for waiting, result in zip(round_.calls, round_.results, strict=False):
            call = self.calls_by_id.get(waiting.write.write_id)
            if call is None or not call.is_write or result.verdict is not Verdict.WON:
                continue
            call.proposed[result] = None
            # A result from a receipt repeats the version of an earlier success.
            is_repeated = any(result.version <= parent.version.timestamp for parent in parents)
            if not is_repeated and call not in proposal.winners:
                proposal.winners.append(call)
        known.by_dot[version.dot] = self._accepts[host.number, round_.id] = proposal
        for chosen in known.acknowledged:
            self._check_descent(chosen, proposal)

    def _on_accepted(self, node: NodeNumber, proposal: Proposal) -> None:
        known = self._keys[proposal.key]
        proposal.accepted_by.add(node)
        if proposal in known.acknowledged or not self._has_quorums(proposal, proposal.accepted_by):
            return
        known.acknowledged.append(proposal)
        new, known.chosen = proposal.lineage & ~known.chosen, known.chosen | proposal.lineage
        for other in known.by_dot.values():
            self._check_descent(proposal, other)
            if other.bit & new and not is_mixed(other.key):
                self._on_chosen(other)

    def _has_quorums(self, proposal: Proposal, nodes: set[NodeNumber]) -> bool:
        topology = self._cluster.epochs.get(split_ballot(proposal.rank[0])[0], self._cluster.born)
        partition = self._cluster.partition_of(proposal.key)
        keyspace, transfer = (
            topology.stored(keyspace_of(proposal.key)),
            topology.transfer(partition),
        )
        for row in (topology.owner_numbers[partition], *([transfer.owners] if transfer else ())):
            for n, r, w, _ in filter(None, (keyspace.numbers, keyspace.other)):
                replicas = {*row[:n]} - {VACANT}
                needed = min(len(replicas), max(r, w, len(row[:n]) // 2 + 1))
                if len(replicas & nodes) < needed:
                    return False
        return True

    def _check_descent(self, chosen: Proposal, other: Proposal) -> None:
        if other.lineage & chosen.bit or other.rank < chosen.rank or is_mixed(other.key):
            return
        text = f"{brief_version(other.version)} does not descend from the chosen"
        self.report("12-proposals-descend", other.key, f"{text} {brief_version(chosen.version)}")

    def _on_chosen(self, proposal: Proposal) -> None:
        for call in proposal.winners:
            if self._won.setdefault(call, proposal) is not proposal:
                self.report("12-wins-once", call.key, f"{call.describe()} takes effect twice")
            self.on_ended(call)

    def is_chosen(self, key: StorageKey, timestamp: int) -> bool:
        """Return whether a proposal with this version of a key has been chosen."""
        known = self._keys.get(key, _KeyProposals())
        return any(
            one.bit & known.chosen or self._has_quorums(one, one.accepted_by | one.shown_by)
            for one in known.by_dot.values()
            if one.version.timestamp == timestamp
        )

    def on_ended(self, call: ConditionalCall) -> None:
        """Check that a write has not taken effect if it was reported as failed."""
        if call in self._won and call.outcome in (REJECTED, NOT_APPLIED):
            text = f"{call.describe()} takes effect in {brief_version(self._won[call].version)}"
            self.report("12-wins-once", call.key, text)

    # ---- acceptors -------------------------------------------------------------------------

    def on_request(
        self, source: NodeNumber, target: NodeNumber, request: ReplicaRead | ReplicaWrite
    ) -> None:
        """Observe a replica read or write of a conditional key that a node receives."""
        if type(request) is ReplicaRead:
            ballot = request.ballot
        else:
            is_accept = request.kind is WriteKind.PROPOSAL
            proposal = self._accepts.get((source, request.id)) if is_accept else None
            ballot = b"" if proposal is None else proposal.rank[0]
        incarnation = self._cluster.hosts[target].incarnation
        if ballot and incarnation is not None:
            store_id = incarnation.proposer.voter.store_id
            place = target, store_id, self._cluster.partition_of(request.key)
            granted = self._granted.get(place, NO_BALLOT)
            noted = _Request(request.key, Ballot(ballot), place, granted)
            self._requests.setdefault((target, source, request.id), noted)

    def on_sent(self, host: Host, target: NodeNumber, message: PeerMessage) -> None:
        """Check a message that a machine sends, if it grants a PREPARE or an ACCEPT."""
        source = host.number
        is_write = type(message) is ReplicaWriteReply
        if not (is_write or type(message) is ReplicaReadReply) or message.status is not Status.DONE:
            return
        for number in range(message.id, message.id + 1 + (message.more if is_write else 0)):
            if (request := self._requests.get((source, target, number))) is not None:
                self._note_vote(host, request.key)
                if not host.is_member:
                    continue  # The checker does not follow this machine's disk.
                self._on_granted(source, request)
                if not is_write:
                    self._note_shown(source, request, message.record)
            if is_write and (proposal := self._accepts.get((target, number))) is not None:
                if (proposal.key, proposal.version.dot) in self._unsynced.get(source, ()):
                    text = f"node {source} accepts {brief_version(proposal.version)} before a sync"
                    self._cluster.fail(proposal.key, text, name="12-promises-kept")
                self._on_accepted(source, proposal)

    def _note_shown(self, node: NodeNumber, request: _Request, data: bytes) -> None:
        known = self._keys.get(request.key, _KeyProposals())
        for version in self.decoded(request.key, data or None).versions:
            if version.dot in known.by_dot and ballot_of(version) == request.ballot:
                known.by_dot[version.dot].shown_by.add(node)

    def _note_vote(self, host: Host, key: StorageKey) -> None:
        if self._outdated.get(host) == host.incarnation.proposer.voter.store_id:
            self._outdated_voters.add(host.number)
            self.outdated_vote_us.setdefault(key, self._cluster.now_us)

    def _on_granted(self, node: NodeNumber, request: _Request) -> None:
        text = f"node {node} grants {brief_ballot(request.ballot)}"
        if request.ballot < request.granted:
            self.report("12-promises-kept", request.key, f"{text} after a higher one")
        if (request.place[2], request.ballot) in self._unsynced.get(node, ()):
            self._cluster.fail(request.key, f"{text} before a sync", name="12-promises-kept")
        self._granted[request.place] = max(
            request.ballot, self._granted.get(request.place, NO_BALLOT)
        )

    # ---- stores ----------------------------------------------------------------------------

    def on_start(self, node: NodeNumber) -> None:
        """Handle the start of a node. Whatever its store still has is durable."""
        self._unsynced.pop(node, None)

    def on_write(
        self, node: NodeNumber, engine: Disk, changes: dict[tuple[Family, bytes], bytes | None]
    ) -> None:
        """Check the entries of a `WriteBatch` that a node is about to store."""
        for (family, name), data in changes.items():
            if family is Family.META and name.startswith(_MARKS) and data is not None:
                self._on_marks(node, engine, name, Marks.decode(data).promise)
            elif family is Family.HINTS and data and is_conditional(key := split_hint_key(name)[1]):
                self._on_hint(node, key, decode_hint(data).record)
            elif not self.calls_by_id:
                continue
            elif family is Family.RECORDS and is_conditional(key := StorageKey(name)):
                self._on_record(node, engine, key, data)

    def _on_marks(self, node: NodeNumber, engine: Disk, name: bytes, promise: Ballot) -> None:
        is_enabled = self._cluster.topology.has_conditional_writes
        is_used = self.calls_by_id or self._cluster.serves_redis
        if not is_used and (is_enabled or promise != NO_BALLOT):
            text = f"node {node} stores a promise, although there has been no conditional call"
            self._cluster.watch.fail("12-unused-is-idle", None, text)
        # A read would fail after injected damage, and an old promise would then count as new.
        if not engine.spaces.families[Family.META].get(name, b"").startswith(promise):
            self._until_synced(node, engine, (int.from_bytes(name[len(_MARKS) :]), promise))

    def _on_record(
        self, node: NodeNumber, engine: Disk, key: StorageKey, data: bytes | None
    ) -> None:
        cluster, known = self._cluster, self._keys.setdefault(key, _KeyProposals())
        old = self.decoded(key, engine.multi_get(Family.RECORDS, (key,))[0])
        new = self.decoded(key, data)
        cluster.trace("store", node, Stored(key, new))
        proposals = [one for one in new.versions if one.dot in known.by_dot]
        for version in proposals:
            if version not in old.versions:
                self._until_synced(node, engine, (key, version.dot))
                self._check_promise(node, key, version)
            if any(vote.dot == version.dot for vote in new.votes):
                text = f"{brief_version(version)} has votes at node {node}"
                cluster.fail(key, text, name="12-proposals-stand-alone")
        if is_mixed(key) or node not in cluster.holders(key, node):
            return
        for was in [known.by_dot[one.dot] for one in old.versions if one not in new.versions]:
            if not proposals and was.version.is_absence(cluster.wall_ms + cluster.watch.lead_ms):
                # A proposal below a chosen one is not reaped, but dropped as superseded.
                if all(chosen.rank <= was.rank for chosen in known.acknowledged):
                    known.reaped |= was.lineage
            elif was.bit & known.reaped:
                continue  # The replica held an outdated copy of a key that has been reaped.
            elif was.bit & known.chosen and not any(_rank(one) > was.rank for one in proposals):
                text = f"node {node} drops the chosen {brief_version(was.version)}"
                self.report("12-chosen-stays", key, f"{text}, and holds no higher version")

    def _check_promise(self, node: NodeNumber, key: StorageKey, version: Version) -> None:
        replica = self._cluster.hosts[node].incarnation.replica
        if replica.marks.of(self._cluster.partition_of(key)).promise < ballot_of(version):
            text = f"node {node} stores {brief_version(version)}, and has promised less"
            self._cluster.fail(key, text, name="12-promises-kept")

    def _on_hint(self, node: NodeNumber, key: StorageKey, data: bytes) -> None:
        # The hint of a plain write has the coordinator's whole record, with any proposal in it.
        record = self.decoded(key, data)
        if not is_mixed(key):
            text = f"node {node} stores a hint with {brief_record(record)}"
            self._cluster.fail(key, text, name="12-proposals-stand-alone")
        self.hinted_ids.update(version.write_id for version in record.versions)

    def decoded(self, key: StorageKey, data: object) -> Record:
        """Decode a stored record. A missing or unreadable one counts as empty."""
        try:
            return (
                self._cluster.watch.stores.record(key, data) if isinstance(data, bytes) else EMPTY
            )
        except DamagedRecord:
            return EMPTY

    def _until_synced(
        self, node: NodeNumber, engine: Disk, fact: tuple[int, Ballot] | tuple[StorageKey, Dot]
    ) -> None:
        unsynced = self._unsynced.setdefault(node, set())
        unsynced.add(fact)
        synced = partial(unsynced.discard, fact)
        self._cluster.watch.stores.when_durable(node, engine.written + 1, synced)

    # ---- violations ------------------------------------------------------------------------

    def report(self, invariant: str, key: StorageKey, message: str) -> None:
        """Report a violation, unless a loss of data that the guarantees exclude explains it."""

        def rule(granted: Granted) -> Finding | None:
            return None if self.may_go_back(key, granted) else Finding(invariant, message)

        self._cluster.watch.require(key, rule)

    def may_go_back(self, key: StorageKey, granted: Granted) -> bool:
        """Return whether a granted excuse allows that a key has gone back to an earlier state."""
        is_rolled_back = Excuse.UNDETECTED_ROLLBACK in granted and key in self.outdated_vote_us
        return is_rolled_back or self.may_have_lost_all(granted)

    def has_outdated_replica(self, key: StorageKey) -> bool:
        """Return whether a replica of a key has served with an undetected rollback."""
        return any(node in self._cluster.holders(key, node) for node in self._outdated_voters)

    def may_have_lost_all(self, granted: Granted) -> bool:
        """Return whether a granted excuse allows that faults have destroyed all copies of a key."""
        watch = self._cluster.watch
        return Excuse.ALL_COPIES_LOST in granted and watch.is_unsafe and watch.damaged_us >= 0


def _rank(version: Version) -> tuple[Ballot, Dot]:
    return ballot_of(version), version.dot

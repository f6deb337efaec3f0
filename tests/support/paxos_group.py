"""An in-memory Paxos group for topology changes, without nodes, links or real clocks.

Each member has the core's `Proposer` and a store that survives restarts. The test chooses the order
in which messages are delivered, and may delay, duplicate or drop them.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable

from kvnode.core.batch import WriteBatch
from kvnode.core.features import CURRENT_LEVEL, PeerLevels
from kvnode.core.messages import Instant, NodeNumber, Outbox
from kvnode.core.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.paxos.proposal import Proposal, ProposalOutcome
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.paxos.recovery import RECOVERY
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.changes import Change
from kvnode.core.ring.topology import Keyspace, Member, NodeId, Topology
from kvnode.storage.port import check_changes
from tests.support.core.peer_frames import check_sendable


def initial_topology(nodes: int) -> Topology:
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="council",
        partitions=16,
        members=[
            Member(id=NodeId(f"n{number}"), number=number, address=f"127.0.0.1:{7000 + number}")
            for number in range(1, nodes + 1)
        ],
        keyspaces=[Keyspace(name="default", n=min(3, nodes), r=1, w=1)],
    )


class PaxosMember:
    """One member: its store and, while it runs, its proposer."""

    def __init__(self, number: NodeNumber, topology: Topology) -> None:
        self.number = number
        self.topology = topology
        self.rows: dict[bytes, bytes] = {}
        self.incarnations = 0
        self.peer_levels = PeerLevels(number)
        self.proposer: Proposer | None = None


class PaxosGroup:
    """All members, and the messages in flight between them."""

    def __init__(self, nodes: int) -> None:
        topology = initial_topology(nodes)
        self.now = Instant(0)
        self.members = {number: PaxosMember(number, topology) for number in range(1, nodes + 1)}
        self.in_flight: list[tuple[NodeNumber, NodeNumber, Ballot]] = []
        self.decided: dict[int, bytes] = {1: b""}
        """The encoded topology that was installed for each epoch."""
        for number in self.members:
            self.start(number)

    def start(self, number: NodeNumber) -> None:
        """Start a member from the state in its store."""
        member = self.members[number]
        member.incarnations += 1
        member.peer_levels = PeerLevels(number)
        voter = Acceptor()
        voter.load(member.rows.get(VOTER), member.rows.get(BALLOT))
        member.proposer = Proposer(
            number,
            1_000 * number + member.incarnations,
            member.topology,
            member.peer_levels,
            voter=voter,
            encode=pickle.dumps,
            decode=pickle.loads,
        )
        member.proposer.recovery.load(member.rows.get(RECOVERY))
        for other in self.members.values():
            if other.proposer is not None and other is not member:
                self.meet(member, other)
                self.meet(other, member)

    def meet(self, here: PaxosMember, there: PaxosMember) -> None:
        """Notify the member `here` that `there` is connected and can vote."""
        assert here.proposer is not None
        assert there.proposer is not None
        here.peer_levels.record(there.number, CURRENT_LEVEL)
        here.proposer.on_up(there.number)

    def stop(self, number: NodeNumber) -> None:
        """Stop a member, and keep its store."""
        self.members[number].proposer = None
        for member in self.members.values():
            if member.proposer is not None:
                member.proposer.on_down(number)

    def wipe(self, number: NodeNumber) -> None:
        """Restart a member with an empty store, as a node that knows it has lost an earlier one."""
        self.stop(number)
        member = self.members[number]
        member.rows, batch = {}, WriteBatch()
        Acceptor().reset(1_000 * number + member.incarnations + 1, batch)
        self._keep(member, batch)
        self.start(number)

    @property
    def all_vote(self) -> bool:
        """Whether every member may vote. A wiped member may not until a new epoch admits it."""
        newest = max(
            (member.topology for member in self.members.values()), key=lambda each: each.epoch
        )
        voter = Acceptor()
        for member in self.members.values():
            voter.load(member.rows.get(VOTER, bytes(8)), None)
            listed = newest.by_number(member.number)
            if listed is None or listed.voter != voter.store_id:
                return False
        return True

    def propose(
        self, number: NodeNumber, change_id: bytes, *changes: Change, epoch: int = 0, s: float = 5.0
    ) -> list[ProposalOutcome]:
        """Propose changes at one member, and return the list that will receive the outcome."""
        outcomes: list[ProposalOutcome] = []
        proposer = self.members[number].proposer
        assert proposer is not None
        ends_at = Instant(self.now + int(1e6 * s))
        proposer.submit(Proposal(change_id, changes, ends_at, outcomes.append, epoch))
        return outcomes

    def turn(
        self, number: NodeNumber, sender: NodeNumber = 0, ballot: Ballot | None = None
    ) -> None:
        """Run one turn of a member, if it is running: handle the message and any due timers."""
        member = self.members[number]
        if member.proposer is None:
            return
        batch, out = WriteBatch(), Outbox()
        if ballot is not None:
            member.proposer.on_ballots(sender, [ballot], batch, out)
        member.proposer.on_time(self.now, out)
        self._keep(member, batch)
        for box in (out.peers, out.held_peers):
            for target, messages in box.items():
                check_sendable(messages)
                self.in_flight += [(number, target, one) for one in messages]  # type: ignore[misc]
        if (decided := member.proposer.take_decided()) is not None:
            self.install(member, decided)

    def install(self, member: PaxosMember, data: bytes) -> None:
        """Install a topology at one member, and assert that its epoch has no other topology."""
        topology: Topology = pickle.loads(data)
        if topology.epoch <= member.topology.epoch:
            return
        assert self.decided.setdefault(topology.epoch, data) == data, topology.epoch
        member.topology = topology
        if member.proposer is not None:
            member.proposer.follow(topology)

    def send_topology(self, source: NodeNumber, target: NodeNumber) -> None:
        """Pass the topology of `source` to `target`, as any peer frame would."""
        data = self.decided[self.members[source].topology.epoch]
        if data:
            self.install(self.members[target], data)

    def settle(
        self,
        seconds: float = 5.0,
        *,
        is_delivered: Callable[[Ballot], bool] = lambda _: True,
        late_s: float = 0.0,
    ) -> None:
        """Advance time, and deliver all messages in order with a delay of `late_s`."""
        end = self.now + int(1e6 * seconds)
        due: list[int] = []
        while self.now < end:
            for number in self.members:
                self.turn(number)
            while self.in_flight:
                due += [self.now + int(1e6 * late_s)] * (len(self.in_flight) - len(due))
                if due[0] > self.now:
                    break
                del due[0]
                source, target, ballot = self.in_flight.pop(0)
                if is_delivered(ballot) and self.members[source].proposer is not None:
                    self.send_topology(source, target)
                    self.turn(target, source, ballot)
                    self.send_topology(target, source)  # The reply updates a stale sender.
            self.now = Instant(self.now + 50_000)

    def _keep(self, member: PaxosMember, batch: WriteBatch) -> None:
        check_changes(batch.changes, batch.ranges)
        for _, key, value in batch.changes:
            if value is None:
                member.rows.pop(key, None)
            else:
                member.rows[key] = value

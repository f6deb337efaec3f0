"""Passes the Paxos state of conditional writes between replicas, and closes old ballots.

Each side of an exchange reports its marks (kvnode.core.replica.paxos_marks) as they were when the
exchange began. When the exchange is complete, a replica has everything that its peer had at that
time. It then raises its promise and `reaped` to the peer's. It also takes the peer's `closed`, if
the peer replicates all of its keyspaces.

A replica accepts nothing below its promise. So after complete exchanges with all other replicas,
this replica has every version that can ever be chosen below the lowest of their promises, and
raises `closed` to that ballot. The exchanges must all lie in one epoch, and all replicas must be
proven and fenced (kvnode.core.replica.fences), so that they include whatever earlier replicas
had accepted.

Invariants:
- A report leaves a node only once it is durable, together with the records that it speaks for.
- Until conditional writes are enabled, no report is sent and nothing is stored.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.jobs.antientropy.exchange import SharedRanges
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import MARKS_BYTES, Marks, PaxosMarks
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.paxos_note import Ballot, split_ballot

_HEAD = struct.Struct(">Q?")
PAXOS_REPORT_BYTES = _HEAD.size + MARKS_BYTES


class PaxosReport(NamedTuple):
    """A replica's Paxos state for one partition, at the start of an exchange."""

    epoch: int = 0
    """The epoch of the replica's topology, or 0 if the replica sent no report."""
    is_fit: bool = False
    """Whether the replica was named, proven and fenced."""
    marks: Marks = Marks()

    def encode(self) -> bytes:
        """Return the encoding that is used between nodes."""
        return _HEAD.pack(self.epoch, self.is_fit) + self.marks.encode()

    @classmethod
    def decode(cls, data: bytes) -> PaxosReport:
        """Decode the result of `encode`, or the empty bytes that stand for no report."""
        if not data:
            return NO_REPORT
        epoch, is_fit = _HEAD.unpack_from(data)
        return cls(epoch, is_fit, Marks.decode(data[_HEAD.size :]))


NO_REPORT = PaxosReport()


class _Promises(NamedTuple):
    """The promises that peers held at the start of complete exchanges of one partition."""

    valid_for: tuple[int, int]
    """The topology epoch, and how often the partition's node clock had been discarded."""
    of_peers: dict[NodeNumber, Ballot]


class BallotCloser:
    """Reports this replica's marks to its peers, and raises them after complete exchanges."""

    __slots__ = ("_node_clock", "_number", "_promises", "_proofs", "_topology", "_turn", "marks")

    def __init__(
        self,
        number: NodeNumber,
        marks: PaxosMarks,
        node_clock: NodeClock,
        proofs: UnprovenPartitions,
        *,
        topology: Callable[[], Topology],
        turn: Callable[[], int],
    ) -> None:
        """Start without any completed exchange. `turn` returns the number of the current turn."""
        self._number = number
        self.marks = marks
        self._node_clock = node_clock
        self._proofs = proofs
        self._topology = topology
        self._turn = turn
        self._promises: dict[Partition, _Promises] = {}

    def report(self, view: SharedRanges) -> bytes:
        """Return the encoded report for a peer, or empty bytes if the peer has no use for one."""
        topology, partition = self._topology(), view.partition
        if view.guest or not topology.has_conditional_writes:
            return b""
        is_fit = self._proofs.is_fit(partition)
        return PaxosReport(topology.epoch, is_fit, self.marks.of(partition)).encode()

    def on_complete(self, peer: NodeNumber, view: SharedRanges, theirs: PaxosReport) -> None:
        """Learn from the report that a peer sent at the start of an exchange that is now complete.

        The caller has checked that this node has lost no data since the exchange began.
        """
        epoch, partition = self._topology().epoch, view.partition
        if not 0 < theirs.epoch <= epoch:
            return
        promise, closed, reaped = theirs.marks
        self.marks.raise_reaped(partition, reaped)
        # A replica that takes no part in a key's rounds would otherwise keep `closed` low for ever.
        if split_ballot(promise)[0] <= epoch:
            self.marks.raise_promise(partition, promise, self._turn())
        # A comparison from before this replica gained a keyspace did not cover that keyspace.
        if view.may_take and theirs.epoch >= self._node_clock.term(partition):
            self.marks.raise_closed(partition, closed, self._turn())
        if theirs.epoch == epoch and theirs.is_fit:
            self._promises_of(partition)[peer] = promise
            self.close(partition)

    def close(self, partition: Partition) -> None:
        """Raise `closed` as far as the completed exchanges allow. A partition's only replica needs
        none.
        """
        topology = self._topology()
        holders = topology.active(topology.holders(partition, topology.replicas))
        if not topology.has_conditional_writes or self._number not in holders:
            return
        promises = {**self._promises_of(partition), self._number: self.marks.of(partition).promise}
        if self._proofs.is_fit(partition) and all(node in promises for node in holders):
            self.marks.raise_closed(partition, min(promises.values()), self._turn())

    def _promises_of(self, partition: Partition) -> dict[NodeNumber, Ballot]:
        valid_for = (self._topology().epoch, self._node_clock.drops_of(partition))
        known = self._promises.get(partition)
        if known is None or known.valid_for != valid_for:
            known = self._promises[partition] = _Promises(valid_for, {})
        return known.of_peers

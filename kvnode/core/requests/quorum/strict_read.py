"""A quorum read whose result no later read of this kind can fall behind.

An ordinary get returns its result even if its read repair fails, and uses one preference list
while a partition moves. The change feed cannot do so, because it delivers each state only once.

Invariants:
- The result includes the records of every quorum that `strict_quorums` returns, and of one current
  replica from each group of `StrictGet.sources`. Fallback nodes are never asked.
- Each of those quorums has durably stored the result, or a newer state. A replica with a full disk
  cannot, so another one takes its place.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.core.keys import Partition
from kvnode.core.messages.events import (
    ClientGet,
    ErrorCode,
    GetResult,
    Instant,
    NodeNumber,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.requests.conditional.quorums import quorums_of
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead
from kvnode.core.requests.quorum.read import Effects, Phase, ReadOp
from kvnode.core.ring.quorums import Quorum, Quorums, Scope, are_met, read_quorums, write_quorums
from kvnode.core.ring.topology import Consistency, Keyspace, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded, encode


@dataclass(slots=True)
class StrictGet:
    """The request for a strict read."""

    request: ClientGet
    sources: Sequence[Sequence[NodeNumber]]
    """For each state that the result must include, the nodes that are known to have stored it."""
    time_ms: int
    """The time at which expiry is evaluated."""
    record: bytes = b""
    """Once the read has succeeded, the merged record. It is empty if no replica has one."""


def strict_quorums(
    topology: Topology, partition: Partition, keyspace: Keyspace, scope: Scope | None
) -> Quorums:
    """Return the quorums of a Paxos ACCEPT or, at `local` and `each`, of a read and a write."""
    if scope is None or not topology.is_multi_region:
        return quorums_of(topology, partition, keyspace)
    is_global = (scope.level or keyspace.consistency) is Consistency.GLOBAL
    reads = (
        quorums_of(topology, partition, keyspace)
        if is_global
        else read_quorums(topology, partition, keyspace, scope)
    )
    return tuple(dict.fromkeys((*reads, *write_quorums(topology, partition, keyspace, scope))))


def source_quorums(get: StrictGet, holders: Sequence[NodeNumber]) -> list[Quorum]:
    """Return a quorum of one for each group of sources that still replicates the key."""
    if len(get.sources) == 1 and {*holders} <= {*get.sources[0]}:
        return []  # Every replica has the state, as is usual for a consumer that is catching up.
    groups = [tuple([node for node in nodes if node in holders]) for nodes in get.sources]
    return [Quorum(nodes, 1) for nodes in groups if nodes]


def put_first(reachable: list[NodeNumber], quorums: Sequence[Quorum], r: int) -> bool:
    """Move the nodes that the quorums need to the front. Return whether the first r meet all."""
    if not are_met(quorums, reachable[:r]):
        reachable.sort(key=lambda node: -sum(node in quorum.nodes for quorum in quorums))
    return are_met(quorums, reachable[:r])


class StrictRead(ReadOp):
    """The general form of a strict read."""

    __slots__ = ("_full", "get")

    def require(self, get: StrictGet, quorums: Sequence[Quorum]) -> None:
        """Set the read's request, and its quorums in addition to r, with the sources' last."""
        self.get, self.quorums = get, quorums
        self._is_sloppy = self._may_add_fallbacks = False
        self._fixed_time_ms = get.time_ms
        self._full: NodeNumber | None = None
        """The replica that has refused its repair for lack of space. The read can spare one."""

    def on_repaired(
        self, node: NodeNumber, reply: ReplicaWriteReply, now: Instant, fx: Effects
    ) -> None:
        """Handle the reply to a repair, and continue without a replica whose disk is full."""
        if self.phase is not Phase.REPAIRING or node not in self._repairing:
            return
        if reply.status is Status.REFUSED_FULL and self._full in (None, node):
            self._full = node
            reply = reply._replace(status=Status.DONE)
        is_last = self._repairing == [node] and not self.repair_failed
        if is_last and self._full is not None and self._stop_counting(self._full):
            self.phase, self._repairing = Phase.WAITING, []
            self._evaluate(now, fx)
        else:
            super().on_repaired(node, reply, now, fx)

    def _stop_counting(self, node: NodeNumber) -> bool:
        """Keep a replica's record, but require quorums without it. Return whether it counted."""
        before = self.replies.usable, [*self.quorums]
        self.replies.discount(node)
        sources = source_quorums(self.get, self.holders)
        lists = self.quorums[: len(self.quorums) - len(sources)]
        others = [Quorum(tuple([n for n in nodes if n != node]), size) for nodes, size in lists]
        self.quorums = [*others, *sources]
        return before != (self.replies.usable, self.quorums)

    def _repair_ends_at(self, now: Instant) -> int:
        return self.request.deadline_us

    def _learn(self, record: Encoded) -> None:
        before, decision = self.replies.merged, self._decision
        super()._learn(record)
        if {v.dot for v in self.replies.merged.versions} <= {v.dot for v in before.versions}:
            return
        # A write has overtaken the repair, and may be on one replica only. The repaired state is
        # the result, unless an unproven replica may have put a long deleted version into it.
        self.replies.merged, self._decision = before, decision
        responses = self.replies.answered.values()
        self.repair_failed |= any(each.status is not Status.DONE for each in responses)

    def on_suspect(self, node: NodeNumber, now: Instant, fx: Effects) -> None:
        """Ask another node in place of a suspected one, or give up the repair of that node."""
        if node in self._repairing:
            self.on_unreachable(node, now, fx)
        else:
            super().on_suspect(node, now, fx)

    def _finish(self, fx: Effects) -> None:
        if self.repair_failed:
            text = "the key's replicas differ, and their repair has failed"
            self._fail_with(fx, ErrorCode.UNAVAILABLE, text, self.started_us)
            return
        merged = self.replies.merged
        self.get.record = encode(self.request.key, merged) if merged.versions else b""
        super()._finish(fx)


class OptimisticStrictRead(OptimisticRead):
    """A strict read whose first r replicas meet all of its quorums."""

    __slots__ = ("get", "quorums")

    general_form = StrictRead
    get: StrictGet
    quorums: Sequence[Quorum]

    def result(self, last: ReplicaReadReply, cluster_key: bytes, wall_ms: int) -> GetResult | None:
        """Return the result once the last response has arrived, or None if the replicas differ."""
        # Only the first response is verified, and certain to include the value.
        first = next(iter(self.replies.values()))[0] if self.replies else last
        self.get.record = first.record
        return super().result(last, cluster_key, self.get.time_ms)

    def expanded(self, limits: Limits, own: NodeNumber) -> ReadOp:
        """Return the general form of this read, in the same state."""
        op = super().expanded(limits, own)
        assert isinstance(op, StrictRead)
        op.require(self.get, self.quorums)
        return op

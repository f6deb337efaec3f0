"""Sends and stores the commits that kvnode.core.requests.quorum.write_coordinator has prepared.

A commit with `starts_by_us` relies on latches, and must not appear after other nodes have got
those. A stored record cannot be taken back, because anti-entropy spreads it. Such a *timed* commit
is therefore stored only once the `Uplink` has sent it in time.

Invariants:
- A timed commit that is refused as late has had no effect on any node, and has consumed no dot.
- Once one peer has a commit, it is sent to the others and stored, however late.

See docs/internals/write-path.md#commits-with-a-time-limit.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientWrite, NodeNumber, PeerMessage, ReplicaWrite
from kvnode.core.replica.replica import PreparedWrite, Replica
from kvnode.core.requests.quorum.forward_op import ForwardOp
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.refusals import refuse_late
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.requests.quorum.write_op import WriteOp

_STALLED = "this node has stalled since it checked the latches of the commit"

Uplink = Callable[[NodeNumber, list[PeerMessage], int], bool]
"""Sends requests to a peer in the middle of a turn, unless a time in microseconds has passed.

It returns False if it has dropped them for that reason. A time of 0 sets no limit.
"""


@dataclass(slots=True)
class PreparedCommit:
    """A commit that has passed all checks, and is not stored yet."""

    prepared: list[PreparedWrite] = field(default_factory=list)
    batches: list[WriteOp] = field(default_factory=list)
    """The prepared writes, as they are replicated."""
    forwards: list[Callable[[], None]] = field(default_factory=list)
    """Each passes some of the other writes on."""
    sent: list[tuple[WriteOp, list[ClientWrite], int]] = field(default_factory=list)
    """Each batch with its writes and its first id, as they were before any split."""


class CommitSender:
    """Sends each commit to its other replicas, and then stores it on this one."""

    __slots__ = ("_ops", "_prepare", "_replica", "_replication", "timed", "uplink")

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        replication: Replication,
        *,
        prepare: Callable[[int, list[ClientWrite]], PreparedCommit | None],
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._replication = replication
        self._prepare = prepare
        self.timed: list[tuple[int, list[ClientWrite]]] = []
        """The timed commits that wait for `start_timed`, each with its origin."""
        self.uplink: Uplink = self._send_after_turn

    def start(self, origin: int, writes: list[ClientWrite]) -> None:
        """Start a commit now, or at the end of the turn if it is timed."""
        if writes[0].starts_by_us:
            self.timed.append((origin, writes))
        elif commit := self._prepare(origin, writes):
            self._send(commit)
            self._store(commit)

    def start_timed(self) -> None:
        """Start the commits in `timed`. They share a frame, unless two of them write one record."""
        waiting, self.timed, by_us = self.timed, [], 0
        ready: list[PreparedCommit] = []
        keys: set[StorageKey] = set()
        for origin, writes in waiting:
            if writes[0].starts_by_us <= self._ops.now:
                for write in writes:
                    self._ops.answer(origin, refuse_late(write, _STALLED))
            elif not keys.isdisjoint(own := [write.key for write in writes]):
                self.timed.append((origin, writes))
            elif commit := self._prepare(origin, writes):
                ready.append(commit)
                keys.update(own)
                # A peer drops all latches of a silent node at once, so the latest check counts.
                by_us = max(by_us, writes[0].starts_by_us)
        if self._send_in_time(ready, by_us):
            for commit in ready:
                self._store(commit)
        else:
            self._replica.withdraw([each for commit in ready for each in commit.prepared])

    def _send_in_time(self, commits: list[PreparedCommit], by_us: int) -> bool:
        """Send commits through the uplink, or refuse them and return False if it is too late."""
        ops, number = self._ops, self._replica.number
        out, known = ops.out, len(ops.table)
        waiting, out.peers = out.peers, {}  # The turn's other messages wait for its write batch.
        for commit in commits:
            self._send(commit)
        leaving, out.peers = out.peers, waiting
        started = [*islice(reversed(ops.table.items()), len(ops.table) - known)]
        if any(type(op) is WriteOp and number not in op.holders for _, op in started):
            by_us = 0  # This node has stored hints already.
        for node, messages in leaving.items():
            if node == number:
                continue
            earlier, others = self._with_earlier_dots(commits, waiting.pop(node, []))
            is_sent = self.uplink(node, earlier + messages, by_us)
            if rest := others if is_sent else earlier + others:
                self._send_after_turn(node, rest, 0)
            if not is_sent:
                for op_id, op in started:
                    assert isinstance(op, WriteOp | ForwardOp)
                    write = op.writes[op_id - op.id] if isinstance(op, WriteOp) else op.request
                    del ops.table[op_id]
                    ops.answer(op.origin, refuse_late(write, _STALLED))
                return False
            by_us = 0  # One peer has the commits, so the others must get them too.
        if number in leaving:
            self._send_after_turn(number, leaving[number], 0)
        return True

    def _with_earlier_dots(
        self, commits: list[PreparedCommit], messages: list[PeerMessage]
    ) -> tuple[list[PeerMessage], list[PeerMessage]]:
        """Divide a turn's messages into the writes in the commits' partitions, and the others.

        The former leave with the commits. A crash in between would leave a gap in this node's dots.
        """
        earlier, others = list[PeerMessage](), list[PeerMessage]()
        if messages:
            partition_of = self._replica.trees.partition_of
            shared = {partition_of(each.key) for commit in commits for each in commit.prepared}
            for each in messages:
                is_earlier = type(each) is ReplicaWrite and partition_of(each.key) in shared
                (earlier if is_earlier else others).append(each)
        return earlier, others

    def _send_after_turn(self, node: NodeNumber, messages: list[PeerMessage], _by_us: int) -> bool:
        self._ops.out.peers.setdefault(node, []).extend(messages)
        return True

    def _send(self, commit: PreparedCommit) -> None:
        commit.sent = [(op, op.writes, self._replication.send(op)) for op in commit.batches]
        for forward in commit.forwards:
            forward()

    def _store(self, commit: PreparedCommit) -> None:
        failed = {each.key for each in commit.prepared if not self._replica.store_prepared(each)}
        for op, writes, first in commit.sent:
            if failed and any(write.key in failed for write in writes):
                self._replication.abstain(first, writes)
            else:
                self._replication.acknowledge(op, first, writes)

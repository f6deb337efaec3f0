"""Knows which nodes are full, so that a command of several writes is admitted or refused whole.

Each node reports to its peers when its disk or one of its keyspaces becomes full, or has free space
again. The node that runs a Redis command decides by these reports before its first write. The
writes of an admitted command then ignore `max_bytes`, and may use a part of a full disk's reserve.

Invariants:
- Admitted writes leave a quarter of the reserve to deletes, however many there are.
- A full replica stores admitted writes only while a quorum may depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from enum import IntEnum

from kvnode.core.messages.background import SpaceReport
from kvnode.core.messages.events import ErrorCode, Instant, NodeNumber, Outbox
from kvnode.core.replica.live_bytes import LiveBytes
from kvnode.core.ring.quorums import Quorum, Scope, are_met, majority, write_quorums
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Evict, Keyspace, Topology
from kvnode.core.settings import Limits

REPORT_INTERVAL_US = 500_000
"""How often a node that has been full repeats its report, in case one was lost."""
_NEWS_US = 2_000_000
"""For how long after a disk has become full other nodes may admit commands without knowing that."""
_SCARCE_FROM, _ADMITTED_UNTIL = 0.25, 0.75
"""Fractions of the disk's reserve."""
_ROOM = SpaceReport(0, ())


class Disk(IntEnum):
    """How full a node's disk or memory is. The numbers are sent to peers."""

    HAS_ROOM = 0
    FULL = 1
    SCARCE = 2
    """What is left of the reserve is only for deletes and for the commands that have begun."""


class Space:
    """This node's knowledge of where data can be added."""

    __slots__ = (
        "_full_at", "_live_bytes", "_now", "_number", "_reports_at", "_topology", "disk",
        "has_been_full", "is_healthy", "reports", "reserve_used",
    )  # fmt: skip

    def __init__(
        self, number: NodeNumber, topology: Callable[[], Topology], live_bytes: LiveBytes
    ) -> None:
        self._number, self._topology = number, topology
        self._live_bytes = live_bytes
        self.is_healthy: Callable[[NodeNumber], bool] = lambda _: True
        self.reports: dict[NodeNumber, SpaceReport] = {}
        """The reports of the nodes that lack space, which may include this one."""
        self.disk, self.reserve_used = Disk.HAS_ROOM, 0.0
        self.has_been_full = False
        self._now = self._reports_at = 0
        self._full_at: int | None = None

    def note_disk(self, *, is_full: bool, reserve_used: float) -> None:
        """Record the state of this node's disk."""
        self.reserve_used = reserve_used
        self.disk = Disk(is_full + (is_full and reserve_used >= _SCARCE_FROM))

    def report(self, out: Outbox, now: Instant) -> None:
        """Send this node's space report to its peers, if it has changed or a repetition is due."""
        self._now = now
        if not self.disk:
            self._full_at = None
        elif self._full_at is None:
            self._full_at = now
        full = [
            count.keyspace.stored
            for count in self._live_bytes.keyspaces.values()
            if count.live >= count.keyspace.max_bytes and count.keyspace.evict is Evict.NONE
        ]
        if not (full or self.disk or self.has_been_full):
            return
        report, self.has_been_full = SpaceReport(self.disk, tuple(full)), True
        if report == self.reports.get(self._number, _ROOM) and now < self._reports_at:
            return
        self.on_report(self._number, report)
        self._reports_at = now + REPORT_INTERVAL_US
        for peer in [member.number for member in self._topology().members]:
            if peer != self._number and self.is_healthy(peer):
                out.send(peer, report)

    def on_report(self, node: NodeNumber, report: SpaceReport) -> None:
        """Record a node's report."""
        if report == _ROOM:
            self.reports.pop(node, None)
        else:
            self.reports[node] = report

    def on_peer_changed(self, node: NodeNumber, *, is_up: bool) -> None:
        """Report to a peer that has connected, or forget the report of one that has gone."""
        if is_up:
            self._reports_at = 0
        else:
            self.reports.pop(node, None)

    def is_scarce(self, node: NodeNumber) -> bool:
        """Return whether a node has reported that its disk's reserve is running out."""
        return self.reports.get(node, _ROOM).disk >= Disk.SCARCE

    def why_full(
        self,
        keyspace: Keyspace,
        partitions: Iterable[int],
        scope: Scope,
        least: Disk = Disk.FULL,
        too_small: Set[NodeNumber] = frozenset(),
    ) -> str:
        """Return why a command must not add data to these partitions, or "" if it may.

        With `least` above FULL, only the disks that are at least that full count. The nodes in
        `too_small` count as full, because they lack the space for this particular command.
        """
        disks = {node for node, report in self.reports.items() if report.disk >= least}
        limited = {
            node
            for node, report in self.reports.items()
            if least is Disk.FULL and keyspace.stored in report.keyspaces
        }
        topology, full = self._topology(), disks.union(limited, too_small)
        for partition in partitions if full else ():
            replicas = topology.current_replicas(partition, keyspace.n)
            if full.isdisjoint(replicas):
                continue
            with_room = [node for node in topology.holders(partition, keyspace.copies)
                         if node not in full]  # fmt: skip
            quorums = write_quorums(topology, partition, keyspace, scope)
            has_quorum = are_met(quorums, [*filter(self.is_healthy, with_room)]) and are_met(
                [Quorum(replicas, majority(len(replicas)))], with_room
            )
            # A replica refuses a put by its own count, whatever the other replicas hold.
            if has_quorum and not (self._number in limited and self._number in replicas):
                continue
            if limited.isdisjoint(replicas):
                return "too many replicas of the key have no storage space left"
            return (
                f"keyspace {keyspace.name} is full: it has reached its max_bytes of "
                f"{keyspace.max_bytes:,}; delete keys or raise the limit"
            )
        return ""

    def lets_finish(self, keyspace: Keyspace | None, partition: int) -> bool:
        """Return whether this node's full disk takes a write of a command that was admitted."""
        if keyspace is None or self.reserve_used >= _ADMITTED_UNTIL:
            return False
        if self._full_at is None or self._now < self._full_at + _NEWS_US:
            return True
        return bool(
            self.why_full(keyspace, [partition], node_scope(self._topology(), self._number))
        )


def no_space(limits: Limits) -> tuple[ErrorCode, str]:
    """Return the error for a write that this node refuses because its disk or memory is full."""
    if size := limits.memory_store_bytes:
        why = f"this node's memory is full: delete keys, or raise memory_store_bytes from {size:,}"
        return ErrorCode.STORAGE_FULL, why
    return ErrorCode.STORAGE_FULL, "this node has no disk space left"

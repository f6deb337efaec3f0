"""Exchanges status reports with the other members, and proposes rebalancing steps.

A report is sent only once its contents are durable, and at most every 200 ms. Reports continue at a
low rate while nothing is moving, so that plans know each node's free disk space. News goes to all
members. A report that only repeats the previous one goes to a few of them in turn, so that its cost
does not grow with the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from typing import NamedTuple

from kvnode.core.jobs.rebalance.driver import RebalanceDriver
from kvnode.core.jobs.rebalance.steps import is_moving
from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.ring.member_status import ClusterView, MemberStatus, partitions_to_catch_up
from kvnode.core.ring.topology import JournalEnd, Topology
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import NEVER, Sleep, Steps

_POLL_US = 200_000
"""Microseconds between checks whether this member's status has changed, during rebalancing or
while it is unproven.
"""
_REPORT_US = 1_000_000
"""During rebalancing, an unchanged status report is resent after this many microseconds, in case
the previous one was lost.
"""
_QUIET_US = 10_000_000
"""Microseconds between status reports while no rebalancing is in progress."""
_REPEAT_PEERS = 8
"""The most members that get one repetition of an unchanged report."""
_USAGE_SHARE, _USAGE_BYTES = 0.1, 1 << 20
"""A change in disk usage that exceeds both of these is reported to all members."""
_LINGER_US = 5_000_000
"""Microseconds for which a leaving member stays after it has handed its data over, so that the
running consumers of the change feed can read its journal to the end even if no heir has a copy.
"""


class DiskUsage(NamedTuple):
    """The used and free bytes of a node's disk."""

    bytes: int = 0
    free_bytes: int = 0


_NO_USAGE = DiskUsage()._asdict()
"""Zero values for the disk usage fields. They mask those fields when two status reports are
compared, so that a change in disk usage alone does not trigger a report.
"""


class Rebalancer(Service):
    """Sends this member's status reports, collects the other members', and proposes rebalancing
    steps.
    """

    job = JobName.REBALANCING
    needs_disk_space = False

    def __init__(
        self,
        runner: Runner,
        number: NodeNumber,
        topology: Callable[[], Topology],
        proposer: Proposer,
        *,
        is_proven: Callable[[Partition], bool],
        unproven: Callable[[], Iterable[Partition]],
        keeps: Callable[[], bool],
        journal_end: Callable[[], JournalEnd],
        disk_usage: Callable[[], DiskUsage],
        min_free_bytes: int,
    ) -> None:
        """Start without any other member's status.

        Args:
            runner: Runs the tasks.
            number: This member's number.
            topology: Returns the current topology.
            proposer: The proposer that gets steps decided.
            is_proven: Returns whether this node has caught up on a partition.
            unproven: Returns the partitions in which this node may be missing writes.
            keeps: Returns whether this node holds data for keys that it does not own.
            journal_end: Returns the synced end of this node's journal.
            disk_usage: Returns the disk usage. It is called at most a few times a second.
            min_free_bytes: The disk space that a transfer must leave free.
        """
        super().__init__(runner)
        self._number = number
        self._current_topology = topology
        self._topology = topology()
        self._to_catch_up = partitions_to_catch_up(self._topology, number)
        self._proposer = proposer
        self._is_proven = is_proven
        self._unproven = unproven
        self._keeps = keeps
        self._journal_end = journal_end
        self._leave_at: int | None = None
        self._absent: frozenset[NodeNumber] = frozenset()
        self._driver = RebalanceDriver(number)
        self._statuses: dict[NodeNumber, MemberStatus] = {}
        self._near: dict[NodeNumber, None] = {number: None}
        """The reachable members, including this one."""
        self.disk_usage = disk_usage
        self._min_free_bytes = min_free_bytes
        self._reported: MemberStatus | None = None
        self._usage = DiskUsage()
        """The disk usage in the latest report to all members."""
        self._uninformed: dict[NodeNumber, None] = {}
        """The members that have become reachable since the latest report."""
        self._repeated_to = number
        self._poll_at = self._report_at = Instant(0)

    @property
    def view(self) -> ClusterView:
        """The status and reachability of all members, as this one sees them."""
        return ClusterView(self._statuses, self._near, self._min_free_bytes)

    def on_topology(self, changed: Set[Partition]) -> None:
        """Switch to a new topology, and forget the status reports of members that have left."""
        self._topology = topology = self._current_topology()
        # Cache the partitions on which this node must report its catch-up progress, because the
        # list is needed several times a second.
        self._to_catch_up = partitions_to_catch_up(topology, self._number)
        self.report_changes()
        gone = [number for number in self._statuses if topology.by_number(number) is None]
        for number in gone:
            del self._statuses[number]

    def on_up(self, peer: NodeNumber) -> None:
        """Schedule an immediate status report, because a member has become reachable."""
        self._near[peer] = self._uninformed[peer] = None
        self._poll_at = self._report_at = Instant(0)
        self.wake()

    def on_down(self, peer: NodeNumber) -> None:
        """Record that a member is unreachable."""
        self._near.pop(peer, None)
        self._driver.poll_soon()
        self.wake()

    def on_status(self, sender: NodeNumber, status: MemberStatus) -> None:
        """Record a member's status report."""
        self._statuses[sender] = status
        self._proposer.on_status(sender, status)

    def report_absent(self, absent: frozenset[NodeNumber]) -> None:
        """Set `MemberStatus.absent`, and report a change at once."""
        if absent != self._absent:
            self._absent = absent
            self.report_changes()

    def report_changes(self) -> None:
        """Check at once whether this member's status has changed, and if so, report it."""
        self._poll_at = Instant(0)
        self.wake()

    def run(self) -> Steps[None]:
        """Send the status reports, and propose the rebalancing steps that fall to this member."""
        while True:
            if self.now >= self._poll_at:
                self._report(self.now, self.tick.out)
            due_at = self._driver.next_wake(self._topology)
            if due_at is not None and self.now >= due_at:
                if following := self._driver.take(self._topology, self.view, self.now):
                    self._proposer.propose(following)
                due_at = self._driver.next_wake(self._topology)
            yield Sleep(min(self._poll_at, NEVER if due_at is None else due_at))

    def _with_journal(self, status: MemberStatus, now: Instant) -> MemberStatus:
        """Add the journal's end to the status of a member that is ready to leave, and delay it."""
        topology, member = self._topology, self._topology.by_number(self._number)
        is_leaving = topology.has_feed and member is not None and not member.stays
        if not is_leaving or status.keeps or topology.partitions_of(self._number):
            self._leave_at = None
            return status
        self._leave_at = self._leave_at or now + _LINGER_US
        return status._replace(keeps=now < self._leave_at, journal_end=self._journal_end())

    def _report(self, now: Instant, out: Outbox) -> None:
        topology, unproven = self._topology, frozenset(self._unproven())
        is_busy = is_moving(topology) or bool(unproven)
        self._poll_at = Instant(now + (_POLL_US if is_busy else _QUIET_US))
        if topology.is_planned:
            return
        pending = map(Partition, self._to_catch_up)
        proven = frozenset([partition for partition in pending if self._is_proven(partition)])
        status = MemberStatus(
            topology.epoch,
            proven,
            *self.disk_usage(),
            keeps=self._keeps(),
            voter=self._proposer.voting_id,
            absent=self._absent,
            unproven=unproven,
        )
        status = self._with_journal(status, now)
        self.on_status(self._number, status)
        news = status._replace(**_NO_USAGE)
        if now < self._report_at and self._reported == news:
            return
        recipients = self._recipients(status, is_news=self._reported != news)
        self._reported = news
        self._report_at = Instant(now + (_REPORT_US if is_busy else _QUIET_US))
        for node in recipients:
            # Hold the report until the write-ahead log is synced, so that this node cannot fall
            # back behind the reported epoch in a crash.
            out.send(node, status, durable=True)

    def _recipients(self, status: MemberStatus, *, is_news: bool) -> list[NodeNumber]:
        """Choose the reachable members that get a report."""
        peers = [node for node in self._near if node != self._number]
        uninformed, self._uninformed = self._uninformed, {}
        usage = DiskUsage(status.bytes, status.free_bytes)
        has_usage_changed = any(
            abs(new - old) > max(_USAGE_SHARE * old, _USAGE_BYTES)
            for new, old in zip(usage, self._usage, strict=True)
        )
        if is_news or has_usage_changed or len(peers) <= _REPEAT_PEERS:
            self._usage = usage
            return peers
        if uninformed:
            return [node for node in peers if node in uninformed]
        peers.sort(key=lambda node: (node <= self._repeated_to, node))
        self._repeated_to = peers[_REPEAT_PEERS - 1]
        return peers[:_REPEAT_PEERS]

"""Hands the conflict log of a departing member over to the current owners of the logged keys.

The conflict log keeps the losing siblings of resolved conflicts. Its entries do not move during
rebalancing, because listing conflicts queries all members. But the entries are the only copy of
acknowledged writes that lost a conflict, so they must survive even if every node is eventually
replaced.

Once a departing member owns no partitions, it scans its conflict log and sends each batch of
entries (a slice) to the owners of the entries' keys. It proceeds when w owners of each key have
stored the batch, and retries otherwise. After a crash the scan starts again. The conflict log of a
member that is removed as lost is not recovered.

Invariants:
- The member reports that it still holds data until the scan has ended.
- A departing member accepts no entries from others.
- A receiver stores each entry once, and a full conflict log does not block the handover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import Pair
from kvnode.core.base.pacing import rests_until
from kvnode.core.constants import LOG_HANDOFF_ENTRIES
from kvnode.core.jobs.conflicts.settlement import has_logged
from kvnode.core.keys import Partition, keyspace_of, partition_of_key
from kvnode.core.messages.background import KeepLosers, LoggedResponse
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.conflict_log import DamagedEntry, decode_entry, key_of
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.member_status import has_left_partitions
from kvnode.core.ring.quorums import Quorum, are_met
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Sleep, Steps

ANSWER_US = 2_000_000
"""Microseconds to wait for the owners' responses, and before a failed batch of entries is
retried.
"""
_LOG = Family.CONFLICT_LOG


class LogHandoff(Service):
    """Sends this node's conflict log when it leaves, and receives the logs of other departing
    nodes.
    """

    job = JobName.SETTLING
    serves = (KeepLosers,)

    def __init__(
        self, runner: Runner, replica: Replica, is_healthy: Callable[[NodeNumber], bool]
    ) -> None:
        super().__init__(runner)
        self._replica = replica
        self._is_healthy = is_healthy
        self._is_leaving = has_left_partitions(replica.topology, replica.number)
        self.keeps_any = self._is_leaving and replica.conflicts.entries > 0
        """Whether this departing node has conflict log entries that it has not handed over yet."""
        self._receiving: TaskGroup[NodeNumber] = TaskGroup(runner, self.job)
        """A task for each sender. They also run while the disk is full, to refuse promptly."""

    def on_topology(self, changed: Set[Partition]) -> None:
        """Start or stop handing the log over. Costs O(partitions) on a departing member."""
        replica = self._replica
        if self._is_leaving != has_left_partitions(replica.topology, replica.number):
            self._is_leaving = not self._is_leaving
            self.keeps_any = self._is_leaving and replica.conflicts.entries > 0
            self.restart()

    # ---- the departing node --------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Hand the log over, a batch at a time, if this node is leaving."""
        start = b""
        while self.keeps_any:
            began, page = self.now, self.store.scan(_LOG, start, None, LOG_HANDOFF_ENTRIES)
            if not (yield from self._send(page.pairs)):
                yield Sleep(self.now + ANSWER_US)
            elif page.next is None:
                self.keeps_any = False
            else:
                start = page.next
                yield Sleep(rests_until(began, self.now))

    def _send(self, pairs: Sequence[Pair]) -> Steps[bool]:
        """Send entries to their keys' owners, and return whether w of each have stored them."""
        topology = self._replica.topology
        quorums: set[Quorum] = set()
        boxes: dict[NodeNumber, list[Pair]] = {}
        for name, value in _valid(pairs):
            key = key_of(name)
            if (keyspace := topology.stored(keyspace_of(key))) is None:
                continue
            partition = partition_of_key(key, topology.partition_bits)
            owners = topology.current_replicas(partition, keyspace.n)
            quorums.add(Quorum(owners, min(keyspace.w, len(owners))))
            for owner in filter(self._is_healthy, owners):
                boxes.setdefault(owner, []).append((name, value))
        requests = {owner: KeepLosers(0, tuple(entries)) for owner, entries in boxes.items()}
        responses = yield Ask(requests, ANSWER_US)
        return are_met(quorums, [node for node, each in responses.items() if has_logged(each)])

    # ---- the receiving nodes -------------------------------------------------------------

    def on_request(self, sender: NodeNumber, request: KeepLosers) -> None:
        """Store a departing member's entries. They replace its earlier batch, if that waits."""
        self._receiving.cancel(lambda node: node == sender)
        self._receiving.start(sender, self._receive(sender, request))

    def _receive(self, sender: NodeNumber, request: KeepLosers) -> Steps[None]:
        """Store the entries that the local log lacks, which are usually few."""
        replica, entries = self._replica, request.entries
        while entries and not self._is_leaving and replica.refuses is None:
            first, last = entries[0][0], entries[-1][0]
            held = self.store.scan(_LOG, first, last + b"\x00", LOG_HANDOFF_ENTRIES)
            known_to = last if held.is_last else held.pairs[-1][0]
            names = {name for name, _ in held.pairs}
            for pair in _valid([each for each in entries if each[0] <= known_to]):
                if pair[0] not in names and not replica.is_dropped(key_of(pair[0])):
                    replica.conflicts.add_encoded(replica.batch, (pair,))
            if entries := tuple(each for each in entries if each[0] > known_to):
                yield Sleep()
        is_done = not entries
        self.tick.out.send(sender, LoggedResponse(request.id, is_done), durable=is_done)


def _valid(pairs: Sequence[Pair]) -> Iterator[Pair]:
    """Yield the conflict log entries that can be decoded, and skip damaged ones."""
    for pair in pairs:
        try:
            decode_entry(*pair)
        except DamagedEntry:
            continue
        yield pair

"""Deletes the traces of purged (reaped) records once no older write can arrive.

A put without a context, acknowledged only by fallback nodes during a network partition, can be
older than a tombstone whose context does not cover it. Delivering its hint later would resurrect
the key. A node that reaps a tombstone therefore keeps a *trace* with its timestamp
(kvnode.core.replica.tombstones).

The node deletes the trace once every other member has reported that it holds no hints for this
node, in response to a request sent after the record became reapable. Any hint stored after that is
newer than the delete. If all members reported this before the record was reaped, no trace is
stored.

A report counts only for partitions that already had their current owners when it was requested. See
docs/decisions/0016-reaped-and-remembered.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from kvnode.core.batch import Family
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import ReapedRecord, due_of, reaped_of


class ReapedExpiry:
    """Decides when this node may delete the timestamps (traces) that it keeps of purged
    tombstones.
    """

    __slots__ = ("_changed", "_kept", "_nothing_kept", "_replica", "_request")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._request = 0
        """The number of the latest request that asked all members whether they hold hints for this
        node.
        """
        self._nothing_kept: dict[NodeNumber, int] = {}
        """For each member, the number of the latest request that it answered with "no hints for
        this node".
        """
        self._changed: dict[Partition, int] = {}
        """For each partition, this node's latest request number when the partition's owners
        changed. Replies up to that number do not count, because hints for former owners may have
        been redirected to this node since.
        """
        self._kept: dict[Partition, int] = {}
        """For each partition, how many traces of purged tombstones the latest scan could not delete
        yet.
        """

    @property
    def remembered(self) -> int:
        """The number of traces of purged tombstones that are still needed, as of the latest
        scans.
        """
        return sum(self._kept.values())

    def on_requested(self, request_id: int) -> None:
        """Record that all members are being asked whether they hold hints for this node."""
        self._request = request_id

    def on_nothing_kept(self, member: NodeNumber) -> None:
        """Record that a member holds no hints for this node, in reply to the latest request."""
        self._nothing_kept[member] = self._request

    def follow(self, changed: Set[Partition]) -> None:
        """Invalidate the members' earlier "no hints" replies for partitions whose owners have
        changed.
        """
        self._changed.update(dict.fromkeys(sorted(changed), self._replica.request_ids.last))

    def is_nothing_kept(self, partition: Partition) -> bool:
        """Return whether every other member has replied to the latest request that it holds no
        hints.
        """
        return self._request > self._changed.get(partition, 0) and self._have_all_replied

    @property
    def _have_all_replied(self) -> bool:
        return all(self._nothing_kept.get(node) == self._request for node in self._others())

    def due(self) -> list[Partition]:
        """Return the partitions whose traces of purged tombstones need a scan, because they may
        have expired or have never been scanned.
        """
        all_of_them = self._have_all_replied
        known = self._replica.tombstones.remembered
        return [each for each in known if all_of_them or each not in self._kept]

    def on_given_up(self, partition: Partition) -> None:
        """Reset the number of tombstone traces for a partition that this node has dropped."""
        if partition in self._kept:
            self._kept[partition] = 0

    def begin(self, partition: Partition) -> None:
        """Start scanning the traces of purged tombstones in a partition.

        The partition is removed from the set of those with traces. Reaping a record adds it again.
        """
        self._replica.tombstones.remembered.pop(partition, None)
        self._kept[partition] = 0

    def take(self, partition: Partition, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Delete the expired traces of purged tombstones in a batch of index entries.

        Tombstone index entries in the format of release 0.1.0 are converted to the current format.
        """
        tombstones, batch = self._replica.tombstones, self._replica.batch
        for name, value in pairs:
            reaped = reaped_of(value)
            if reaped is not None and not self._is_forgettable(partition, reaped):
                self._kept[partition] += 1
                continue
            batch.delete(Family.TOMBSTONES, name)
            if reaped is None:
                tombstones.queue(partition, due_of(value), StorageKey(name), batch)

    def end(self, partition: Partition) -> None:
        """Finish scanning a partition's traces of purged tombstones, and note whether any
        remain.
        """
        if self._kept[partition]:
            self._replica.tombstones.remembered[partition] = None
        else:
            del self._kept[partition]

    def _is_forgettable(self, partition: Partition, reaped: ReapedRecord) -> bool:
        """Return whether no member can still hold a hint from before the record was reaped."""
        kept, last = self._nothing_kept, self._replica.request_ids.last
        changed = self._changed.get(partition, 0)
        return all(
            # Keep the trace if the record was reaped after the member's last "no hints" reply was
            # requested: its request number then lies in this range. A record reaped before this
            # process started has a number outside the range.
            kept.get(node, 0) > changed and not kept[node] <= reaped.asked <= last
            for node in self._others()
        )

    def _others(self) -> Iterable[NodeNumber]:
        own = self._replica.number
        return (each.number for each in self._replica.topology.members if each.number != own)

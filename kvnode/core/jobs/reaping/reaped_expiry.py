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
docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import ReapedRecord, due_of, reaped_of


class ReapedExpiry:
    """Decides when this node may delete a *trace*: the timestamp that it keeps of a purged
    tombstone, so that an older hint cannot resurrect the key.
    """

    __slots__ = ("_changed", "_kept", "_nothing_kept", "_replica", "_request")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._request = 0
        """The sequence number of the latest request in which this node asked all members whether
        they hold hints for it.
        """
        self._nothing_kept: dict[NodeNumber, int] = {}
        """For each member, the number of the latest request that it answered with "no hints for
        this node".
        """
        self._changed: dict[Partition, int] = {}
        """For each partition, this node's latest request number at the time when the partition's
        owners changed. "No hints" replies to requests up to that number do not count, because hints
        for former owners may have been redirected to this node since.
        """
        self._kept: dict[Partition, int] = {}
        """For each partition, how many timestamps of purged tombstones (traces) the latest scan had
        to keep.
        """

    @property
    def remembered(self) -> int:
        """The number of timestamps of purged tombstones (traces) that are still needed to reject
        older hints, as of the latest scans.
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
        hints for this node. A request from before the partition's owners changed does not count.
        """
        return self._request > self._changed.get(partition, 0) and self._have_all_replied

    def unconfirmed(self) -> list[NodeNumber]:
        """Return the members that have not answered the latest request with "no hints"."""
        return [node for node in self._others() if self._nothing_kept.get(node) != self._request]

    @property
    def _have_all_replied(self) -> bool:
        return not self.unconfirmed()

    def due(self) -> list[Partition]:
        """Return the partitions in which the kept timestamps of purged tombstones (traces) need a
        scan, because some may no longer be needed or the partition has never been scanned.
        """
        all_of_them = self._have_all_replied
        known = self._replica.tombstones.remembered
        return [each for each in known if all_of_them or each not in self._kept]

    def on_given_up(self, partition: Partition) -> None:
        """Reset the count of kept tombstone timestamps (traces) for a partition whose local data
        this node has dropped.
        """
        if partition in self._kept:
            self._kept[partition] = 0

    def begin(self, partition: Partition) -> None:
        """Start scanning a partition's traces (the kept timestamps of purged tombstones).

        The partition is removed from the set of partitions with traces. It is added again if a
        trace remains after the scan, or a new one is stored.
        """
        self._replica.tombstones.remembered.pop(partition, None)
        self._kept[partition] = 0

    def take(self, partition: Partition, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Delete the timestamps of purged tombstones (traces) in this batch that are no longer
        needed.

        Tombstone index entries in the format of release 0.1.0 are converted to the current format.
        """
        tombstones, batch = self._replica.tombstones, self._replica.batch
        for name, value in pairs:
            reaped = reaped_of(value)
            if reaped is not None and not self._is_forgettable(partition, reaped):
                self._kept[partition] += 1
                continue
            batch.delete(Family.TOMBSTONES, name, len(value))
            if reaped is None:
                tombstones.queue(partition, due_of(value), StorageKey(name), batch)

    def end(self, partition: Partition) -> None:
        """Finish scanning a partition's traces (the kept timestamps of purged tombstones), and note
        whether any remain.
        """
        if self._kept[partition]:
            self._replica.tombstones.remembered[partition] = None
        else:
            del self._kept[partition]

    def _is_forgettable(self, partition: Partition, reaped: ReapedRecord) -> bool:
        """Return whether a purged tombstone's timestamp can be deleted, because no member can still
        hold a hint from before the purge.
        """
        kept, last = self._nothing_kept, self._replica.request_ids.last
        changed = self._changed.get(partition, 0)
        return all(
            # Keep the timestamp if the tombstone was purged after this node sent the request that
            # the member last answered with "no hints". `reaped.asked`, the latest request number at
            # the purge, then lies in this range. For a purge before this process started, it lies
            # outside the range.
            kept.get(node, 0) > changed and not kept[node] <= reaped.request_id <= last
            for node in self._others()
        )

    def _others(self) -> Iterable[NodeNumber]:
        own = self._replica.number
        return (each.number for each in self._replica.topology.active_members if each.number != own)

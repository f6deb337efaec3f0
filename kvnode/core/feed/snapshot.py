"""The pages of a snapshot: a scan finds the keys, which are then read like any changed key.

Invariant: the snapshot leaves out a key only if a whole quorum has no value for it.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.feed.cursor import Cursor
from kvnode.core.feed.key_reads import KeyState, Sources
from kvnode.core.feed_calls import ChangeKind, ChangesRequest, KeyChange
from kvnode.core.key_ranges import keys_of, next_in_range
from kvnode.core.keys import (
    Partition,
    StorageKey,
    head_of,
    is_part,
    partition_bounds,
    partition_of_key,
)
from kvnode.core.ring.quorums import Scope, complete_r
from kvnode.core.ring.topology import Topology
from kvnode.core.scan_messages import ClientList, ListResult, ScanDetail


def scan_request(
    request: ChangesRequest,
    place: bytes,
    topology: Topology,
    scope: Scope | None,
    *,
    number: int,
    deadline_us: int,
) -> ClientList:
    """Return the scan for the snapshot page that begins at `place`."""
    keyspace = request.keyspace
    span = keys_of(keyspace, prefix=request.prefix, is_plain=False)
    r = complete_r(topology, keyspace)
    return ClientList(
        number, keyspace, span._replace(start=place, hides_members=True), ScanDetail.KEYS, r,
        request.limit, deadline_us, lists_candidates=True, scope=scope,
    )  # fmt: skip


class SnapshotPage:
    """The keys of one page of a snapshot, in `sources`."""

    def __init__(
        self, cursor: Cursor, request: ChangesRequest, scanned: ListResult, bits: int
    ) -> None:
        self.cursor = cursor
        shard, shards = request.shard
        self.sources: Sources = {
            row.key: {}
            for row in scanned.listed
            if partition_of_key(row.key, bits) % shards == shard and not is_part(row.key)
        }
        self._end = scanned.place and _next_place(scanned.place, request, bits)

    def finish(self, states: Mapping[StorageKey, KeyState]) -> tuple[list[KeyChange], Cursor]:
        """Return the page's changes and its cursor, given the keys that could be read."""
        changes: list[KeyChange] = []
        size = 0
        for key in self.sources:
            if size >= PAGE_BYTES or key not in states:
                return changes, self.cursor._replace(snapshot=key)
            if (change := states[key].change) and _exists(change):
                changes.append(change)
                size += states[key].size
        return changes, self.cursor._replace(snapshot=self._end)


def _exists(change: KeyChange) -> bool:
    return change.kind in (ChangeKind.PUT, ChangeKind.CHANGED)


def _next_place(place: bytes, request: ChangesRequest, bits: int) -> bytes:
    """Return the first position from `place` on that is in the shard, or empty bytes for none."""
    shard, shards = request.shard
    partition = partition_of_key(StorageKey(place), bits)
    following = Partition(partition + (shard - partition) % shards)
    if following == partition:
        # The cursor's length must not reveal a key that the consumer may not read.
        return next_in_range(place, head_of(request.keyspace.stored, request.prefix))
    return partition_bounds(following, bits)[0] if following < 1 << bits else b""

"""The pages of a snapshot: a scan finds the keys, which are then read like any changed key.

A snapshot can take longer than the journals keep their entries. A page therefore begins with the
changes from the journals whenever those could otherwise be trimmed unread.

Invariant: the snapshot leaves out a key only if a whole quorum has no value for it, or if the same
page has a change for it.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.keys import (
    Partition,
    StorageKey,
    head_of,
    is_part,
    partition_bounds,
    partition_of_key,
)
from kvnode.core.messages.feed import ChangeKind, ChangesRequest, KeyChange
from kvnode.core.messages.scans import ClientList, ListResult, ScanDetail
from kvnode.core.requests.feed.cursor import Cursor
from kvnode.core.requests.feed.gaps import Responses
from kvnode.core.requests.feed.key_reads import KeyState, Sources
from kvnode.core.requests.key_ranges import keys_of, next_in_range
from kvnode.core.ring.quorums import Scope, complete_r
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.versions.hlc import LOGICAL_BITS

_RETENTION_SHARE = 4
"""A snapshot leaves an entry unread for this fraction of the retention: one quarter."""


def are_journals_due(responses: Responses, keyspace: Keyspace, time_ms: int) -> bool:
    """Return whether the unread entries are too old or too many to wait for the snapshot's end."""
    oldest = (time_ms - 1_000 * keyspace.feed_s // _RETENTION_SHARE) << LOGICAL_BITS
    return any(
        each.reached < each.end or (each.entries and each.entries[0].time < oldest)
        for each in responses.values()
    )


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
        request.limit, deadline_us, lists_candidates=True, lists_expired=True, scope=scope,
    )  # fmt: skip


class SnapshotPage:
    """The keys of one page of a snapshot, in `sources`. `taken` has the size of each change that
    the page already has from the journals.
    """

    def __init__(
        self,
        cursor: Cursor,
        request: ChangesRequest,
        scanned: ListResult,
        bits: int,
        taken: Mapping[StorageKey, int],
    ) -> None:
        self.cursor, self._taken_bytes = cursor, sum(taken.values())
        shard, shards = request.shard
        self.sources: Sources = {
            row.key: {}
            for row in scanned.listed
            if partition_of_key(row.key, bits) % shards == shard and not is_part(row.key)
            if row.key not in taken
        }
        self._end = scanned.place and _next_place(scanned.place, request, bits)

    def finish(self, states: Mapping[StorageKey, KeyState]) -> tuple[list[KeyChange], Cursor]:
        """Return the page's changes and its cursor, given the keys that could be read."""
        changes: list[KeyChange] = []
        size = self._taken_bytes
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

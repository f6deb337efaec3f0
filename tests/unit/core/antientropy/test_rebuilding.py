"""Tests for rebuilding hash trees and chunk digests slice by slice.

test_background.py covers the rebuilding of hash trees alone.
"""

from __future__ import annotations

from kvnode.core.antientropy.tree_rebuild import SLICE, TreeRebuilder
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import Outbox, Scan, Scanned
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from tests.support.core.services import registry, tick
from tests.support.fakes.spaces import answer_scan
from tests.unit.core.builders import NOW, WALL_MS, record, topology, version

ROOM = encode_key("default", b"room")
HELD = {
    key: encode(key, record(version("a1", key=key)))
    for key in (encode_key("default", b"room", b"%04d" % number) for number in range(SLICE + 9))
}


class RebuilderRig:
    """A replica with a TreeRebuilder and an in-memory store."""

    def __init__(self) -> None:
        self.replica = Replica(1, 9, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        self.replica.begin({}, frozenset(), WALL_MS)
        self.each = TreeRebuilder(registry(), self.replica)

    def due(self, now: int, *, is_busy: bool = False) -> list[Scan]:
        out = Outbox()
        self.each.on_time(tick(now, out, is_busy=is_busy))
        return out.scans

    def read(self, scan: Scan, now: int, *, is_busy: bool = False) -> None:
        self.each.on_scanned(Scanned(scan.id, answer_scan(scan, HELD)), tick(now, is_busy=is_busy))


def test_chunk_digests_are_built_slice_by_slice_until_no_work_remains() -> None:
    rig = RebuilderRig()
    sums = rig.replica.trees.sums
    assert rig.each.next_wake() is None
    assert sums.digests(ROOM) is None
    for _ in range(2):
        at = rig.each.next_wake()
        assert at is not None
        [scan] = rig.due(max(at, NOW))
        assert rig.due(NOW + 10**9) == []  # The previous scan is still in flight.
        rig.read(scan, NOW)
    assert sums.digests(ROOM) is not None
    assert rig.each.next_wake() is None


def test_hash_trees_are_rebuilt_before_chunk_digests() -> None:
    rig = RebuilderRig()
    trees = rig.replica.trees
    trees.sums.digests(ROOM)
    [scan] = rig.due(NOW)
    rig.read(scan, NOW)
    other = next(p for p in range(8) if p != trees.partition_of(StorageKey(ROOM)))
    trees.mark_unknown(other)  # type: ignore[arg-type]
    now, starts = NOW, []
    while (at := rig.each.next_wake()) is not None:
        now = max(now, at)
        [scan] = rig.due(now)
        starts.append(scan.start)
        rig.read(scan, now)
    assert [start.startswith(ROOM) for start in starts] == [False, True]
    assert trees.sums.digests(ROOM) is not None


def test_under_client_load_rebuild_pauses_in_proportion_to_its_work() -> None:
    rig = RebuilderRig()
    rig.replica.trees.sums.digests(ROOM)
    [scan] = rig.due(NOW, is_busy=True)
    rig.read(scan, NOW + 4_000, is_busy=True)
    assert rig.each.next_wake() == NOW + 16_000


def test_digests_of_an_unreadable_collection_are_retried_later_on_request() -> None:
    rig = RebuilderRig()
    sums = rig.replica.trees.sums
    sums.digests(ROOM)
    [scan] = rig.due(NOW)
    rig.each.on_scanned(Scanned(scan.id, None), tick(NOW))
    assert rig.each.next_wake() is None
    assert sums.digests(ROOM) is None
    assert rig.each.next_wake() == NOW + 60_000_000

"""Tests for rebuilding hash trees and chunk digests slice by slice.

test_background.py covers the rebuilding of hash trees alone.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.jobs.antientropy.tree_rebuild import SLICE, TreeRebuilder
from kvnode.core.keys import Partition, encode_key
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.steps import NEVER
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from kvnode.core.writes.put import Put
from tests.support.core.cluster import Cluster
from tests.support.core.services import TaskRig
from tests.unit.core.builders import KEY, NOW, WALL_MS, record, topology, version

ROOM = encode_key("default", b"room")
HELD = {
    key: encode(key, record(version("a1", key=key)))
    for key in (encode_key("default", b"room", b"%04d" % number) for number in range(SLICE + 9))
}


class RebuilderRig(TaskRig):
    """A replica with a TreeRebuilder, which has been asked for the digests of a collection."""

    def __init__(self) -> None:
        super().__init__()
        self.spaces.families[Family.RECORDS].update(HELD)
        replica = Replica(1, 9, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        replica.begin({}, frozenset(), WALL_MS)
        TreeRebuilder(self.runner, replica).restart()
        self.run()
        assert self.runner.due_at == NEVER
        self.trees = replica.trees
        assert self.trees.sums.digests(ROOM) is None


def test_chunk_digests_are_built_slice_by_slice_until_no_work_remains() -> None:
    rig = RebuilderRig()
    rig.run()
    rig.advance(999)
    assert rig.trees.sums.digests(ROOM) is None
    rig.advance(1)
    assert rig.trees.sums.digests(ROOM) is not None
    rig.advance(1_000)
    assert rig.runner.due_at == NEVER


def test_hash_trees_are_rebuilt_before_chunk_digests() -> None:
    rig = RebuilderRig()
    rig.run()
    trees = rig.trees
    trees.mark_unknown(next(Partition(p) for p in range(8) if p != trees.partition_of(ROOM)))
    rig.advance(1_000)
    assert not trees.is_incomplete
    assert trees.sums.digests(ROOM) is None
    rig.advance(1_000)
    assert trees.sums.digests(ROOM) is not None


def test_under_client_load_rebuild_pauses_in_proportion_to_its_work() -> None:
    rig = RebuilderRig()
    rig.flags["is_busy"] = True
    events = rig.turn().resumes
    rig.now += 4_000
    rig.turn(*events)
    assert rig.runner.due_at == NOW + 16_000


def test_write_in_the_same_turn_as_the_slice_is_counted_once() -> None:
    cluster = Cluster(jobs=[JobName.TREE_REBUILD])
    cluster.put(KEY, b"old")
    first, second, _ = cluster.replicas()
    trees = cluster[first].replica.trees
    partition = trees.partition_of(KEY)
    trees.mark_unknown(partition)
    cluster[first].node.runner.wake()
    cluster.send(cluster.write_request(Put(b"new")), to=first)
    assert trees.is_known(partition)
    cluster.deliver()
    assert trees.root(partition, 1) == cluster[second].replica.trees.root(partition, 1)

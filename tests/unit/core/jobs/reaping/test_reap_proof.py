"""Tests for which replicas block the reaping of a tombstone, given their reported node clocks."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.exchange import shared
from kvnode.core.jobs.antientropy.responder import Holdings, PeerClocks
from kvnode.core.jobs.reaping.reap_proof import ReapBlocker, ReapProof
from kvnode.core.keys import Partition
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import KEY, context, dot, record, tombstone, topology

ME, B, C = 1, 2, 3
TOPOLOGY = topology()
PLACE = Partition(0)
DEAD = record(tombstone("b1"), seen=context("b1"))


def obstacles(*, b: bytes | None, c: bytes | None, held: Record = DEAD) -> list[ReapBlocker]:
    """Return the reap blockers on an up-to-date node, given the reports of the other two."""
    node_clock = NodeClock()
    replica = Replica(ME, 9, TOPOLOGY, HybridClock(max_skew_ms=60_000), node_clock)
    partition = replica.trees.partition_of(KEY)
    node_clock.add(partition, dot("b1"))
    proof = ReapProof(replica, Holdings.of(replica))
    for node, report in ((B, b), (C, c)):
        view = shared(TOPOLOGY, ME, node, partition)
        assert view is not None
        if report is not None:
            proof.on_report(node, view.partition, PeerClocks(report, is_proven=True))
    return proof.obstacles(KEY, held)


def seen(*names: str) -> bytes:
    node_clock = NodeClock()
    for name in names:
        node_clock.add(PLACE, dot(name))
    return node_clock.report(PLACE)


def test_nothing_blocks_reaping_once_all_replicas_have_seen_the_tombstone() -> None:
    assert obstacles(b=seen("b1"), c=seen("b1")) == []


def test_missing_or_malformed_report_blocks_reaping() -> None:
    silent, confused = obstacles(b=None, c=b"no report")
    assert (silent.node, silent.has_reported) == (B, False)
    assert (confused.node, [lack.floor for lack in confused.lacks]) == (C, [0])

"""What owners have said, and what of it is in the way."""

from __future__ import annotations

from kvnode.core.antientropy.exchange import shared
from kvnode.core.antientropy.responder import PeerClocks
from kvnode.core.background import Background
from kvnode.core.keys import Partition
from kvnode.core.reaping.reap_proof import ReapBlocker
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import KEY, context, dot, record, tombstone, topology

ME, B, C = 1, 2, 3
TOPOLOGY = topology()
LIMITS = Limits()
PLACE = Partition(0)
DEAD = record(tombstone("b1"), seen=context("b1"))


def obstacles(*, b: bytes | None, c: bytes | None, held: Record = DEAD) -> list[ReapBlocker]:
    """Return what is in the way at a node that has seen all, by what the others report."""
    floors = NodeClock()
    replica = Replica(ME, 9, TOPOLOGY, HybridClock(max_skew_ms=60_000), floors)
    partition = replica.trees.partition_of(KEY)
    floors.add(partition, dot("b1"))
    witnesses = Background(replica, LIMITS, lambda node: True).reaping
    for node, report in ((B, b), (C, c)):
        view = shared(TOPOLOGY, ME, node, partition)
        assert view is not None
        if report is not None:
            witnesses.proof.on_report(node, view.partition, PeerClocks(report, is_proven=True))
    return witnesses.proof.obstacles(KEY, held)


def seen(*names: str) -> bytes:
    floors = NodeClock()
    for name in names:
        floors.add(PLACE, dot(name))
    return floors.report(PLACE)


def test_nothing_is_in_the_way_once_all_owners_have_seen_all() -> None:
    assert obstacles(b=seen("b1"), c=seen("b1")) == []


def test_who_is_silent_and_who_sends_nonsense_is_in_the_way() -> None:
    silent, confused = obstacles(b=None, c=b"no report")
    assert (silent.node, silent.is_heard) == (B, False)
    assert (confused.node, [lack.floor for lack in confused.lacks]) == (C, [0])

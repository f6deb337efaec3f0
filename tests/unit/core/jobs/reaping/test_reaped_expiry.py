"""Tests that a reaped record is remembered while any member may have an older hint for it."""

from __future__ import annotations

from kvnode.core.jobs.reaping.reaped_expiry import ReapedExpiry
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import memory_of
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import KEY, WALL_MS, record, tombstone, topology

ME, B, C = 1, 2, 3


def known_after(*answers: tuple[int, ...]) -> int:
    """Return how many reaped records are still remembered after some rounds of requests.

    One record is reaped first. Each argument lists the members that report no hints in one round.
    """
    replica = Replica(ME, 9, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    expiry = ReapedExpiry(replica)
    partition = replica.trees.partition_of(KEY)
    memory = memory_of(record(tombstone("a1")), replica.request_ids.last)
    for members in answers:
        replica.request_ids.next(0)
        expiry.on_requested(replica.request_ids.last)
        for member in members:
            expiry.on_nothing_kept(member)
    replica.begin({}, frozenset(), WALL_MS)
    assert partition in expiry.due(), "it was never looked at"
    expiry.begin(partition)
    expiry.take(partition, [(KEY, memory)])
    expiry.end(partition)
    assert (partition in replica.tombstones.remembered) == (expiry.remembered > 0)
    return expiry.remembered


def test_reaped_record_is_forgotten_once_all_members_report_no_hints() -> None:
    assert known_after((B, C)) == 0
    assert known_after((B,), (C,)) == 0, "whatever they keep since then is newer"


def test_reaped_record_is_remembered_until_every_member_reports_no_hints() -> None:
    assert known_after(()) == known_after((B,)) == 1

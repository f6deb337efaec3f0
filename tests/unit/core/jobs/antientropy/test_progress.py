"""Tests for anti-entropy progress: the status of each peer and partition, and the totals."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.exchange import ExchangeStats
from kvnode.core.jobs.antientropy.progress import AntiEntropyProgress
from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant

P, Q = Partition(0), Partition(1)


def test_complete_exchange_is_reported_with_its_repair_counts() -> None:
    progress = AntiEntropyProgress()
    progress.on_begin(2, P)
    assert progress.line(2, P).is_running
    progress.on_end(2, P, ExchangeStats(differing=5, repaired=5), is_complete=True)
    progress.on_complete(2, P, Instant(70), Instant(77))
    line = progress.line(2, P)
    assert (line.is_running, line.completed, line.completed_at) == (False, 1, 77)
    assert (line.differing, line.repaired, line.broken_off) == (5, 5, 0)
    assert (progress.exchanges, progress.differing, progress.repaired) == (1, 5, 5)


def test_aborted_exchange_is_counted_separately_from_complete_ones() -> None:
    progress = AntiEntropyProgress()
    progress.on_begin(2, P)
    progress.on_end(2, P, ExchangeStats(differing=5, repaired=1), is_complete=False)
    line = progress.line(2, P)
    assert (line.completed, line.broken_off, line.repaired) == (0, 1, 1)


def test_progress_is_sorted_by_peer_and_partition() -> None:
    progress = AntiEntropyProgress()
    for peer, partition in ((3, P), (2, Q), (2, P)):
        progress.on_refused(peer, partition)
    assert [(peer, partition) for peer, partition, _ in progress] == [(2, P), (2, Q), (3, P)]


def test_forgetting_a_partition_removes_its_progress_but_keeps_the_totals() -> None:
    progress = AntiEntropyProgress()
    progress.on_begin(2, P)
    progress.on_end(2, P, ExchangeStats(1, 1), is_complete=True)
    progress.on_refused(2, Q)
    progress.forget({P})
    assert [(peer, partition) for peer, partition, _ in progress] == [(2, Q)]
    assert progress.repaired == 1

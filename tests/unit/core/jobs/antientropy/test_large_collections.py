"""Tests that very large collections are compared by their chunk digests."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy import range_cursor
from kvnode.core.jobs.antientropy.exchange import PAGE
from kvnode.core.jobs.antientropy.streaming import SLICE
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages.background import KeysResponse
from kvnode.core.messages.events import PeerMessage
from kvnode.core.replica import chunk_digests
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.exchanges import (
    BITS,
    SWEEP_S,
    assert_equal,
    fill,
    lose,
    of,
    plant,
    run,
    three_owners,
    unlinked,
)
from tests.support.core.host import Host

pytestmark = pytest.mark.slow

ROOM = encode_key("default", b"room")
ENTRIES = [encode_key("default", b"room", b"%05d" % number) for number in range(6_000)]


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_digests, "RUN", 128)
    monkeypatch.setattr(range_cursor, "FEW", 2)


def pair(jobs=(JobName.ANTI_ENTROPY, JobName.TREE_REBUILD)) -> tuple[Cluster, Host, Host]:
    cluster = unlinked(three_owners(nodes=2), Limits(exchange_keys_per_s=100_000), jobs=jobs)
    cluster.connect(1, 2)
    return cluster, cluster[1], cluster[2]


def listed(cluster: Cluster) -> list[StorageKey]:
    """Return a list that collects the keys of all later key listings."""
    reported: list[StorageKey] = []

    def note(source: int, target: int, message: PeerMessage) -> bool:
        if isinstance(message, KeysResponse) and message.covered and source != target:
            reported.extend(message.keys)
        return False

    cluster.drops = note
    return reported


def test_one_difference_in_a_large_collection_lists_few_keys() -> None:
    cluster, one, two = pair()
    fill(ENTRIES, one, two)
    plant(two, ENTRIES[4_321], of(ENTRIES[4_321], "b1"))
    reported = listed(cluster)
    run(cluster, SWEEP_S)
    assert_equal(one, two)
    assert len(reported) < 1_500
    assert one.background.schedule.progress.narrowed == 1
    # The chunk digests now exist, and writes keep them up to date.
    reported.clear()
    plant(two, ENTRIES[4_321], of(ENTRIES[4_321], "b2"))
    run(cluster, SWEEP_S)
    assert_equal(one, two)
    assert len(reported) < 1_500


def test_missing_collection_entries_are_found_at_any_position() -> None:
    cluster, one, two = pair()
    for at, key in enumerate(ENTRIES):
        for host in (one, two):
            if host is one or at % 1_000 or at in (0, 3_000):
                plant(host, key, of(key, f"a{at + 1}"))
    run(cluster, 3 * SWEEP_S)
    assert_equal(one, two)


def test_a_collection_is_repaired_even_if_its_digests_never_become_available() -> None:
    cluster, one, two = pair(jobs=[JobName.ANTI_ENTROPY])
    behind = [encode_key("default", b"%d" % number) for number in range(200)]
    fill(ENTRIES, one, two)
    for key in (ENTRIES[4_321], *behind):
        plant(two, key, of(key, "b1"))
    run(cluster, 4 * SWEEP_S)
    assert_equal(one, two)
    assert one.background.schedule.progress.narrowed == 0


def test_interrupted_streaming_of_a_collection_resumes_as_streaming() -> None:
    cluster, one, two = pair()
    fill(ENTRIES[: 5 * SLICE], one, two)
    lose(one, partition_of_key(ROOM, BITS))
    cluster.drops = lambda *_: one.background.schedule.copies.records >= 2 * SLICE
    run(cluster, 4)
    assert len(one.stored()) == 2 * SLICE
    cluster.drops = nothing
    cluster.disconnect(1, 2)
    cluster.connect(1, 2)
    run(cluster, SWEEP_S)
    assert_equal(one, two)
    assert one.replica.proofs.is_whole
    # Only the page in which streaming had stopped is repaired key by key.
    assert one.background.schedule.progress.repaired < PAGE

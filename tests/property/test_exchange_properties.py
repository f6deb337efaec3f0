"""Tests that exchanges make replicas converge after any writes and message losses."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import PeerMessage, ReplicaWrite
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Dot, covers, find
from kvnode.core.versions.merge import put, sync
from tests.support.core.cluster import Cluster
from tests.support.core.exchanges import keys_of, lose, plant, run, unlinked
from tests.unit.core.builders import version

pytestmark = pytest.mark.slow

KEYS = keys_of(0, 3) + keys_of(1, 3)
write = st.tuples(
    st.sampled_from(KEYS),
    st.integers(1, 3),  # the coordinator
    st.sets(st.integers(1, 3)),  # the replicas that receive it immediately
    st.integers(0, 20),  # its timestamp
)
history = st.lists(write, max_size=25)
LETTERS = {1: "a", 2: "b", 3: "c"}


def converge(cluster: Cluster, *, within_s: int) -> None:
    """Run exchanges until all replicas are proven, idle and equal, or the time is over."""

    def state(host):
        clocks = [host.replica.node_clock.report(Partition(each)) for each in (0, 1)]
        return clocks, [host.record(key) for key in KEYS]

    def is_done(host):
        work = host.background.convergence()
        return not (work.unproven or work.in_flight) and state(host) == state(cluster[1])

    for _ in range(within_s // 4):
        run(cluster, 4)
        if all(map(is_done, cluster.hosts.values())):
            return


def play(cluster: Cluster, events: list[tuple[StorageKey, int, set[int], int]]) -> list[Dot]:
    """Apply the client writes, and return their dots in order."""
    counters: dict[tuple[int, int], int] = {}
    written = []
    for key, coordinator, reach, ms in events:
        place = (coordinator, key[0] >> 7)
        counters[place] = counters.get(place, 0) + 1
        made = version(f"{LETTERS[coordinator]}{counters[place]}", ms=ms, key=key)
        mine = cluster[coordinator].record(key)
        plant(cluster[coordinator], key, put(mine, made, seen=mine.context))
        for other in sorted(reach - {coordinator}):
            merged = sync(cluster[other].record(key), cluster[coordinator].record(key))
            plant(cluster[other], key, merged)
        written.append(made.dot)
    return written


@settings(max_examples=60)
@given(history, st.integers(0, 40), st.randoms(use_true_random=False))
def test_replicas_converge_and_then_need_no_more_repairs(
    events: list[tuple[StorageKey, int, set[int], int]], losses: int, rng: random.Random
) -> None:
    cluster = unlinked(limits=Limits(exchange_interval_ms=3_000))
    left = [losses]

    def lost(source: int, target: int, _message: PeerMessage) -> bool:
        hit = source != target and left[0] > 0 and rng.random() < 0.2
        left[0] -= hit
        return hit

    cluster.drops = lost
    half = len(events) // 2
    play(cluster, events[:half])
    for a, b in ((1, 2), (1, 3), (2, 3)):
        cluster.connect(a, b)
    converge(cluster, within_s=200)
    one, two, three = (cluster[number] for number in (1, 2, 3))
    joined = {key: one.record(key) for key in KEYS}
    for host in (two, three):
        assert {key: host.record(key) for key in KEYS} == joined
        assert [host.replica.trees.root(Partition(p), 1) for p in (0, 1)] == [
            one.replica.trees.root(Partition(p), 1) for p in (0, 1)
        ]
        assert [host.replica.node_clock.report(Partition(p)) for p in (0, 1)] == [
            one.replica.node_clock.report(Partition(p)) for p in (0, 1)
        ]
    writes = cluster.messages(ReplicaWrite)
    run(cluster, 30)
    assert writes == cluster.messages(ReplicaWrite)


@settings(max_examples=60)
@given(history, st.integers(1, 3))
def test_replica_that_lost_a_partition_recovers_it_without_data_loss(
    events: list[tuple[StorageKey, int, set[int], int]], loser: int
) -> None:
    cluster = unlinked(limits=Limits(exchange_interval_ms=3_000))
    # Each write is on at least two replicas, as w = 2 guarantees.
    safe = [(k, c, reach | {1 + c % 3}, ms) for k, c, reach, ms in events]
    play(cluster, safe)
    before = {key: sync(cluster[1].record(key), cluster[2].record(key)) for key in KEYS}
    before = {key: sync(state, cluster[3].record(key)) for key, state in before.items()}
    lose(cluster[loser], 0)
    for a, b in ((1, 2), (1, 3), (2, 3)):
        cluster.connect(a, b)
    converge(cluster, within_s=120)
    assert all(host.replica.proofs.is_whole for host in cluster.hosts.values())
    for key, expected in before.items():
        for host in cluster.hosts.values():
            state = host.record(key)
            for each in expected.versions:
                assert find(state, each.dot) is not None
            assert all(covers(expected.context, each.dot) for each in state.versions)

"""Streaming of whole records, slice by slice, to a node that lacks a partition, under load."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy import streaming as slices
from kvnode.core.jobs.antientropy.streaming import StreamReceiver
from kvnode.core.ring.membership import AddNode
from kvnode.core.ring.topology import TransferStage
from tests.sim.checks.checker import OK
from tests.sim.checks.healing import end_well
from tests.sim.world import cluster as world
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

S = 1_000_000
KEYS = [b"%d" % number for number in range(240)]


@pytest.mark.long
@pytest.mark.parametrize("slice_", [512, 16])
def test_wiped_node_is_refilled_by_streaming_while_clients_write(
    seed: int, slice_: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world, "PARTITIONS", 2)  # so that each has many records
    monkeypatch.setattr(slices, "SLICE", slice_)
    cluster = Cluster(seed)
    cluster.run(10_000)
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"before").outcome == OK
    wiped = cluster.hosts[cluster.topology.owner_numbers[0][1]]
    wiped.kill()
    wiped.wipe()
    wiped.start()
    for key in KEYS[::3]:
        assert client.put(key, b"meanwhile").outcome == OK
    assert wiped.incarnation is not None
    copies = wiped.incarnation.background.schedule.copies
    assert cluster.run(30 * S, until=lambda: wiped.incarnation.replica.is_proven)  # type: ignore[union-attr]
    assert copies.records > len(KEYS) // 4
    end_well(cluster, [("default", key) for key in KEYS])


def noted_pace(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Return a list that records, for each streamed batch, whether it was throttled."""
    paced: list[bool] = []
    limit = StreamReceiver.limit

    def noted(copies: StreamReceiver, *, is_busy: bool) -> int:
        paced.append(is_busy)
        return limit(copies, is_busy=is_busy)

    monkeypatch.setattr(StreamReceiver, "limit", noted)
    monkeypatch.setattr(slices, "SLICE", 4)
    return paced


def test_streaming_is_throttled_when_the_source_nodes_serve_clients(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The joining node throttles even though it gets no requests itself and nobody writes."""
    paced = noted_pace(monkeypatch)
    cluster = Cluster(seed)
    cluster.run(10_000)
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"v").outcome == OK
    cluster.add_strangers(1)
    cluster.run(2 * S)
    cluster.change(1, b"id", AddNode("n6", "sim:6"))
    while not any(each.stage is TransferStage.HANDING_OVER for each in cluster.topology.transfers):
        client.get(KEYS[0], wait=False)
        cluster.run(S // 100)
    assert not paced[0]
    assert sum(paced) > len(paced) // 2


@pytest.mark.long
@pytest.mark.parametrize("is_peer_down", [False, True])
def test_wiped_node_yields_to_clients_unless_reads_may_depend_on_it(
    seed: int, is_peer_down: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    paced = noted_pace(monkeypatch)
    cluster = Cluster(seed)
    cluster.run(10_000)
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"v").outcome == OK
    if is_peer_down:
        cluster.hosts[2].kill()
    wiped = cluster.hosts[1]
    wiped.kill()
    wiped.wipe()
    wiped.start()
    for step in range(300):
        client.put(KEYS[step % len(KEYS)], b"meanwhile", wait=False)
        cluster.run(S // 100)
    assert paced
    assert (2 * sum(paced) > len(paced)) is not is_peer_down

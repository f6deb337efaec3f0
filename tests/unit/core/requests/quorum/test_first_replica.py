"""Increments of callers other than kvclient go to the key's first healthy replica."""

from __future__ import annotations

from kvnode.core.messages.events import PeerDown, PutResult
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvproto.policy.counter_writers import CounterWriter
from tests.support.core.cluster import Cluster


def increment(cluster, number: int):
    """Return the first increment of a new writer."""
    writer = CounterWriter()
    writer.waiting.append((1, None))
    pending = writer.next_write(cluster.wall_ms, lambda size: bytes([number]) * size)
    operation = Increment(pending.value, prefers_first_replica=True)
    return cluster.write_request(operation)._replace(write_id=pending.write_id)


def test_simultaneous_increments_through_all_nodes_get_consecutive_numbers() -> None:
    cluster = Cluster(5, jobs=())
    writes = {node: increment(cluster, node) for node in cluster.hosts}
    for node, write in writes.items():
        cluster.send(write, to=node)
    cluster.deliver()
    numbers = [int(cluster.results[write.id].number) for write in writes.values()]
    assert sorted(numbers) == [1, 2, 3, 4, 5]


def test_increment_is_coordinated_here_if_the_first_replica_refuses() -> None:
    cluster = Cluster(3, jobs=())
    first, second, _ = cluster.replicas()
    cluster[first].node.coordinator.on_wrong_clocks(frozenset({first}))
    assert cluster.run(increment(cluster, 1), to=second).number == b"1"


def test_increment_counts_once_if_the_first_replica_dies_before_it_responds() -> None:
    cluster = Cluster(3, jobs=())
    first, second, third = cluster.replicas()
    cluster.drops = lambda sender, _, message: sender == first and isinstance(message, PutResult)
    cluster.send(write := increment(cluster, 1), to=second)
    cluster.deliver()
    assert write.id not in cluster.results
    cluster.turn(third, PeerDown(first))
    cluster.turn(second, PeerDown(first))
    cluster.deliver()
    assert cluster.results[write.id].number == b"1"


def test_forwarded_put_succeeds_if_its_coordinator_dies() -> None:
    cluster = Cluster(4, jobs=())
    (outsider,) = cluster.hosts.keys() - set(cluster.replicas())
    cluster.send(write := cluster.write_request(Put(b"v")), to=outsider)
    _, coordinator, _ = cluster.network.popleft()
    cluster.disconnect(coordinator)
    cluster.deliver()
    assert isinstance(cluster.results[write.id], PutResult)

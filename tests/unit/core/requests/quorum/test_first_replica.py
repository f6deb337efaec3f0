"""Increments of callers other than kvclient go to the key's first healthy replica."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    Outcome,
    PeerDown,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.versions.record import Encoded
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvnode.core.writes.touch import Touch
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


def overtaken_increment(cluster):
    """Return two increments, of which the other replicas refuse the first for its old epoch."""
    first, *others = cluster.replicas()
    cluster.send(earlier := increment(cluster, 1), to=first)
    copies = [each for each in cluster.network if each.receiver in others]
    cluster.drops = lambda *envelope: envelope in copies
    cluster.deliver()
    cluster.install(replace(cluster.topology, epoch=cluster.topology.epoch + 1))
    cluster.run(later := increment(cluster, 2), to=first)
    _, replica, copy = copies[0]
    cluster.receive(replica, first, ReplicaWriteReply(copy.id, Status.REFUSED_EPOCH, Encoded(b"")))
    cluster.deliver()
    return earlier, later


def test_increment_that_is_sent_again_under_a_new_topology_keeps_its_number() -> None:
    cluster = Cluster(3, jobs=())
    writes = overtaken_increment(cluster)
    assert [cluster.results[write.id].number for write in writes] == [b"1", b"2"]


def test_overtaken_increment_includes_one_that_its_coordinator_has_missed() -> None:
    cluster = Cluster(3, jobs=())
    first, second, _ = cluster.replicas()
    cluster.drops = lambda _, receiver, message: receiver == first and type(message) is ReplicaWrite
    missed = increment(cluster, 3)._replace(operation=Increment(b"100"))
    assert cluster.run(missed, to=second).number == b"100"
    earlier, _ = overtaken_increment(cluster)
    assert int(cluster.results[earlier.id].number) > 100


def test_increments_keep_their_numbers_if_a_touch_overtakes_them() -> None:
    cluster = Cluster(3, jobs=())
    first, *others = cluster.replicas()
    cluster.send(*(writes := [increment(cluster, 1), increment(cluster, 2)]), to=first)
    copies = [each for each in cluster.network if each.receiver in others]
    cluster.hold(lambda *envelope: envelope in copies)
    cluster.run(cluster.write_request(Touch(cluster.wall_ms + 60_000)), to=first)
    cluster.release()
    assert [cluster.results[write.id].number for write in writes] == [b"1", b"2"]


def test_increment_forwarded_under_an_old_topology_still_goes_to_the_first_replica() -> None:
    cluster = Cluster(3, jobs=())
    first, second, _ = cluster.replicas()
    cluster.send(forwarded := increment(cluster, 1), to=second)
    _, _, refused = cluster.network.popleft()
    cluster.install(replace(cluster.topology, epoch=cluster.topology.epoch + 1))
    refusal = Failure(refused.id, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "", 0, ())
    cluster.receive(first, second, refusal)
    cluster.send(direct := increment(cluster, 2), to=first)
    cluster.deliver()
    assert {cluster.results[write.id].number for write in (forwarded, direct)} == {b"1", b"2"}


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

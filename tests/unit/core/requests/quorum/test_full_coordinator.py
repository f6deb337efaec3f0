"""A node with a full disk still coordinates deletes, although it has missed the latest writes."""

from __future__ import annotations

from kvnode.core.messages.events import PutResult, Status
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete
from kvproto.policy.counter_writers import CounterWriter
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY


def test_a_delete_resets_a_counter_that_the_full_disk_has_refused():
    cluster = Cluster(3)
    cluster[3].node.replica.refuses = Status.REFUSED_FULL
    writer = CounterWriter()
    writer.waiting.append((5, None))
    pending = writer.next_write(cluster.wall_ms, bytes)
    cluster.run(cluster.write_request(Increment(pending.value), write_id=pending.write_id), to=1)
    assert cluster.get(KEY, to=1).value == b"5"

    assert isinstance(cluster.run(cluster.write_request(Delete()), to=3), PutResult)
    assert cluster.get(KEY, to=1).value is None


def test_a_delete_succeeds_when_all_disks_are_full():
    cluster = Cluster(3)
    cluster.put(KEY, b"v")
    for node in cluster.running:
        cluster[node].node.replica.refuses = Status.REFUSED_FULL

    assert isinstance(cluster.run(cluster.write_request(Delete())), PutResult)
    assert cluster.get(KEY).value is None

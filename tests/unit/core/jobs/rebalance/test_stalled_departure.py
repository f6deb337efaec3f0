"""A member with a stalled disk can leave without `--lost`, but never with an acknowledged write.

Its claim to have nothing left rests on the disks of the nodes that have confirmed its data, and not
on its own. A crash can only bring back data that it has already handed over.
"""

from itertools import count

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaWrite, WriteKind
from kvnode.core.ring.changes import RemoveNode, changed
from tests.support.core.cluster import Cluster

pytestmark = pytest.mark.slow


def with_only_copies(leaving):
    """Return a cluster in which one node alone has a hint and a record, and the keys of both."""
    cluster = Cluster(4)
    others = [each for each in cluster.hosts if each != leaving]
    keys = (encode_key("default", b"%d" % number) for number in count())
    hinted = next(each for each in keys if leaving not in cluster.replicas(each))
    owned = next(each for each in keys if leaving in cluster.replicas(each))
    cluster.stop(*others)
    for each in (hinted, owned):
        assert cluster.put(each, b"v", to=leaving, w=1).acked == (leaving,)
    for each in others:
        cluster.restart(each)
    return cluster, hinted, owned


def begin_removal(cluster, leaving):
    cluster.install(changed(cluster.topology, [RemoveNode(f"n{leaving}")], b"removal"))


def has_left(cluster, leaving, *, within_s):
    for _ in range(within_s):
        cluster.advance(1)
        if cluster.topology.by_number(leaving) is None:
            return True
    return False


def assert_survive_a_power_failure(cluster, *keys):
    cluster.stop(*cluster.running)
    for each in cluster.topology.members:
        cluster.restart(each.number)
    assert [cluster.get(each, r=3).value for each in keys] == [b"v"] * len(keys)


@pytest.mark.parametrize("leaving", [1, 4], ids=["proposer", "other"])
def test_a_stalled_member_does_not_leave_before_its_partitions_are_handed_over(leaving):
    cluster, *keys = with_only_copies(leaving)
    cluster.hold_sync(leaving)
    begin_removal(cluster, leaving)
    assert not has_left(cluster, leaving, within_s=30)
    cluster.sync(leaving)
    assert has_left(cluster, leaving, within_s=60)
    assert_survive_a_power_failure(cluster, *keys)


def with_only_a_hint_left(leaving):
    cluster, *keys = with_only_copies(leaving)
    cluster.drops = lambda _, __, x: type(x) is ReplicaWrite and x.kind is WriteKind.HANDOFF
    begin_removal(cluster, leaving)
    assert not has_left(cluster, leaving, within_s=30)
    assert not cluster.topology.partitions_of(leaving)
    cluster.hold_sync(leaving)
    return cluster, keys


def test_a_stalled_member_proposes_its_own_removal_only_once_its_hints_are_durable_elsewhere():
    cluster, keys = with_only_a_hint_left(1)
    for each in (2, 3, 4):
        cluster.hold_sync(each)
    cluster.drops = lambda *_: False
    cluster.advance(12)
    assert cluster[1].node.rebalancer.view.statuses[1].keeps
    for each in (2, 3, 4):
        cluster.sync(each)
    assert has_left(cluster, 1, within_s=30)
    assert_survive_a_power_failure(cluster, *keys)

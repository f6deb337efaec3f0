"""When a node has rejoined the cluster."""

from kvnode.core.messages.background import ContactRequest, KeysRequest
from kvnode.core.messages.events import PeerDown, PeerUp, ReplicaWrite
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY


def unready(cluster, *, after_s=1):
    cluster.advance(after_s)
    return [number for number in cluster.running if cluster[number].node.rejoin.poll()]


def started(count):
    cluster = Cluster(count)
    assert unready(cluster) == []
    return cluster


def test_a_wiped_node_is_ready_only_with_its_data():
    cluster = started(3)
    cluster.put(KEY, b"v")
    cluster.hold(lambda _, __, message: isinstance(message, KeysRequest))
    cluster.restart(3, is_wiped=True)
    assert unready(cluster, after_s=4) == [3]
    cluster.release()
    assert unready(cluster, after_s=10) == []


def test_a_restarted_node_is_ready_only_with_its_hints():
    cluster = started(4)
    cluster.stop(absent := cluster.replicas(KEY)[2])
    cluster.put(KEY, b"v")
    cluster.hold(lambda _, __, message: isinstance(message, ReplicaWrite))
    cluster.restart(absent)
    assert unready(cluster) == [absent]
    cluster.release()
    assert unready(cluster) == []


def test_a_restarted_node_waits_until_its_peers_reach_it():
    cluster = started(3)
    cluster.restart(3)
    cluster.turn(1, PeerDown(3))
    assert unready(cluster, after_s=30) == [3]
    cluster.turn(1, PeerUp(3))
    assert unready(cluster) == []


def test_a_restarted_node_waits_for_a_running_peer_but_not_for_a_dead_one():
    cluster = started(3)
    cluster.restart(3, is_connected=False)
    assert unready(cluster) == [3]
    cluster.connect(3, 1)
    assert unready(cluster) == [3]
    cluster.stop(2)
    assert unready(cluster) == []


def test_a_ready_node_stays_ready_when_all_others_die():
    cluster = started(3)
    cluster.stop(1, 2)
    assert unready(cluster) == []


def test_a_node_that_learns_of_a_loss_is_no_longer_ready():
    cluster = started(3)
    cluster.stop(2)
    with cluster[3].editing(wall_ms=cluster.wall_ms) as replica:
        replica.mark_unproven(replica.proofs.owned())
    assert unready(cluster, after_s=30) == [3]


def test_a_cluster_in_full_contact_requests_no_reports():
    cluster = started(3)
    cluster.sent.clear()
    cluster.advance(30)
    assert not cluster.messages(ContactRequest)


def test_a_node_backs_off_from_many_slow_peers_and_still_becomes_ready():
    cluster = started(18)
    cluster.hold(lambda sender, _, message: sender == 1 and isinstance(message, ContactRequest))
    cluster.restart(1)
    assert unready(cluster, after_s=10) == [1]
    assert len(cluster.held) == 17
    cluster.release()
    assert unready(cluster, after_s=25) == []

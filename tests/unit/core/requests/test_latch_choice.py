"""A command takes its latches at the replicas that respond promptly."""

from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.latches.table import EXCLUSIVE, LatchTable
from tests.support.core.cluster import Cluster


def test_slow_peer_gets_no_latch_unless_a_majority_needs_it():
    node = Cluster(3, jobs=())[1].node
    latches = Latches(1, lambda: node.topology, node.latches.own_copy)
    for peer in (2, 3):
        latches.on_peer_reachable(peer, LatchTable(), is_suspect=False)

    def chosen():
        hold = latches.acquire({"default": {7: EXCLUSIVE}})
        latches.release(hold)
        return [node for node, _, _ in hold.parts]

    assert chosen() == [1, 2]
    latches.on_slow_peers(frozenset({2}))
    assert chosen() == [1, 3]
    latches.on_peer_reachable(3, LatchTable(), is_suspect=True)
    assert chosen() == [1, 2]
    latches.on_peer_down(3)
    assert chosen() == [1, 2]

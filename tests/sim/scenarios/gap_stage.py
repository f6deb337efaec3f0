"""A cluster in which an unsent write has left a gap in the node clocks."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, islice

from kvclient.bounds import BOUNDS
from kvnode.core.keys import encode_key
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, NAME, S, cluster_of, until
from tests.sim.world.client import Client

CHECKED_US = 90 * S
"""The time within which the replicas of a healthy cluster have checked a gap."""


class Gap:
    """A session that has written KEY through a node, just after a write that only that node has."""

    def __init__(self, seed, *, is_lost=True, is_own=False, cluster=None):
        self.cluster = cluster = cluster or cluster_of(seed)
        self.replicas = a, b, c = cluster.owners(NAME)
        self.partition = cluster.partition_of(NAME)
        keys = (b"%d" % number for number in count())
        near = (k for k in keys if cluster.partition_of(encode_key("default", k)) == self.partition)
        self.unsent, self.other = islice(near, 2)
        self.client = client = Client(cluster, 0, bounds=replace(BOUNDS, session_keys=1))
        for peer in (b, c):
            cluster.network.links[a, peer].holds = lambda _: True
        writer = client if is_own else Client(cluster, 1)
        writer.put(self.unsent, b"unsent", at=a, w=1)
        for peer in (b, c):
            cluster.network.forget(a, peer)
        assert client.put(KEY, b"v", at=a, w=3).outcome == OK
        assert client.put(self.other, b"v", at=b, w=3).outcome == OK  # folds KEY into the watermark
        cluster.hosts[a].kill()
        if is_lost:
            cluster.watch.is_unsafe = True  # The write was acknowledged with w = 1.
            cluster.hosts[a].wipe()
            cluster.hosts[a].start()
            until(cluster, lambda: self.replica(a).is_proven)

    def replica(self, node):
        return self.cluster.hosts[node].incarnation.replica

"""Step-by-step scenarios of lost disks: the node becomes unproven and its acks stop counting.

Each scenario passes on the current store and fails with the corresponding bug planted. Random plans
reach the same situations (tests/sim/world/disk.py, mishaps.py), but rarely as clearly.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaWriteReply
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.ring.topology import Durability, Keyspace
from tests.sim.bugs.planted import Mutant, Place, planted
from tests.sim.checks.checker import OK
from tests.sim.checks.invariants import check_full
from tests.sim.scenarios.clusters import CONVERGE_US, KEY, REAP_US, reaped_everywhere
from tests.sim.world import disk
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

S = 1_000_000
KEYS = [b"k%d" % number for number in range(200)]
THREE = Keyspace(name="default", n=3, r=2, w=2, sloppy=False)


def _has(cluster: Cluster, node: int, key: bytes) -> bool:
    name = encode_key("default", key)
    (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [name])
    return data is not None


def an_acknowledgement_goes_with_the_disk_that_it_spoke_of(seed: int) -> None:
    """One replica's disk is slow. Another acknowledges, and is wiped before the slow one is
    done.
    """
    cluster = Cluster(seed, nodes=3, keyspace=THREE)
    cluster.run(S)
    cluster.hosts[3].disk.sync_us = S
    write = Client(cluster, 0).put(KEYS[0], b"v", at=1, w=3, wait=False)
    assert cluster.run(S, until=lambda: _has(cluster, 2, KEYS[0]))
    cluster.run(S // 10)
    lost = cluster.hosts[2]
    lost.kill()
    lost.wipe()
    for other in (1, 3):  # keep anti-entropy from repairing it
        link = cluster.network.link(2, other)
        link.holds = lambda message: not isinstance(message, ReplicaWriteReply)
    lost.start()
    assert cluster.run(S // 2, until=lambda: cluster.is_linked(1, 2))
    assert write.outcome is None
    cluster.run(5 * S, until=lambda: write.outcome is not None)
    assert write.outcome == OK
    assert [node for node in (1, 2, 3) if not _has(cluster, node, KEYS[0])] == []


def what_an_older_log_has_lost_is_dropped_by_nobody(seed: int) -> None:
    """A node loses power. Its older log file loses its unsynced end; the newer is intact."""
    cluster = Cluster(seed, nodes=3, keyspace=THREE)
    cluster.run(S)
    host = cluster.hosts[3]
    host.disk.sync_us = 60 * S
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"v", at=1).outcome == OK
    host.end()
    count = host.disk.unsynced
    assert count > len(KEYS) // 2
    host.disk.cut(count // 4, count // 2, count)
    host.disk.sync_us = 3_000
    host.start()
    cluster.run(60 * S)
    assert [key for key in KEYS if not _has(cluster, 1, key) or not _has(cluster, 3, key)] == []


def _acknowledgements_last() -> list[Place]:
    return [(Replication, "on_reconnected", lambda self, op, node: None)]


def _holes_are_not_told() -> list[Place]:
    return [(disk, "find_hole", lambda runs: None)]


Scenario = Callable[[int], None]
BUGS: dict[Scenario, Callable[[], list[Place]]] = {
    an_acknowledgement_goes_with_the_disk_that_it_spoke_of: _acknowledgements_last,
    what_an_older_log_has_lost_is_dropped_by_nobody: _holes_are_not_told,
}


@pytest.mark.parametrize("scenario", BUGS, ids=lambda each: each.__name__)
def test_lost_disk_scenario_passes(scenario: Scenario, seed: int) -> None:
    scenario(seed)


@pytest.mark.parametrize("scenario", BUGS, ids=lambda each: each.__name__)
def test_lost_disk_scenario_fails_with_its_bug_planted(scenario: Scenario, seed: int) -> None:
    bug = Mutant(scenario.__name__, "as it was", BUGS[scenario])
    with planted(bug), pytest.raises(AssertionError):
        scenario(seed)


def test_reaped_key_stays_deleted_after_all_replicas_reset_their_node_clocks(seed: int) -> None:
    cluster = Cluster(seed, nodes=3, keyspace=replace(THREE, durability=Durability.PERIODIC))
    cluster.run(S)
    client = Client(cluster, 0)
    assert client.put(KEY, b"v", w=3).outcome == OK
    assert client.delete(KEY).outcome == OK
    assert cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    cluster.run(10 * S)  # until the reap is durable
    for host in cluster.hosts.values():
        host.kill()
    for host in cluster.hosts.values():
        host.start()
    cluster.run(CONVERGE_US)
    incarnations = [host.incarnation for host in cluster.hosts.values()]
    assert not any(
        list(incarnation.replica.node_clock)
        for incarnation in incarnations
        if incarnation is not None
    )
    check_full(cluster)
    assert Client(cluster, 1).get(KEY).value is None

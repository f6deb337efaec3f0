"""Dropping and recreating a keyspace while nodes are down or cut off.

No data of the old generation may be readable in the new one or remain on any disk.
"""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import ErrorCode
from kvnode.core.ring.changes import (
    AlterKeyspace,
    Change,
    CreateKeyspace,
    DropKeyspace,
    FlushKeyspaces,
    SetNode,
)
from kvnode.core.ring.topology import Keyspace
from kvproto import kv_pb2
from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks.healing import end_well
from tests.sim.checks.invariants import check_kept, remains
from tests.sim.checks.story import Broken
from tests.sim.workloads.passing import EXTRA, _Caller
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

S = 1_000_000
MADE = CreateKeyspace(EXTRA, {"sloppy": True})
DROPPED = DropKeyspace(EXTRA)


def cluster_of(seed: int) -> Cluster:
    cluster = Cluster(seed, keyspace=Keyspace(name="default", sloppy=True))
    cluster.run(S // 10)
    return cluster


def change(cluster: Cluster, node: int, what: Change) -> None:
    outcomes = cluster.change(node, b"%d" % cluster.now_us, what)
    assert cluster.run(5 * S, until=lambda: bool(outcomes))
    assert outcomes[0].result is ProposalResult.MADE
    cluster.run(S // 2)  # until the other nodes have the new topology


def use(cluster: Cluster, *, callers: int = 4, count: int = 30) -> None:
    for _ in range(callers):
        cluster.passing.use(count)
    cluster.run(5 * S)


def entries(cluster: Cluster, family: Family) -> int:
    return sum(len(host.engine.scan(family, b"", None, 1_000)) for host in cluster.hosts.values())


def go_on(cluster: Cluster) -> None:
    """Drop and recreate the keyspace with one node dead, one isolated, and hints pending."""
    change(cluster, 1, MADE)
    use(cluster)
    cluster.hosts[3].kill()
    use(cluster)
    assert entries(cluster, Family.HINTS)
    cluster.isolate(5)
    use(cluster)  # also at the node that will miss the drop
    change(cluster, 2, DROPPED)
    change(cluster, 1, MADE)
    use(cluster)
    cluster.heal()
    cluster.hosts[3].start()
    use(cluster)


def test_recreated_keyspace_neither_returns_nor_keeps_data_of_the_dropped_one(seed: int) -> None:
    cluster = cluster_of(seed)
    go_on(cluster)
    assert cluster.passing.reads > 20
    end_well(cluster, [("default", b"k")])
    assert remains(cluster) == ""
    assert entries(cluster, Family.RECORDS)  # of the current generation
    assert all(
        host.incarnation is not None and not host.incarnation.background.cleanup._is_due
        for host in cluster.hosts.values()
    )


def test_hash_trees_stay_correct_on_a_node_that_learns_of_an_alter_and_a_drop_at_once(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    change(cluster, 1, CreateKeyspace(EXTRA, {"n": 2}))
    use(cluster)
    cluster.isolate(5)
    cluster.run(2 * S)
    change(cluster, 1, AlterKeyspace(EXTRA, {"n": 3}))
    change(cluster, 1, DROPPED)
    cluster.heal()
    end_well(cluster, [("default", b"k")])
    assert remains(cluster) == ""


@pytest.mark.long
@pytest.mark.parametrize(
    "meanwhile", [SetNode("n4", None, None, 0.0), AlterKeyspace(EXTRA, {"n": 4})]
)
def test_flushes_while_data_moves_and_a_node_is_down_leave_nothing_behind(seed, meanwhile) -> None:
    cluster = cluster_of(seed)
    change(cluster, 1, MADE)
    use(cluster)
    assert not cluster.change(1, b"meanwhile", meanwhile)
    assert cluster.run(
        5 * S, until=lambda: bool(cluster.topology.transfers or cluster.topology.altering)
    )
    cluster.hosts[3].kill()
    for node in (1, 2, 4):
        cluster.passing.use(30)
        change(cluster, node, FlushKeyspaces((EXTRA,)))
    cluster.hosts[3].start()
    use(cluster)
    end_well(cluster, [("default", b"k")])
    assert remains(cluster) == ""
    assert entries(cluster, Family.RECORDS)  # of the current generation


def test_cleanup_of_a_dropped_keyspace_resumes_after_a_crash(seed: int) -> None:
    cluster = cluster_of(seed)
    change(cluster, 1, MADE)
    use(cluster)
    change(cluster, 1, DROPPED)
    for _ in range(6):
        cluster.hosts[2].kill()
        cluster.hosts[2].start()
        cluster.run(cluster.chance("crash").randrange(1_000, 30_000))
    end_well(cluster, [("default", b"k")])
    assert entries(cluster, Family.RECORDS) == 0


def test_checker_detects_data_of_a_dropped_keyspace_in_the_recreated_one(seed: int) -> None:
    with planted(MUTANTS["a recreated keyspace has the old records"]):
        cluster = cluster_of(seed)
        for what in (MADE, DROPPED, MADE):
            change(cluster, 1, what)
            if what is MADE and not cluster.passing.reads:
                use(cluster)
        cluster.passing.use(30, puts=0)
        with pytest.raises(Broken, match="10-a-life-is-its-own"):
            cluster.run(5 * S)


def test_checker_detects_an_ack_before_the_sync_in_a_keyspace_created_at_run_time() -> None:
    with planted(MUTANTS["acknowledged before it is durable"]):
        cluster = cluster_of(1)
        change(cluster, 1, MADE)
        with pytest.raises(Broken, match="1-ok-is-durable"):
            use(cluster)


@pytest.mark.parametrize("is_sloppy", [False, True])
def test_checker_detects_a_lost_write_in_a_keyspace_created_at_run_time(is_sloppy: bool) -> None:
    cluster = cluster_of(1)
    change(cluster, 1, CreateKeyspace(EXTRA, {"sloppy": is_sloppy}))
    cluster.passing.use(12, puts=1)
    cluster.run(3 * S)
    cluster.passing.read_all()
    assert cluster.passing.reads
    for host in cluster.hosts.values():
        batch = WriteBatch()
        batch.delete_range(Family.RECORDS, b"", None)
        host.disk.write(batch)

    with pytest.raises(Broken, match="1-acknowledged-kept"):
        for key in cluster.watch.all_keys():
            check_kept(cluster, key)
    with pytest.raises(Broken, match="5-read-"):
        cluster.passing.read_all()


def test_checker_detects_a_node_that_stores_a_record_of_a_dropped_keyspace(seed: int) -> None:
    cluster = cluster_of(seed)
    change(cluster, 1, MADE)
    generation = cluster.topology.keyspace(EXTRA).generation
    change(cluster, 1, DROPPED)
    with pytest.raises(Broken, match="10-dropped-is-gone"):
        cluster.passing.on_stored(1, encode_key(EXTRA, b"k", generation=generation))


def test_checker_detects_a_valid_session_context_rejected_as_forged(seed: int) -> None:
    refused = kv_pb2.Failure(code=ErrorCode.INVALID_REQUEST, message="a forged context")
    answer = kv_pb2.PipelineResponse(failures=[refused])
    session = _Caller(cluster_of(seed), 1, 0, 0)
    with pytest.raises(Broken, match="10-sessions-go-on"):
        session._on_response(answer)

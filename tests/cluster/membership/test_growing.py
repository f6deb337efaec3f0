"""Topology changes under load and faults fail no operation and lose no data.

Nodes join, leave, are replaced and change weight, a keyspace is created and dropped, and one node
at a time is killed, paused or isolated. At the end each store holds only its node's partitions. CI
runs a short version. `python -m tests.soak changes` runs for ten minutes at the full rate, with a
bound on the worst latency.
"""

from __future__ import annotations

import pytest

from kvclient.testing import Cluster
from kvclient.testing.schedule import CHANGES, NEWCOMERS, Fault, by_chance
from kvclient.testing.workloads import KEYSPACES, Load
from kvnode.cli import admin_rpc
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, decode_key, partition_of_key
from kvnode.runtime.topology_codec import decode_topology
from kvnode.storage.engine import open_read_only
from kvnode.storage.port import scan_all
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.seeds import derive, run_seed
from tests.support.workloads.trials import run_trial

pytestmark = pytest.mark.slow

_WORST_MS = 1_000
_LEAST_A_SECOND = 1_000
"""These two bounds apply only in a soak, on an idle machine."""
_CALLERS = 108
"""Enough callers to saturate two CPUs. More would mostly queue: at a thousand operations a second,
each caller adds a millisecond to the mean latency (Little's law).
"""

SHORT = (
    Fault(at_s=0.2, kind="replace", nodes=("n2", "n5"), for_s=1.0),
    Fault(at_s=0.4, kind="keyspace", for_s=1.0),
    Fault(at_s=1.0, kind="kill", nodes=("n3",), for_s=1.0),
)


def faults_of(ids: tuple[str, ...], seed: int, seconds: float) -> list[Fault]:
    if not is_soak():
        return [*SHORT]
    kinds = ["kill", "pause", "isolate", *CHANGES]
    return by_chance(seed, ids, kinds=kinds, seconds=seconds, every_s=10, for_s=5)


def misplaced(cluster: Cluster) -> str:
    """Return "" if every store holds only its node's partitions, and otherwise the reason."""
    known = admin_rpc.topology(cluster.seeds.split(","))
    assert known is not None
    topology = decode_topology(known)
    if topology.transfers or topology.goals:
        return "copies still move"
    for member in topology.members:
        owned = {*topology.partitions_of(member.number)}
        store = open_read_only(cluster.node(member.id).folder / "store")
        for name, _ in scan_all(store, Family.RECORDS):
            key = StorageKey(name)
            if partition_of_key(key, topology.partition_bits) not in owned:
                return f"{member.id} holds {decode_key(key)}, and does not own it"
    return ""


@pytest.mark.timeout(1_800)
def test_topology_changes_during_faults_fail_no_operation_and_lose_no_data() -> None:
    seed = derive(run_seed(), "changes")
    seconds = lasting(3, soak_s=600)
    load = Load(
        workloads=("mixed", "register", "rewrite"),
        seconds=seconds,
        rate=scaled(200, soak=2_000),
        workers=scaled(24, soak=_CALLERS),
        clients=1,
        seed=seed,
        timeout_s=20.0,
    )
    with Cluster(scaled(4, soak=5), settings=KEYSPACES, newcomers=NEWCOMERS) as cluster:
        trial = run_trial(cluster, load, faults_of(cluster.ids, seed, seconds))
        report_measurements("changes", **trial.figures())
        trial.check()
        until(lambda: not misplaced(cluster), within_s=60, what="the end of former copies")
        assert [*cluster.running] == [*cluster.ids]
    soak_bound("slowest operation, in ms", trial.outcome.verdict.worst_ms, at_most=_WORST_MS)
    soak_bound("operations a second", len(trial.took_ms()) / seconds, at_least=_LEAST_A_SECOND)
    if not is_soak():
        assert not trial.outcome.missed

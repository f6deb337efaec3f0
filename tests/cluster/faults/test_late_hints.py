"""Two fallback nodes accept writes while all replicas are down, and deliver them later."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.core.jobs.antientropy.exchange import PAGE
from tests.support.processes.nodes import until
from tests.support.processes.outages import BRISK, Recovery, Rig, rig_for

pytestmark = [pytest.mark.slow, pytest.mark.long]

LIMITS = BRISK | {"max_skew_ms": 1_000}


def put_on_fallbacks(rig: Rig, keys: list[bytes]) -> None:
    """Kill the replicas of the keys, which share a partition, and write the keys."""
    cluster = rig.cluster
    cluster.kill(*rig.replicas(keys[0]))
    until(lambda: rig.total("peers_up") == 2, what="noticing the dead nodes")
    with cluster.client(timeout=30) as db:
        db.put_many(dict.fromkeys(keys, b"old"))


def replace_disk(rig: Rig, node: str) -> None:
    """Wipe a node, and wait until it has caught up wherever all other replicas are running."""
    cluster, topology = rig.cluster, rig.db.topology
    cluster.kill(node)
    cluster.wipe(node)
    cluster.start(node)
    ids = {member.number: member.id for member in topology.members}
    lists = [{ids[number] for number in walk[:3]} for walk in topology.walks]
    blocked = sum(node in each and each != {*cluster.running} for each in lists)
    until(lambda: rig.metric(node, "partitions_unproven") == blocked, what="catching up")


def test_reaped_delete_survives_the_replacement_of_all_disks(tmp_path: Path) -> None:
    with rig_for(tmp_path, Recovery.HINTS, nodes=5, limits=LIMITS) as rig:
        cluster, keys = rig.cluster, rig.names_in_one_partition("key", PAGE + 24)
        replicas = rig.replicas(keys[0])
        put_on_fallbacks(rig, keys)
        cluster.kill(*cluster.running)
        cluster.start(*replicas)
        rig.db.delete_many(keys)
        until(lambda: rig.total("records") == 0, what="reaping")
        for node in replicas:
            replace_disk(rig, node)
        cluster.start()
        rig.wait_converged()
        with cluster.client(timeout=30) as db:
            assert db.get_many(keys) == [None] * len(keys)
        until(lambda: rig.total("reaped_remembered") == 0, what="the expiry of the traces")


def test_many_hints_of_one_partition_leave_no_tombstone(tmp_path: Path) -> None:
    with rig_for(tmp_path, Recovery.HINTS, nodes=5, limits=LIMITS) as rig:
        keys = rig.names_in_one_partition("key", 1_000)
        put_on_fallbacks(rig, keys)
        rig.cluster.start()
        rig.wait_converged()
        rig.db.run_commands([("DEL", *keys)])
        until(lambda: rig.total("records") == 0, what="reaping")

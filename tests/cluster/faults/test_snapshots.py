"""A node starts from a disk snapshot while its two peers are healthy."""

from __future__ import annotations

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvclient.testing.ports import HTTP_PORT_OFFSET
from tests.support.processes.nodes import until
from tests.support.processes.outages import BRISK, VICTIM, Recovery, Rig, rig_for
from tests.support.processes.raw_puts import count_briefly
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

LIMITS = BRISK | {"max_skew_ms": 1_000, "cleanup_grace_ms": 0, "timeout_ms": 30_000}
KEYS = [f"key{number}" for number in range(scaled(300, soak=3_000))]
COUNTERS = [f"counter{number}" for number in range(10)]
HASHES = [f"hash{number}" for number in range(10)]


def take_snapshot(rig: Rig, snapshot: Path, state: str) -> None:
    cluster = rig.cluster
    if state == "running":
        cluster.pause(VICTIM)
        shutil.copytree(cluster.node(VICTIM).folder, snapshot)
        cluster.resume(VICTIM)
    else:
        cluster.kill(VICTIM, signal=signal.SIGTERM)
        shutil.copytree(cluster.node(VICTIM).folder, snapshot)
        cluster.start(VICTIM)


def check_reads(rig: Rig) -> None:
    with rig.cluster.client(timeout=30) as db:  # A new session does not hide stale replicas.
        assert db.get_many(KEYS) == [None] * len(KEYS)
        assert db.get_many(COUNTERS) == [b"1"] * len(COUNTERS)
        assert db.run_commands([("HKEYS", name) for name in HASHES]) == [[b"new"]] * len(HASHES)
        assert sorted(map(bytes.decode, db.keys())) == COUNTERS + HASHES


def start_until_ready(rig: Rig) -> None:
    rig.cluster.revive(VICTIM)
    until(lambda: is_ready(rig), what="readiness")
    assert "store_is_older" in rig.cluster.log(VICTIM)
    assert rig.metric(VICTIM, "partitions_unproven") == 0


def is_ready(rig: Rig) -> bool:
    node = rig.cluster.node(VICTIM)
    with closing(
        HTTPConnection("127.0.0.1", node.port + HTTP_PORT_OFFSET, timeout=30)
    ) as connection:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200


@pytest.mark.parametrize("state", long_except(["running", "stopped"], "running"))
def test_snapshot_brings_no_deleted_data_back(tmp_path: Path, state: str) -> None:
    lowered = {"kvnode.core.constants.CRDT_TOMBSTONE_MS": 0}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, lowered=lowered, limits=LIMITS) as rig:
        run, folder = rig.db.run_commands, rig.cluster.node(VICTIM).folder
        rig.db.put_many(dict.fromkeys(KEYS, b"deleted"))
        count_briefly(rig, "n1", [name.encode() for name in COUNTERS] * 2)
        run([("HSET", name, "old", 1) for name in HASHES[:5]])
        run([("SADD", name, "old") for name in HASHES[5:]])
        rig.wait_converged()
        take_snapshot(rig, tmp_path / "snapshot", state)
        run([("DEL", *KEYS, *COUNTERS, *HASHES)])
        until(lambda: rig.total("records") == 0, what="reaping")
        run([("INCR", name) for name in COUNTERS] + [("HSET", name, "new", 1) for name in HASHES])
        rig.cluster.kill(VICTIM)
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "snapshot", folder)
        with ThreadPoolExecutor(1) as pool:
            started = pool.submit(start_until_ready, rig)
            while not started.done():
                check_reads(rig)
            started.result()
        rig.cluster.kill("n1")  # Every read now needs the restored node.
        check_reads(rig)


def test_refilled_node_ignores_its_older_run_in_a_peers_snapshot(tmp_path: Path) -> None:
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, limits=LIMITS) as rig:
        cluster, folder = rig.cluster, rig.cluster.node(VICTIM).folder
        rig.db.put("key", b"old", w=3, timeout=30)
        take_snapshot(rig, tmp_path / "snapshot", "stopped")
        for stop in (cluster.kill, cluster.wipe):
            stop("n1")
            cluster.start("n1")
            rig.db.put("key", b"new", w=3, timeout=30)
        until(lambda: rig.total("partitions_unproven") == 0, what="the refill")
        rollbacks = cluster.log("n1").count("store_is_older")
        cluster.kill(VICTIM)
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "snapshot", folder)
        start_until_ready(rig)
        assert cluster.log("n1").count("store_is_older") == rollbacks
        assert rig.db.get("key", timeout=30) == b"new"

"""Tests bench/filled.py, which fills the stores of stopped nodes directly, on a real cluster."""

from __future__ import annotations

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

import kvclient
from bench.cluster import configured, serving
from bench.filled import fill
from kvclient.testing.ports import Ports
from kvnode.bench.workload import key_at
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Durability

pytestmark = pytest.mark.slow

KEYS = 5_000


@pytest.mark.long
def test_nodes_serve_directly_filled_stores_and_need_no_repair() -> None:
    with tempfile.TemporaryDirectory() as folder, closing(Ports(3)) as ports:
        settings = configured(3, ports.numbers[0], Durability.FSYNC)
        cluster = LocalCluster.create(Path(folder), settings)
        try:
            serving("first", cluster)
            assert cluster.stop() == 0
            fill(cluster, KEYS, 100, seed=1)
            serving("filled", cluster)
            with kvclient.Client(cluster.addresses, timeout=20) as db:
                db.wait_converged(20)
                found = db.get_many([key_at(number, 100) for number in range(KEYS)])
                assert {len(value or b"") for value in found} == {100}
                record = db.get_record(key_at(7, 100), explain=True)
            assert record is not None
            assert record.explain is not None
            assert {replica.vote for replica in record.explain.replicas} == {"000066696c6c6564:1"}
            assert all("alarm" not in node.log.read_text() for node in cluster.nodes.values())
        finally:
            cluster.stop()

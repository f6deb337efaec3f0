"""A keyspace with `max_bytes` and without eviction, on real processes."""

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until, wait_for_topology

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3")
FILLERS = {f"filler:{number}": bytes(1_000) for number in range(1_000)}


def test_a_limit_on_existing_data_holds_through_a_crash_until_keys_are_deleted(tmp_path):
    def is_full(node):
        with RespClient(cluster.node(node).address) as redis:
            return getattr(redis("SET probe v"), "code", None) == "OOM"

    with Cluster(3, directory=tmp_path / "cluster", links=False) as cluster:
        seeds = [cluster.node(node).address for node in NODES]
        with kvclient.Client(seeds, timeout=60) as db:
            db.create_keyspace("other")
            db.put_many(FILLERS, w=3)
            with db.lock("lock", ttl=600):
                db.alter_keyspace("default", max_bytes=10_000)
                wait_for_topology(db)
                until(lambda: all(map(is_full, NODES)), what="the count")
            for grow in (
                lambda: db.put("new", b"v"),
                lambda: db.put("new", bytes(1 << 20)),
                lambda: db.put_if("new", b"v", absent=True),
                lambda: db.incr("new"),
                lambda: db.collection("new").put("entry", b"v"),
            ):
                with pytest.raises(kvclient.StorageFull, match="keyspace default is full"):
                    grow()
            assert (db.get("new"), db.get("lock")) == (None, None)
            db.keyspace("other").put("new", b"v")

            backup = [str(tmp_path / "backup"), "--keyspace", "default", "--seeds", cluster.seeds]
            assert main(["backup", *backup]) == 0
            assert main(["restore", *backup, "--into", "copy"]) == 0
            with cluster.client(timeout=60) as fresh:
                assert fresh.keyspace("copy").get_many(FILLERS) == [*FILLERS.values()]
                wait_for_topology(fresh)
                assert fresh.topology.keyspaces["copy"].max_bytes == 10_000

            cluster.kill("n2")
            cluster.start("n2")
            until(lambda: is_full("n2"), what="a refusal after the restart")
            assert db.touch("filler:0", ttl=600)
            db.delete_many(FILLERS)
            until(lambda: not any(map(is_full, NODES)), what="free space")
            db.put("new", b"v")

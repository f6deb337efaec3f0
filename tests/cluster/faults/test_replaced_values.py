"""Real nodes return the space of large values that were overwritten, deleted or have expired."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest
import redis

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from tests.support.processes.disks import on_small_disks, used_mib
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

_MB = 1_000_000
_DISK_MIB = 200
_QUICK = "\n[limits]\ncleanup_grace_ms = 2000\n"


def value(number, size=2 * _MB):
    return random.Random(number).randbytes(size)


def connect(cluster, node="n1"):
    return redis.Redis.from_url(cluster.route().redis_url(node), socket_timeout=30)


def removed_parts(cluster, nodes=("n1", "n2", "n3")):
    return sum(cluster.metric(node, "kvnode_leftovers_removed_total") for node in nodes)


def reclaimable(cluster):
    return cluster.metric("n1", "kvnode_store_reclaimable_bytes")


@pytest.mark.long
@pytest.mark.root
def test_compact_frees_disks_that_the_values_of_one_key_have_filled(cluster, capfd):
    nodes = cluster(3, start=False, settings=_QUICK)
    host, port = nodes.local.addresses[0].split(":")
    with on_small_disks(nodes, _DISK_MIB), redis.Redis(host, int(port), retry=None) as db:
        nodes.start()
        nodes.wait_linked()
        with pytest.raises(redis.ResponseError, match="space"):
            for number in range(_DISK_MIB):
                db.set("report", value(number))
        assert db.delete("report") == 1
        assert main(["status", "--json", "--seeds", nodes.seeds]) == 0
        for node in json.loads(capfd.readouterr().out)["nodes"]:
            assert node["reclaimable_bytes"] > 100 * _MB

        assert main(["compact", "--seeds", nodes.seeds]) == 0

        assert max(used_mib(nodes.node(name).folder) for name in nodes.ids) < _DISK_MIB / 8

        def accepts_puts():
            with suppress(redis.OutOfMemoryError):
                return db.set("report", value(0))

        until(accepts_puts, within_s=10, what="a successful put")
        assert db.get("report") == value(0)


@pytest.mark.long
def test_parts_go_within_minutes_and_a_slow_reader_gets_an_error():
    with Cluster(3) as cluster, cluster.client(timeout=30) as db, connect(cluster) as cache:
        for number, key in enumerate(["kept", "deleted", "overwritten", "shrunk"]):
            cache.set(key, value(number))
        cache.set("expired", value(4), ex=30)
        cache.set("streamed", value(5, 24 * _MB))
        slow, quick = iter(db.get_pieces("streamed")), iter(db.get_pieces("streamed"))
        next(slow)
        first = next(quick)
        db.delete("deleted")
        cache.set("overwritten", value(6))
        db.put("shrunk", b"small")
        db.delete("streamed")
        assert first + b"".join(quick) == value(5, 24 * _MB)

        def is_reclaimed():
            cluster.advance(30)
            return removed_parts(cluster) >= 32 and reclaimable(cluster) < _MB

        until(is_reclaimed, within_s=90, what="the removal of the parts")
        with pytest.raises(kvclient.Unavailable, match="replaced"):
            list(slow)
        assert db.get_many(["kept", "overwritten", "shrunk"]) == [value(0), value(6), b"small"]


@pytest.mark.long
def test_parts_stay_while_a_replica_that_has_their_manifest_is_down(capfd):
    with Cluster(3, settings=_QUICK) as cluster, cluster.client() as db, connect(cluster) as cache:
        cache.set("report", value(0))
        db.wait_converged()
        cluster.kill("n3")
        cache.set("report", value(1))

        main(["compact", "n1", "--seeds", cluster.seeds])
        assert "2.0 MB of replaced large values remain" in capfd.readouterr().err
        assert removed_parts(cluster, ["n1", "n2"]) == 0
        assert reclaimable(cluster) < _MB

        cluster.restart("n1")
        cluster.start("n3")
        db.wait_converged()
        assert main(["compact", "--seeds", cluster.seeds]) == 0
        assert "remain" not in capfd.readouterr().err
        assert removed_parts(cluster) > 0
        with connect(cluster, "n3") as other:
            assert other.get("report") == value(1)


def test_a_backup_leaves_out_the_parts_of_replaced_values(tmp_path, capfd):
    with Cluster(1) as cluster, connect(cluster) as cache:
        for number in range(5):
            cache.set("report", value(number))

        assert main(["backup", str(tmp_path), "--seeds", cluster.seeds]) == 0

        assert " 2.0 MB written" in capfd.readouterr().out
        assert main(["restore", str(tmp_path), "--into", "copy", "--seeds", cluster.seeds]) == 0
        with cluster.client() as db:
            assert db.keyspace("copy").get("report") == value(4)

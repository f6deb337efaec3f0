"""A node that has missed the creation or the flush of a keyspace serves no call on it."""

import pytest
import redis

import kvclient
from kvclient._calls.scan_pages import restore_page
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from tests.support.processes.cluster_state import wait_noticed
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow


def restore(db, keyspace, entry):
    request = pb.RestoreRequest(keyspace=keyspace, entries=[entry])
    db._connection.call(
        lambda cluster, left_s: restore_page(cluster, request, left_s), None, name="restore"
    )


def test_a_new_keyspace_is_usable_while_a_node_is_cut_off():
    names = [f"k{number}" for number in range(20)]
    with Cluster(3) as cluster, cluster.client(timeout=30) as db:
        db.put_many(dict.fromkeys(names, b"v"))
        saved = db._connection.page(pb.ListRequest(what=pb.LIST_RECORDS), None).entries
        cluster.isolate("n3")  # The client still reaches it.
        db.create_keyspace("new")
        new = db.keyspace("new")

        for entry in saved:
            restore(db, "new", entry)
        assert new.count() == len(saved)
        for name in names:
            new.hash(f"hash {name}")["field"] = b"v"
            assert new.hash(f"hash {name}")["field"] == b"v"
            assert list(new.collection(name).range()) == []

        with pytest.raises(kvclient.UnknownKeyspace):
            db.keyspace("never").count()


def test_a_client_whose_seed_is_cut_off_knows_a_new_keyspace(monkeypatch):
    monkeypatch.setattr("kvclient._transport.cluster_connection.CUT_OFF_SEED_S", 10)
    with Cluster(3) as cluster, cluster.client(timeout=30) as db:
        cluster.isolate("n3")
        majority = frozenset({"n1", "n2"})
        wait_noticed(cluster, {"n1": majority, "n2": majority, "n3": frozenset({"n3"})})
        db.create_keyspace("new")
        db.keyspace("new").put("k", b"v")

        with kvclient.Client(cluster.seeds.split(",")[2], timeout=30) as late:
            assert "new" in late.topology.keyspaces  # A backup saves the keyspaces listed here.
            assert list(late.keyspace("new").keys()) == [b"k"]


def recreate(db, cluster):
    db.drop_keyspace("space")
    db.create_keyspace("space", r=1, w=1)


def flush(db, cluster):
    host, port = cluster.seeds.split(",")[0].rsplit(":", 1)
    with redis.Redis(host, int(port)) as connection:
        connection.execute_command("SELECT", "space")
        connection.flushdb()


@pytest.mark.long
@pytest.mark.parametrize("replace", [recreate, flush])
def test_a_node_that_has_missed_a_drop_or_flush_does_not_serve_the_old_data(replace):
    names = [f"k{number}" for number in range(scaled(10, soak=200))]
    with Cluster(3) as cluster, cluster.client(timeout=30) as db, cluster.client() as admin:
        db.create_keyspace("space", r=1, w=1)  # One node is enough for a read or a write.
        space = db.keyspace("space")
        space.put_many(dict.fromkeys(names, b"old"))
        for name in names:
            space.collection(name).put("entry", b"old")
            space.hash(f"hash {name}")["field"] = b"old"
        db.wait_converged(60)
        cluster.isolate("n3")  # The client still reaches it.
        before = db.topology.generations["space"]
        replace(admin, cluster)
        until(lambda: db.topology.generations.get("space", 0) > before)  # It sends no request.

        for name in names:
            assert space.get(name) is None
            assert list(space.collection(name).range()) == []
            assert space.hash(f"hash {name}").get("field") is None
            assert space.put(name, b"new").acked_by != ("n3",)
            space.put(f"large {name}", b"new" * 100_000)  # This takes the bulk stream.

        cluster.heal()
        db.wait_converged(60)
        assert space.get_many(names, r=3) == [b"new"] * len(names)
        assert space.count(prefix="large ") == len(names)

"""A delete that names a collection instead of a key raises, through every interface."""

from __future__ import annotations

import grpc
import pytest

import kvclient
from kvproto import kv_pb2
from kvproto.kv_pb2_grpc import KVStub

pytestmark = pytest.mark.slow


def test_deleting_a_collection_by_name_raises_and_keeps_its_entries(trio):
    with trio.client() as db:
        orders = db.collection("orders:ada")
        orders.put("1", b"figs", w=3)
        for delete in (db.delete, db.__delitem__, db.as_json().delete):
            with pytest.raises(kvclient.WrongType) as refused:
                delete("orders:ada")
            assert refused.value.outcome == "not applied"
        db.put("other", b"v")
        with pytest.raises(kvclient.PartialFailure) as failure:
            db.delete_many(["other", "orders:ada"])
        ((key, error),) = failure.value.errors.items()
        assert (key, type(error)) == ("orders:ada", kvclient.WrongType)
        assert (db.get("other"), orders.get("1")) == (None, b"figs")

        db.put("orders:ada", b"a key of the same name")
        db.delete("orders:ada")
        assert (db.get("orders:ada"), orders.get("1")) == (None, b"figs")
        orders.clear()
        db.delete("orders:ada")


def test_a_typed_key_can_be_deleted_twice(trio):
    with trio.client() as db:
        db.hash("profile").put("name", b"ada")
        db.delete("profile")
        db.delete("profile")
        assert not db.hash("profile").exists()


def test_a_node_without_a_replica_refuses_the_unary_delete_too(trio):
    with trio.client() as db:
        db.create_keyspace("one", n=1, r=1, w=1)
        db.wait_converged()
        db.keyspace("one").collection("room").put("1", b"hello")
    for name in ("n1", "n2", "n3"):
        with trio.channel(name) as channel, pytest.raises(grpc.RpcError) as refused:
            KVStub(channel).Delete(kv_pb2.DeleteRequest(keyspace="one", key=b"room"))
        trailer = dict(refused.value.trailing_metadata())["kvnode-failure-bin"]
        assert kv_pb2.Failure.FromString(trailer).reason == "is_collection"

"""`run_commands` and the gRPC call behind it, on a cluster with users."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from tests.support.callers import KV, PASSWORD, Caller, client_of
from tests.support.nodes import wait_for_topology

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def secured() -> Iterator[Cluster]:
    with Cluster(3, links=False, is_secured=True) as cluster, cluster.client(timeout=30) as db:
        rights = [Right("read", "default", "ann:"), Right("write", "default", "ann:")]
        db.create_user("ann", password=PASSWORD, rights=rights)
        wait_for_topology(db)
        yield cluster


@pytest.fixture
def db(secured) -> Iterator[kvclient.Client]:
    with secured.client(timeout=30) as client:
        yield client


def test_replies_and_errors_become_python_values(db):
    commands = [("SADD", "s", "a", 1), ("SCARD", "s"), ("SET", "k", 1.5), ("MGET", "k", "none")]
    assert db.run_commands(commands) == [2, 2, "OK", [b"1.5", None]]
    assert db.run_commands([]) == []
    for call in (lambda: db.get("s"), lambda: db.run_commands([("SADD", "k", "a")])):
        with pytest.raises(kvclient.WrongType, match=r"^wrong type: "):
            call()
    with pytest.raises(kvclient.PartialFailure, match="1 of 2 commands failed") as failure:
        db.run_commands([("INCR", "k"), ("INCR", "n")])
    assert isinstance(failure.value.results[0], kvclient.InvalidRequest)
    assert (failure.value.results[1], failure.value.retry_safe) == (1, False)
    with pytest.raises(kvclient.UnknownKeyspace):
        db.keyspace("nowhere").run_commands([("GET", "k")])


def test_commands_have_the_rights_of_their_caller(secured):
    with client_of(secured, "ann") as ann:
        assert ann.run_commands([("SADD", "ann:s", "a")]) == [1]
        for command in (("SADD", "bob:s", "a"), ("SCARD", "bob:s"), ("DEL", "ann:s", "bob:s")):
            with pytest.raises(kvclient.PermissionDenied, match="ann may not"):
                ann.run_commands([command])
        assert ann.run_commands([("KEYS", "ann:*")]) == [[b"ann:s"]]


def test_any_grpc_client_can_make_the_call(secured):
    commands = [pb.Command(arguments=[b"SADD", key, b"a"]) for key in (b"ann:grpc", b"bob:grpc")]
    with Caller(secured, "ann") as caller:
        reply = caller.call(KV + "Commands", pb.CommandsRequest(id=5, commands=commands))
    response = reply.parsed(pb.CommandsResponse)
    added, denied = response.replies
    assert (response.id, added.integer) == (5, 1)
    assert (denied.error.code, denied.error.cause) == ("NOPERM", pb.PERMISSION_DENIED)

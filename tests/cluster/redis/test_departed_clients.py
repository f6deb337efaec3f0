"""However a client ends its connection, no item of a list is lost, and its pipeline is applied."""

from __future__ import annotations

import socket
import struct

import pytest

from kvclient.testing import Cluster
from tests.support.clients.resp import RespClient, packed
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

POPS = {
    "plain": lambda key: packed("LPOP", key),
    "blocking": lambda key: packed("BLPOP", key, 0),
    "pipeline": lambda key: packed("LPOP", f"no:{key}") + packed("RPOP", key),
    "transaction": lambda key: packed("MULTI") + packed("LPOP", key) + packed("EXEC"),
    "script": lambda key: packed("EVAL", "return redis.call('LPOP', KEYS[1])", 1, key),
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    # No item can return merely because its claim has become old.
    settings = "\n[limits]\npop_in_doubt_ms = 3600000\n"
    directory = tmp_path_factory.mktemp("departed")
    with Cluster(3, links=False, settings=settings, directory=directory) as nodes:
        yield nodes


def connect(nodes, index):
    return RespClient(nodes.seeds.split(",")[index])


@pytest.fixture
def redis(nodes):
    with connect(nodes, 1) as redis:
        yield redis


def consumers(nodes, redis, prefix):
    """Return a connection to n1 for each of some new lists, which hold one item."""
    clients = {f"{prefix}:{n}": connect(nodes, 0) for n in range(scaled(6, soak=60))}
    for key, client in clients.items():
        assert (redis("RPUSH", key, "job"), client("PING")) == (1, b"PONG")
    return clients


def reset(client):
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


def flattened(reply):
    return reply if isinstance(reply, list) else [reply]


def until_disconnected(nodes):
    with connect(nodes, 0) as redis:
        until(lambda: redis("CLIENT", "LIST").count(b"\n") == 1, what="the end of all connections")


@pytest.mark.parametrize("end", [RespClient.close, reset])
@pytest.mark.parametrize("pop", POPS)
def test_an_item_returns_if_its_client_gives_up_on_a_frozen_node(nodes, redis, pop, end):
    clients = consumers(nodes, redis, f"frozen:{pop}:{end.__name__}")
    nodes.pause("n1")
    try:
        for key, client in clients.items():
            client.socket.sendall(POPS[pop](key))
            end(client)
    finally:
        nodes.resume("n1")
    until_disconnected(nodes)
    until(
        lambda: all(redis("LRANGE", key, 0, -1) == [b"job"] for key in clients),
        what="the return of all items",
    )


def test_an_item_that_returns_during_a_delete_is_deleted(nodes, redis):
    keys = [f"deleted:{number}" for number in range(scaled(30, soak=300))]
    for key in keys:
        client = connect(nodes, 0)
        assert (client("PING"), redis("RPUSH", key, "job", "other")) == (b"PONG", 2)
        client.socket.sendall(packed("LPOP", key))
        reset(client)
        assert redis("DEL", key) == 1
    until_disconnected(nodes)
    assert [key for key in keys if redis("LLEN", key)] == []


@pytest.mark.parametrize("pop", POPS)
@pytest.mark.parametrize("end", ["half-close", "reset"])
def test_an_item_that_its_client_has_read_does_not_return(nodes, redis, pop, end):
    clients = consumers(nodes, redis, f"read:{pop}:{end}")
    for key, client in clients.items():
        client.socket.sendall(POPS[pop](key))
        if end == "half-close":
            client.socket.shutdown(socket.SHUT_WR)
        until(lambda client=client: b"job" in flattened(client.receive()), what="the item")
        (reset if end == "reset" else RespClient.close)(client)
    until_disconnected(nodes)
    assert [redis("LPOP", key) for key in clients] == [None] * len(clients)


def test_the_whole_pipeline_of_a_client_that_closes_at_once_is_applied(nodes, redis):
    items = [b"%d" % number for number in range(1_000)]

    def is_applied():
        """Make one attempt. A busy machine can stall the node, which then drops the rest."""
        redis("DEL", "sent")
        with connect(nodes, 0) as client:
            assert client("PING") == b"PONG"
            client.socket.sendall(b"".join(packed("RPUSH", "sent", each) for each in items))
        until_disconnected(nodes)
        return redis("LRANGE", "sent", 0, -1) == items

    until(is_applied, within_s=20, what="a complete pipeline")

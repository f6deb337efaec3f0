"""PUBSUB NUMSUB gives the cluster's total, whether or not the client adds up the nodes' replies."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvnode.redis.commands import subscriber_counts
from kvnode.redis.commands.subscriber_counts import FORGET_S, renew_cluster_clients
from kvnode.redis.state.session import ClusterClients
from kvnode.redis.typed.homes import serve
from tests.unit.core.builders import topology
from tests.unit.redis.builders import on_a_node


async def with_peer(site):
    """Return the host of a peer. It and the node have one subscriber each, and n3 is silent."""
    host = site.redis.host
    host.spawn = list  # Nothing here waits.
    peer = replace(host, cluster_clients=ClusterClients(), sessions={})

    def call(node, request, _timeout_s, **_):
        yield from ()
        responses = [b""]
        if node == 2:
            serve(peer, request, responses.append, bool)
        return responses[-1]

    host.neighbours = SimpleNamespace(call=call)
    for number in (2, 3):
        site.node.coordinator.on_peer_up(number)
    await site.connect(host="127.0.0.9").pipeline("SUBSCRIBE c", "SSUBSCRIBE s")
    return peer


@pytest.mark.parametrize("slot_map", ["SLOTS", "SHARDS", "NODES"])
@pytest.mark.site(topology(3))
async def test_only_the_connections_of_a_cluster_client_get_the_count_of_one_node(site, slot_map):
    await with_peer(site)
    same, library, machine = site.connect(), site.connect(), site.connect(host="127.0.0.2")
    await library("CLIENT SETINFO LIB-NAME other")
    assert await same("PUBSUB SHARDNUMSUB c s") == [b"c", 0, b"s", 2]
    await site.connect()("CLUSTER", slot_map)
    counts = [(await each("PUBSUB NUMSUB c"))[1] for each in (same, library, machine)]
    assert counts == [1, 2, 2]


@pytest.mark.site(topology(3))
async def test_peers_remember_a_cluster_client_until_it_has_left(site, monkeypatch):
    peer, host, redis = await with_peer(site), site.redis.host, site.connect()
    monkeypatch.setattr(subscriber_counts, "monotonic", lambda: now)
    now = 0
    await redis("CLUSTER SLOTS")
    now += 2 * FORGET_S
    renew_cluster_clients(host)
    host.cluster_clients = ClusterClients()  # The node has restarted.
    assert await redis("PUBSUB NUMSUB c") == [b"c", 1]
    now += FORGET_S
    renew_cluster_clients(peer)
    assert await redis("PUBSUB NUMSUB c") == [b"c", 2]


def test_a_further_origin_replaces_the_oldest(monkeypatch):
    async def test(site):
        await with_peer(site)
        clients = site.connect(), site.connect(host="127.0.0.2")
        for each in clients:
            await each("CLUSTER SLOTS")
        assert [(await each("PUBSUB NUMSUB c"))[1] for each in clients] == [2, 1]

    monkeypatch.setattr(subscriber_counts, "ORIGINS_MAX", 1)
    on_a_node(test, topology(3))

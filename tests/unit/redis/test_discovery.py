"""SENTINEL, ROLE and CLUSTER: which nodes a node offers to clients, and in which form."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from redis.crc import key_slot

from kvnode.core.ring.topology import Keyspace, MemberState
from kvnode.redis.cluster.discovery import SWITCH_POLLS
from tests.unit.core.builders import topology
from tests.unit.redis.builders import on_a_node

ADDRESS = "SENTINEL get-master-addr-by-name mymaster"
ITSELF = [b"127.0.0.1", b"7001"]


def cluster_of(count=3, *, r=2, w=2, **changes):
    """Return a topology. A keyword such as n2 holds changes to that member."""
    plain = topology(count, keyspaces=[Keyspace(name="default", n=min(3, count), r=r, w=w)])
    return replace(plain, members=tuple(replace(m, **changes.get(m.id, {})) for m in plain.members))


def linked(site, *peers):
    """Connect the node to these peers, by default to all, and return a client's connection."""
    for number in peers or range(2, len(site.node.topology.members) + 1):
        site.node.coordinator.on_peer_up(number)
    return site.connect()


def fields(reply):
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


async def flags_by_port(redis, kind):
    described = map(fields, await redis(f"SENTINEL {kind} mymaster"))
    return {int(each[b"port"]): set(each[b"flags"].decode().split(",")) for each in described}


async def slots_by_port(redis):
    return {node[1]: (first, last) for first, last, node in await redis("CLUSTER SLOTS")}


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.site(cluster_of())
async def test_sentinel_names_the_asked_node_under_both_service_names(site, protocol):
    redis = linked(site)
    await redis("HELLO", protocol)
    listed = await redis("SENTINEL MASTERS")
    assert {type(each) for each in listed} == {dict if protocol == 3 else list}
    for name, entry in zip((b"test", b"mymaster"), listed, strict=True):
        assert await redis("sentinel", "get-master-addr-by-name", name) == ITSELF
        assert await redis("SENTINEL", "MASTER", name) == entry
        assert fields(entry).items() >= {
            (b"name", name), (b"ip", b"127.0.0.1"), (b"port", b"7001"), (b"flags", b"master"),
            (b"num-other-sentinels", b"2"), (b"runid", await redis("SENTINEL MYID")),
        }  # fmt: skip
    assert await redis("ROLE") == [b"master", 0, []]
    assert await redis("SENTINEL CKQUORUM test") == b"OK 3 usable Sentinels"


async def test_an_unknown_service_name_gets_no_address_and_an_error_with_the_valid_names(site):
    redis = site.connect()
    assert await redis("SENTINEL", "get-master-addr-by-name", b"\xff") is None
    assert redis.written == b"*-1\r\n"
    for kind in ("MASTER", "REPLICAS", "SLAVES", "SENTINELS", "CKQUORUM"):
        error = await redis("SENTINEL", kind, "other")
        assert error.text == "ERR No such master with that name; use test or mymaster"


def test_members_that_are_down_suspected_or_leaving_are_flagged_and_get_no_slots():
    async def test(site):
        redis = linked(site, 2, 3, 5, 6)
        site.node.coordinator.on_peer_suspect(3)
        assert await slots_by_port(redis) == {
            7001: (0, 5460), 7002: (5461, 10921), 7006: (10922, 16383),
        }  # fmt: skip
        assert await redis("SENTINEL SLAVES test") == await redis("SENTINEL REPLICAS test")
        assert await flags_by_port(redis, "REPLICAS") == {
            7002: {"slave"},
            7003: {"slave", "s_down"},
            7004: {"slave", "s_down", "disconnected"},
            7005: {"slave", "s_down"},
            7006: {"slave"},
        }
        sentinels = await flags_by_port(redis, "SENTINELS")
        assert [port for port in sentinels if sentinels[port] == {"sentinel"}] == [7002, 7005, 7006]
        lines = (await redis("CLUSTER NODES")).decode().splitlines()
        assert [line.split(" ", 1)[1] for line in lines] == [
            "127.0.0.1:7001@7001 myself,master - 0 0 1 connected 0-5460",
            "127.0.0.1:7002@7002 master - 0 0 2 connected 5461-10921",
            "127.0.0.1:7003@7003 master,fail? - 0 0 3 connected",
            "127.0.0.1:7004@7004 master,fail - 0 0 4 disconnected",
            "127.0.0.1:7005@7005 master - 0 0 5 connected",
            "127.0.0.1:7006@7006 master - 0 0 6 connected 10922-16383",
        ]
        ids = [line.split()[0] for line in lines]
        assert len(set(ids)) == 6 and {len(each) for each in ids} == {40}
        assert await redis("CLUSTER MYID") == ids[0].encode()
        info = set((await redis("CLUSTER INFO")).decode().split("\r\n"))
        assert info >= {"cluster_state:ok", "cluster_known_nodes:6", "cluster_size:3"}

    states = {"n5": {"state": MemberState.LEAVING}, "n6": {"state": MemberState.JOINING}}
    on_a_node(test, cluster_of(6, **states))


@pytest.mark.parametrize("count", [1, 2, 7, 50])
def test_slots_and_shards_cover_every_slot_once_and_evenly(count):
    async def test(site):
        redis = linked(site)
        slots = await redis("CLUSTER SLOTS")
        assert [n for first, last, _ in slots for n in range(first, last + 1)] == [*range(16_384)]
        assert {last + 1 - first - 16_384 // count for first, last, _ in slots} <= {0, 1}
        shards = map(fields, await redis("CLUSTER SHARDS"))
        for (first, last, node), shard in zip(slots, shards, strict=True):
            (described,) = map(fields, shard[b"nodes"])
            assert shard[b"slots"] == [first, last]
            assert [described[name] for name in (b"endpoint", b"port", b"id")] == node[:3]

    on_a_node(test, cluster_of(count, r=1, w=1))


@pytest.mark.site(cluster_of(n1={"address": "[::1]:7001"}, n2={"address": "localhost:7002"}))
async def test_host_names_are_passed_on_and_ipv6_addresses_lose_their_brackets(site):
    redis = linked(site)
    assert await redis(ADDRESS) == [b"::1", b"7001"]
    hosts = [node[0] for _, _, node in await redis("CLUSTER SLOTS")]
    assert hosts == [b"::1", b"localhost", b"127.0.0.1"]
    assert b" ::1:7001@7001 " in await redis("CLUSTER NODES")


@pytest.mark.parametrize("trouble", ["stopping", "leaving", "clock"])
def test_a_node_that_should_get_no_clients_names_another(trouble):
    async def test(site):
        redis = linked(site)
        if trouble == "stopping":
            site.clients.drain()
        site.node.why_clock_is_off = "the clock is wrong" if trouble == "clock" else ""
        assert await redis(ADDRESS) == [b"127.0.0.1", b"7003"]
        assert set(await slots_by_port(redis)) == {7002, 7003}
        assert await flags_by_port(redis, "REPLICAS") == {
            7001: {"slave", "s_down"}, 7002: {"slave"},
        }  # fmt: skip

    state = MemberState.LEAVING if trouble == "leaving" else MemberState.JOINED
    on_a_node(test, cluster_of(n1={"state": state}))


@pytest.mark.site(cluster_of(n1={"state": MemberState.LEAVING}))
async def test_a_leaving_node_names_itself_while_it_suspects_all_others(site):
    redis = linked(site)
    for number in (2, 3):
        site.node.coordinator.on_peer_suspect(number)
    assert await redis(ADDRESS) == ITSELF


@pytest.mark.site(cluster_of())
async def test_a_node_that_is_cut_off_offers_no_node(site):
    redis = site.connect()
    why = "this node reaches only 1 of 3 nodes, itself included; ask another node"
    for asked in (ADDRESS, "SENTINEL MASTERS", "SENTINEL MASTER test"):
        assert (await redis(asked)).text == f"ERR {why}"
    for asked in ("CLUSTER SLOTS", "CLUSTER SHARDS"):
        assert (await redis(asked)).text == f"CLUSTERDOWN {why}"
    assert (await redis("SENTINEL CKQUORUM test")).code == "NOQUORUM"
    assert (await redis("CLUSTER INFO")).startswith(b"cluster_state:fail\r\n")


@pytest.mark.parametrize(("count", "r", "w", "peers"), [(3, 1, 1, 0), (3, 1, 3, 1), (5, 2, 2, 1)])
def test_a_node_with_a_majority_or_with_its_quorums_is_not_cut_off(count, r, w, peers):
    async def test(site):
        redis = linked(site, 2) if peers else site.connect()
        assert await redis(ADDRESS) == ITSELF

    on_a_node(test, cluster_of(count, r=r, w=w))


@pytest.mark.parametrize("was_asked", [False, True])
@pytest.mark.site(cluster_of())
async def test_a_node_that_gets_cut_off_closes_connections_once_if_it_had_named_itself(
    site, was_asked
):
    redis = linked(site)
    if was_asked:
        await redis(ADDRESS)
    for number in (2, 3):
        assert not redis.is_closed
        site.node.coordinator.on_peer_down(number)
        site.redis.host.discovery.check(site.redis.end_connections)
    assert redis.is_closed == was_asked
    later = site.connect()
    site.redis.host.discovery.check(site.redis.end_connections)
    assert not later.is_closed


async def test_keyslot_agrees_with_redis_py_on_hash_tags(site):
    redis = site.connect()
    assert await redis("CLUSTER KEYSLOT 123456789") == 0x31C3
    for key in (b"", b"{a}b", b"b{a}{c}", b"{}{a}", b"{{a}}", b"{a", b"a}", b"}{a}", b"\xff"):
        assert await redis("CLUSTER", "KEYSLOT", key) == key_slot(key), key


async def test_readonly_readwrite_and_asking_do_not_affect_writes(site):
    replies = await site.connect().pipeline("READONLY", "SET k v", "ASKING", "READWRITE")
    assert replies == [b"OK"] * 4


@pytest.mark.site(cluster_of())
async def test_a_lost_member_is_announced_once_and_a_brief_loss_is_not(site):
    redis, host = linked(site), site.redis.host
    await redis("SUBSCRIBE +switch-master")

    def poll(times):
        for _ in range(times):
            host.discovery.announce_switches(host.broker.publish_locally)

    for peer, polls in ((2, SWITCH_POLLS - 1), (3, 3 * SWITCH_POLLS)):
        poll(1)
        site.node.coordinator.on_peer_down(peer)
        poll(polls)
        site.node.coordinator.on_peer_up(peer)
    for name in (b"test", b"mymaster"):
        assert (await redis.receive())[2] == name + b" 127.0.0.1 7003 127.0.0.1 7001"
    assert await redis("PING") == [b"pong", b""]


@pytest.mark.site(cluster_of())
async def test_a_stopping_node_closes_the_connections_of_sentinel_clients_between_their_uses(site):
    idle, busy = linked(site), site.connect()
    assert await idle(ADDRESS) == ITSELF
    assert await busy.pipeline("MULTI", "ECHO hello") == [b"OK", b"QUEUED"]
    stop = asyncio.create_task(site.redis.see_off(60))
    with pytest.raises(ConnectionError):
        await idle.receive()
    site.redis.poll()
    assert await site.connect()(ADDRESS) == [b"127.0.0.1", b"7003"]
    assert await busy("EXEC") == [b"hello"]
    await stop
    assert busy.is_closed

"""Redis commands on the only node of a region, while the other region is away."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.homes import replicas_of, serve
from kvnode.redis.typed.sweeps import check
from kvnode.redis.values import rewrites
from kvnode.redis.values.stored import Update
from kvnode.runtime.clients.requests import Decision, WriteResult
from kvproto.formats.conditional import Verdict
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.peer_pb2 import HomeRequest, HomeResponse
from kvproto.policy.command_retries import digest_of
from tests.unit.core.builders import regional_topology
from tests.unit.redis.builders import PATIENT, fails
from tests.unit.redis.grpc_streams import talking

TOPOLOGY = regional_topology({"eu": 1, "us": 3}, home="us")
REMOTE = (2, 3, 4)
pytestmark = pytest.mark.site(TOPOLOGY, **PATIENT)

REPLIES = {
    "SET s v EX 1000": b"OK", "GET s": b"v", "PERSIST s": 1, "TTL s": -1, "MSET a 1 b 2": b"OK",
    "MGET a b": [b"1", b"2"], "DEL a b": 2, "INCRBY n 5": 5, "DECR n": 4, "EXPIRE n 1000 NX": 1,
    "HSET h f 1 g 2": 2, "HINCRBY h f 2": 3, "HDEL h g": 1, "HGETALL h": [b"f", b"3"],
    "EXPIRE h 1000": 1, "SADD t x y": 2, "SREM t x": 1, "SMEMBERS t": [b"y"], "SCARD t": 1,
    "ZADD z 1 x 2 y": 2, "ZRANK z y": 1, "ZREM z x": 1, "ZRANGE z 0 -1": [b"y"],
    "ZREMRANGEBYSCORE z 0 9": 1, "DEL z": 0, "KEYS h*": [b"h"], "DBSIZE": 4,
    "SENTINEL get-master-addr-by-name mymaster": [b"127.0.0.1", b"7001"],
    "SENTINEL SENTINELS mymaster": [],
}  # fmt: skip


def lose_link(site, *, is_noticed=True):
    """Let the other region's nodes connect, and then never respond."""
    for number in REMOTE:
        site.node.coordinator.on_peer_up(number)
        if is_noticed:
            site.node.coordinator.on_peer_down(number)


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_ordinary_commands_do_not_need_the_other_region(site, is_noticed):
    lose_link(site, is_noticed=is_noticed)
    redis = site.connect()
    assert {command: await redis(command) for command in REPLIES} == REPLIES
    assert site.node.latches.without_majority == 0


async def test_a_grpc_request_chooses_its_level_and_is_global_if_it_names_nothing(site):
    lose_link(site)
    async with talking(site) as talk:
        for fields in ({}, {"consistency": "each"}, {"region": "us"}):
            assert "NOREPLICAS" in str(await talk("HSET h f v", **fields))
        await talk("HSET h g v", region="eu")
        assert "must be local" in (await talk("GET k", consistency="all")).failure.message
    assert await site.connect()("HKEYS h") == [b"g"]


async def test_a_local_pop_by_name_does_not_wait_and_removes_only_the_value_that_was_read(site):
    lose_link(site, is_noticed=False)
    now = site.redis.host.wall_ms() << LOGICAL_BITS
    async with talking(site) as talk:
        await talk("HSET h f new", region="eu")
        for known, count in ((b"old", 0), (b"new", 1)):
            attempt = {"call_id": known.ljust(8), "began": now, "known_digest": digest_of(known)}
            until = now + (20_000 << LOGICAL_BITS)
            response = await talk("HDEL h f", region="eu", until=until, attempt=attempt)
            assert response.replies[0].integer == count


async def test_cleanup_waits_for_the_other_region(site):
    lose_link(site)
    with pytest.raises(CommandError, match="NOREPLICAS"):
        await site.run_steps(check(node_session(site.redis.host, "default"), b"h", 0))


def test_homes_are_in_the_home_region_first():
    assert {replicas_of(TOPOLOGY, "default", b"%d" % key)[-1] for key in range(20)} == {1}


@pytest.mark.parametrize("command", ["RPUSH k v", "LLEN k", "XADD k * f v"])
async def test_a_home_includes_the_region_of_its_caller(site, command):
    def call(_node, data, _timeout_s):
        """Swap the roles: this node serves the call, for a caller in the region that it loses."""
        request, response = HomeRequest.FromString(data), asyncio.Future()
        assert request.region == "eu"
        request.region = "us"
        lose_link(site)
        serve(site.redis.host, request.SerializeToString(), response.set_result, bool)
        responses.append(HomeResponse.FromString(data := (yield asyncio.wait_for(response, None))))
        return data

    responses = []
    lose_link(site, is_noticed=False)
    site.redis.host.neighbours = SimpleNamespace(
        call=call, notify=lambda *_: None, has_just_responded=lambda _: True
    )
    assert not fails(await site.connect()(command)), "the caller's own replica is the last home"
    assert {each.code for each in responses} == {"NOREPLICAS"}
    assert "read quorum not met" in responses[0].message


async def test_a_write_under_a_lease_is_repeated_in_a_region_that_its_majority_has_left_out(site):
    session = node_session(site.redis.host, "default")
    seen = Decision(Verdict.UNSUITABLE, 1, b"5", 0, b"")
    steps = rewrites._write(session, rewrites.Target(b"k"), seen, Update(b"text"), 2)
    (first,) = next(steps)
    assert (first.consistency, first.w) == ("global", 3)
    assert steps.send([WriteResult(b"", 2, REMOTE, b"")]) == [first._replace(consistency="", w=0)]

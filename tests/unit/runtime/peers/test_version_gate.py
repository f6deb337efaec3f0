"""Peers of a release before 0.9.0 are refused, and the node that was started later exits."""

import struct
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.ring.features import CURRENT_LEVEL, FeatureLevel
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.remembered_levels import LEVELS
from kvnode.runtime.peers.version_gate import VersionGate, level_of
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import encode_topology
from kvproto import peer_pb2
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import Site, node
from tests.unit.runtime.peers.builders import hello, linked, newer, next_response, start
from tests.unit.runtime.peers.link_rig import Rig

NOW_MS = 1_800_000_000_000


def outdated(uptime_s):
    claimed_ms = NOW_MS - int(1_000 * uptime_s)
    return peer_pb2.Hello(feature_level=7, wall_ms=NOW_MS, claimed_ms=claimed_ms)


def who_exits(own_uptime_s, theirs, *, peer="n2", cluster=None):
    failures, times = [], iter([0, int(1e6 * own_uptime_s)])
    gate = VersionGate(node(cluster), fail=failures.append, now_us=times.__next__)
    refusal = gate.refuse(peer, theirs)
    assert peer in refusal.why and "0.9.0" in refusal.why
    assert all(str(failure) == refusal.why for failure in failures)
    return ["this node"] * len(failures) + ["the peer"] * refusal.is_final


@pytest.mark.parametrize(
    ("own_uptime_s", "peer_uptime_s", "exits"),
    [
        pytest.param(0.1, 3_600, ["this node"], id="started in an old cluster"),
        pytest.param(3_600, 0.1, ["the peer"], id="the peer was started in this cluster"),
        pytest.param(2, 0.1, ["the peer"], id="both have just started"),
        pytest.param(60, 3_600, [], id="they meet after a network partition"),
        pytest.param(60, -5, [], id="the peer's clock was set back"),
    ],
)
def test_only_a_node_that_was_started_later_exits(own_uptime_s, peer_uptime_s, exits):
    assert who_exits(own_uptime_s, outdated(peer_uptime_s)) == exits


def test_outdated_process_that_is_no_member_does_not_stop_a_starting_node():
    assert who_exits(0.1, outdated(3_600), peer="n9") == []


def test_refusal_by_an_outdated_member_stops_only_a_joining_node():
    refusal = peer_pb2.Hello(feature_level=7, refused=True, final=True)
    assert who_exits(0.1, refusal) == []
    assert who_exits(0.1, refusal, cluster=replace(topology(), epoch=PLANNED_EPOCH)) == [
        "this node"
    ]


@pytest.mark.parametrize("level", range(9))
async def test_hello_of_an_outdated_peer_is_refused_and_changes_nothing(level):
    async with Site() as site:
        written = site.engine.written
        first = hello(epoch=2, wall_ms=NOW_MS, claimed_ms=NOW_MS)
        first.hello.feature_level = level
        first.topology.CopyFrom(encode_topology(newer()))
        talk = site.open("Peer/Link")
        site.local.versions._started_us -= 1_000_000
        await talk.send(first)
        answer = (await next_response(talk)).hello
        assert (answer.refused, answer.final) == (True, True)
        assert "0.9.0" in answer.reason
        assert (site.engine.written, site.local.topology.epoch) == (written, 1)
        assert not site.pump.failed.done()
        await linked(site)


async def test_outdated_peer_is_not_sent_the_topology():
    async with Site(newer()) as site:
        first = hello("n9")
        first.hello.feature_level = 7
        talk = site.open("Peer/Link")
        await talk.send(first)
        assert not (await next_response(talk)).HasField("topology")


async def test_node_that_dials_a_running_outdated_peer_exits_and_keeps_its_start_number():
    async with Rig(starts=False) as rig:
        stored = rig.driven.engine.multi_get(Family.META, [b"start"])
        rig.other.hello.MergeFrom(outdated(3_600))
        await rig.other.server.start()
        with pytest.raises(ServeError, match=r"n2 .* 0\.9\.0"):
            await rig.driven.pump.failed
        assert not rig.peer.is_up
        assert rig.local.peers.newest("n2").incarnation == 0
        assert rig.driven.engine.multi_get(Family.META, [b"start"]) == stored


async def test_peer_of_0_9_0_is_linked_with():
    async with Rig(starts=False) as rig:
        rig.other.hello.feature_level = 9
        await rig.other.server.start()
        await rig.up()
        assert not rig.local.node.peer_levels.supports(2, FeatureLevel.V0_10)


def test_level_of_a_newer_release_counts_as_the_current_one():
    assert level_of(peer_pb2.Hello(feature_level=2**32 - 1)) is CURRENT_LEVEL


def test_level_of_a_peer_is_remembered_until_the_peer_is_downgraded():
    engine = FaultyEngine()
    start(engine).handshaker.on_hello(new_hello(node="n2", incarnation=21, start_number=1))
    second = start(engine, 12)
    assert second.node.peer_levels.supports(2, FeatureLevel.V0_10)
    second.handshaker.on_hello(
        peer_pb2.Hello(node="n2", incarnation=22, start_number=2, feature_level=9)
    )
    assert not start(engine, 13).node.peer_levels.supports(2, FeatureLevel.V0_10)


@pytest.mark.parametrize("level", range(1, 10))
def test_store_that_remembers_the_level_of_an_earlier_release_opens(level):
    engine = FaultyEngine()
    first = start(engine)
    for number in (2, 3):
        first.handshaker.on_hello(new_hello(node=f"n{number}", incarnation=number, start_number=1))
    batch = WriteBatch()
    batch.put(Family.META, LEVELS, struct.pack("<QBQB", 2, level, 3, level))
    engine.write(batch)

    second = start(engine, 12)
    assert second.node.peer_levels.lacking(FeatureLevel.V0_10)[:2] == ["n2", "n3"]
    assert "n2" not in second.node.proposer.obstacle()
    second.handshaker.on_hello(new_hello(node="n2", incarnation=22, start_number=2))
    assert start(engine, 13).node.peer_levels.lacking(FeatureLevel.V0_10)[:1] == ["n3"]

"""Tests of routing and failover with several regions, on the engine without sockets."""

from dataclasses import replace

import pytest

from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.failover import Failover, NodeReport, RegionHealth
from kvclient._routing.operation import ConnectionState
from kvclient._routing.retry import Code, Refusal
from kvclient._routing.router import KeyspaceSettings, Member, Region, Topology
from kvclient.bounds import BOUNDS
from kvclient.errors import Unavailable, Uncertain
from kvproto.formats.conditional import Action, ConditionalRequest
from tests.support.fakes.cluster import Bench

SETTINGS = KeyspaceSettings("default", 6, 4, 4, consistency="local")
TOPOLOGY = Topology(
    cluster_id=b"c" * 16,
    name="two regions",
    epoch=2,
    partitions=1,
    members=tuple(Member(f"n{n}", n, "", region="eu" if n < 4 else "us") for n in range(1, 7)),
    keyspaces={"default": SETTINGS},
    walks=((1, 2, 3, 4, 5, 6),),
    regions=(Region("eu", 3), Region("us", 3)),
)


def client_in_us(**changes):
    bench = Bench(count=6, topology=replace(TOPOLOGY, **changes), region="us")
    for connection in bench.connections:
        connection.supports_digests = True
    return bench


def asked(bench):
    return [each.node for each in bench.connections if each.take(bench.now)]


@pytest.mark.parametrize(
    ("options", "nodes"),
    [
        ({}, ["n4", "n5"]),
        ({"quorum": 3}, ["n4", "n5", "n6"]),
        ({"quorum": 4}, ["n4"]),
        ({"consistency": "global"}, ["n4"]),
        ({"consistency": "each"}, ["n4"]),
    ],
)
def test_only_local_reads_are_direct_and_they_stay_in_the_region(options, nodes):
    bench = client_in_us()
    bench.get(**options)
    assert asked(bench) == nodes


def test_a_joining_region_gets_no_direct_reads():
    bench = client_in_us(regions=(Region("eu", 3), Region("us", 3, "joining")))
    assert bench.get().direct is None


def test_only_global_operations_leave_a_region_whose_nodes_are_down():
    bench = client_in_us()
    for connection in bench.connections[3:]:
        connection.state = ConnectionState.DOWN
    local = bench.put(timeout_s=0.2)
    bench.advance(0.3)
    assert isinstance(local.error, Unavailable)
    assert local.attempts == 0
    assert bench.put(consistency="global").connection.node == "n1"


@pytest.mark.parametrize(("level", "nodes"), [("local", ["n5"]), ("global", [])])
def test_only_local_operations_are_hedged(level, nodes):
    bench = client_in_us()
    bench.engine._attempts.hedging.samples.extend([0.001] * 100)
    bench.put(consistency=level)
    assert asked(bench) == ["n4"]
    bench.advance(0.1)
    assert asked(bench) == nodes


def test_a_refused_global_write_does_not_divert_local_ones():
    bench = client_in_us()
    put = bench.put(consistency="global")
    asked(bench)
    put.connection.unanswered.clear()
    bench.engine.on_refusal(put.connection, put, Refusal(Code.UNAVAILABLE, "cut"), bench.now)
    assert bench.put().connection.node == "n4"


@pytest.mark.parametrize(
    ("home", "down", "node"), [("", 0, "n1"), ("eu", 1, "n2"), ("eu", 3, "n4"), ("us", 0, "n4")]
)
def test_a_conditional_call_goes_to_the_first_healthy_replica_at_home(home, down, node):
    bench = client_in_us(keyspaces={"default": replace(SETTINGS, home=home)})
    for connection in bench.connections[:down]:
        connection.state = ConnectionState.DOWN
    read = ConditionalOperation("default", b"k", ConditionalRequest(Action.READ))
    assert bench.submit(read).connection.node == node


def test_a_conditional_call_carries_the_level_of_its_clients_reads():
    bench = client_in_us()
    bench.engine.router.consistency = "local"
    read = bench.submit(ConditionalOperation("default", b"k", ConditionalRequest(Action.READ)))
    assert (read.consistency, read.connection.node) == ("local", "n1")


def test_nodes_of_another_region_keep_their_longer_timeout_after_a_failover():
    bench = client_in_us()
    bench.engine.router.move_to("eu")
    bench.put()
    assert asked(bench) == ["n1"]
    bench.advance(0.9)
    assert bench.suspected == []
    bench.advance(0.2)
    assert bench.suspected == ["n1"]


def test_pending_operations_move_and_a_sent_write_keeps_its_id_and_stays_uncertain():
    bench = client_in_us()
    put, get = bench.put(timeout_s=0.1), bench.get()
    write_id = put.write_id
    asked(bench)
    bench.engine.router.move_to("eu")
    bench.engine.resend_pending(bench.now)
    assert (bench.connections[0].outbox, put.write_id) == ([put, get], write_id)
    assert not any(each.has_outstanding for each in bench.connections[3:])
    bench.advance(0.15)
    assert isinstance(put.error, Uncertain)


def moves(eu, *, us=lambda _: True, lag_ms=lambda _: 0):
    """Return the moves of a client in eu, given whether each region is up at each second."""
    failover, current, found = Failover(("eu", "us"), BOUNDS), "eu", []
    everyone = frozenset(each.id for each in TOPOLOGY.members)
    for now in range(200):
        is_up, report = {"eu": eu(now), "us": us(now)}, NodeReport(everyone, {"us": lag_ms(now)})
        names = failover.regions_to_check(current, has_failures=not is_up[current])
        health = {x: RegionHealth.of(TOPOLOGY, x, [report] if is_up[x] else []) for x in names}
        if (chosen := failover.next_region(current, health, now)) != current:
            current = chosen
            found.append((now, chosen))
    return found


def test_a_client_leaves_after_five_seconds_and_returns_after_thirty():
    assert moves(lambda now: not 10 <= now < 50) == [(15, "us"), (80, "eu")]


def test_failover_does_not_flap_with_a_region_that_comes_and_goes():
    assert moves(lambda now: now % 5 == 0) == []
    assert moves(lambda now: now % 35 >= 10) == [(5, "us")]


def test_a_client_returns_only_once_its_region_has_caught_up():
    found = moves(lambda now: now >= 10, lag_ms=lambda now: 60_000 if now < 100 else 0)
    assert found == [(5, "us"), (100, "eu")]


def test_a_client_neither_enters_nor_stays_in_a_lost_region():
    assert moves(lambda _: False, us=lambda _: False) == []
    assert moves(lambda now: now >= 10, us=lambda now: now < 12) == [(5, "us"), (17, "eu")]


@pytest.mark.parametrize(
    ("sides", "is_lost"), [(["n1 n2"], False), (["n1 n4 n5 n6"], True), (["n1", "n2", "n3"], True)]
)
def test_a_region_is_lost_unless_a_majority_of_its_replicas_reach_each_other(sides, is_lost):
    reports = [NodeReport(frozenset(each.split()), {}) for each in sides]
    assert RegionHealth.of(TOPOLOGY, "eu", reports).is_lost is is_lost

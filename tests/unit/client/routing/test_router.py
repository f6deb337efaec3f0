"""Tests of how the router chooses a node, and of parsing seeds."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvclient._calls.client_settings import parse_seeds
from kvclient._routing import kinds
from kvclient._routing import router as routing
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._routing.router import KeyspaceSettings, Router, Topology
from kvclient.bounds import Bounds
from kvclient.errors import InvalidRequest
from tests.support.fakes.cluster import Bench


def test_first_ready_owner_is_chosen(bench: Bench) -> None:
    bench.connections[0].state = ConnectionState.SUSPECTED
    assert bench.get().connection is bench.connections[1]


def test_idle_owner_starts_connecting_while_a_ready_one_is_chosen(bench: Bench) -> None:
    bench.connections[0].state = ConnectionState.IDLE
    assert bench.get().connection is bench.connections[1]
    assert bench.dialled == ["n1"]


@pytest.mark.parametrize("state", [ConnectionState.IDLE, ConnectionState.CONNECTING])
@pytest.mark.parametrize("kind", [kinds.FILL, kinds.TOUCH], ids=["fill", "touch"])
def test_write_with_rivals_waits_for_its_first_replica_to_connect_until_that_is_suspected(
    bench: Bench, kind: kinds.Kind, state: ConnectionState
) -> None:
    first, second, _ = bench.connections
    first.state = state
    write = bench.submit(Operation("default", b"k", kind, value=b"v"))
    assert write.connection is first
    assert bench.dialled == ["n1"] * (state is ConnectionState.IDLE)
    bench.advance(1.5 * bench.bounds.silence_ms / 1000)
    assert write.connection is second


def test_connecting_node_is_preferred_to_a_suspected_one(bench: Bench) -> None:
    states = (ConnectionState.SUSPECTED, ConnectionState.DOWN, ConnectionState.CONNECTING)
    for connection, state in zip(bench.connections, states, strict=True):
        connection.state = state
    assert bench.get().connection is bench.connections[2]


def test_no_node_is_chosen_when_all_are_down(bench: Bench) -> None:
    for connection in bench.connections:
        connection.state = ConnectionState.DOWN
    assert bench.get().connection is None


def test_node_that_refused_is_retried_only_after_the_others(bench: Bench) -> None:
    operation = bench.get()
    operation.refused = (bench.connections[0],)
    operation.attempts = 1
    assert bench.engine.router.choose(operation, bench.now) is bench.connections[1]
    operation.refused = tuple(bench.connections)
    assert bench.engine.router.choose(operation, bench.now) is bench.connections[0]
    assert operation.refused == ()


def test_node_with_an_unanswered_attempt_is_not_chosen_again(bench: Bench) -> None:
    operation = bench.get()
    operation.attempts = 1
    operation.others = tuple(bench.connections)
    assert bench.engine.router.choose(operation, bench.now) is None


# ---- avoided nodes ----

CUT_OFF = Refusal(Code.UNAVAILABLE, "1 of 2 owners can be reached")


def refuse(bench: Bench, operation: Operation, refusal: Refusal) -> None:
    """Send the operation to its chosen node, which refuses it."""
    connection = bench.holder(operation)
    connection.take(0.0)
    del connection.unanswered[operation.id]
    bench.engine.on_refusal(connection, operation, refusal, bench.now)


def test_node_that_cannot_reach_a_quorum_is_avoided_for_a_while() -> None:
    bench = Bench(bounds=Bounds(avoid_ms=1_000.0))
    first, second, third = bench.connections
    refuse(bench, bench.get(), CUT_OFF)
    assert bench.get().connection is second
    bench.advance(0.9, received=(first, second, third))
    assert bench.get().connection is second
    bench.advance(0.2, received=(first, second, third))
    assert bench.get().connection is first


def test_normal_order_applies_when_all_nodes_are_avoided() -> None:
    bench = Bench()
    for connection in bench.connections:
        bench.engine.router.avoid(0, connection, bench.now)
    assert bench.get().connection is bench.connections[0]


def test_a_node_is_avoided_for_one_partition_and_not_for_others() -> None:
    router, connections = company()
    router.avoid(list(OWNERS).index(b"a"), connections[1], 0.0)
    assert [send(router, key) for key in (b"a", b"b")] == ["n2", "n2"]
    router, connections = company(company_operations=0)
    router.avoid(list(OWNERS).index(b"a"), connections[1], 0.0)
    assert [send(router, key) for key in (b"b", b"a", b"c")] == ["n2", "n2", "n4"]


def test_avoided_nodes_stay_avoided_after_a_topology_change() -> None:
    router, connections = company(company_operations=0)
    router.avoid(list(OWNERS).index(b"a"), connections[1], 0.0)
    assert router.topology is not None
    router.install(replace(router.topology, epoch=2), connections)
    assert send(router, b"a") == "n2"
    del connections[1]
    router.install(replace(router.topology, epoch=3), connections)
    assert connections.keys() >= {
        connection.number for each in router._avoided.values() for connection in each
    }


def test_avoiding_a_node_for_one_partition_keeps_frame_sharing_for_others() -> None:
    router, connections = company()
    router.avoid(list(OWNERS).index(b"b"), connections[2], 0.0)
    assert [send(router, key) for key in (b"a", b"c")] == ["n1", "n1"]


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.TIMEOUT, Code.CORRUPT_DATA])
def test_other_refusals_do_not_make_a_node_avoided(code: Code) -> None:
    bench = Bench()
    refuse(bench, bench.get(), Refusal(code, "no"))
    assert bench.get().connection is bench.connections[0]


def test_cut_off_node_causes_only_one_retry() -> None:
    """In a network partition the client reaches both sides, but only one has a quorum."""
    bench = Bench()
    for _ in range(1_000):
        operation = bench.get()
        if operation.connection is bench.connections[0]:
            refuse(bench, operation, CUT_OFF)
        bench.engine.abandon(operation)
    assert bench.engine.metrics.retries == 1


# ---- a new topology ------------------------------------------------------------------------------


def test_installing_a_topology_does_not_order_all_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # With 1,000 nodes, ordering them all would block the client for seconds.
    ordered: list[int] = []
    put_in_order = routing._order

    def noted(*arguments: Any, start: int) -> tuple[NodeConnection, ...]:
        ordered.append(start)
        return put_in_order(*arguments, start=start)

    monkeypatch.setattr(routing, "_order", noted)
    router, connections = company()
    assert ordered == [3], "the one partition whose owners nobody told"
    assert send(router, b"a") == "n1"
    assert ordered == [3]
    connections[1].state = ConnectionState.SUSPECTED
    assert send(router, b"a") == "n2"
    assert ordered == [3, 0]


# ---- sharing frames ----

OWNERS = {b"a": (1, 2, 3), b"b": (2, 3, 1), b"c": (4, 1, 2)}
"""The preference list of each key."""


def company(**bounds: int) -> tuple[Router, dict[int, NodeConnection]]:
    """Return a router for four nodes with n = 2, and its connections."""
    limits = Bounds(**bounds)
    connections = {
        number: NodeConnection(f"n{number}", number=number, wake=lambda: None, dial=lambda: None)
        for number in range(1, 5)
    }
    for connection in connections.values():
        connection.state = ConnectionState.READY
    router = Router(limits)
    keyspaces = {"default": KeyspaceSettings("default", n=2, r=1, w=1)}
    topology = Topology(
        cluster_id=b"c" * 16, name="t", epoch=1, partitions=4, members=(), keyspaces=keyspaces,
        walks=(*OWNERS.values(), ()),
    )  # fmt: skip
    router.install(topology, connections)
    return router, connections


def send(router: Router, key: bytes, *, attempts: int = 0) -> str:
    """Route and queue an operation, and return the chosen node."""
    operation = Operation("default", key, kinds.GET)
    operation.partition = list(OWNERS).index(key)
    operation.attempts = attempts
    connection = router.choose(operation, 0.0)
    assert connection is not None
    connection.queue(operation, 0.0)
    return connection.node


def test_operation_joins_the_waiting_frame_of_any_of_its_owners() -> None:
    router, connections = company()
    assert [send(router, key) for key in (b"a", b"b", b"a")] == ["n1", "n2", "n1"]
    assert send(router, b"c") == "n1", "its second owner has company"
    connections[1].take(0.0)
    assert send(router, b"a") == "n2", "what has left is no company any more"


def test_first_owner_is_chosen_when_no_owner_has_a_waiting_frame() -> None:
    router, _ = company()
    assert [send(router, key) for key in (b"b", b"c")] == ["n2", "n4"]
    assert send(router, b"a") == "n2"


def test_frames_are_shared_only_among_the_first_n_nodes() -> None:
    router, _ = company()
    assert send(router, b"c") == "n4"
    assert send(router, b"b") == "n2", "n1 holds no copy of it here, and n4 never"
    router, _ = company()
    assert [send(router, b"a"), send(router, b"b")] == ["n1", "n2"]


def test_company_operations_limits_or_disables_frame_sharing() -> None:
    router, _ = company(company_operations=2)
    assert [send(router, key) for key in (b"a", b"c", b"c")] == ["n1", "n1", "n4"]
    router, _ = company(company_operations=0)
    assert [send(router, key) for key in (b"a", b"c")] == ["n1", "n4"]


def test_frames_are_not_shared_by_retries_or_with_suspected_nodes() -> None:
    router, connections = company()
    assert send(router, b"a") == "n1"
    assert send(router, b"c", attempts=1) == "n4"
    router, connections = company()
    assert send(router, b"a") == "n1"
    connections[1].state = ConnectionState.SUSPECTED
    assert send(router, b"c") == "n4"


@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        ("a:1", ("a:1",)),
        ("a:1, b:2,", ("a:1", "b:2")),
        (["a:1", "a:1", "[::1]:3"], ("a:1", "[::1]:3")),
        ("http://a:1/, HTTP://[::1]:3, grpc://b:2", ("a:1", "[::1]:3", "b:2")),
    ],
)
def test_seeds_are_one_address_a_comma_list_or_an_iterable(
    seeds: str, expected: tuple[str, ...]
) -> None:
    assert parse_seeds(seeds).seeds == expected


@pytest.mark.parametrize(
    ("seeds", "message"),
    [
        ("", "no seed given"),
        ("a", "'a': write it as host:port"),
        ("a:0", "'a:0': the port must be a whole number from 1 to 65535"),
        ("https://a:1", "'https://a:1': the scheme https is not supported: write host:port"),
    ],
)
def test_invalid_seed_is_named_in_the_error(seeds: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        parse_seeds(seeds)


def test_seed_of_the_wrong_type_raises_type_error() -> None:
    with pytest.raises(TypeError, match="must be a str of the form host:port, got int"):
        parse_seeds(("127.0.0.1", 7001))  # type: ignore[arg-type]


def test_a_retry_that_times_out_does_not_hide_why_the_first_attempt_failed() -> None:
    bench = Bench()
    operation = bench.get()
    for refusal in Refusal(Code.UNAVAILABLE, "too few replicas"), Refusal(Code.TIMEOUT, "late"):
        refuse(bench, operation, refusal)
        bench.advance(0.1, received=tuple(bench.connections))
    bench.advance(60, received=tuple(bench.connections))
    assert str(operation.error).startswith("too few replicas")

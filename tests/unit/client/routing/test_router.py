"""The laws of kvclient._routing.router."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvclient._routing import router as routing
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._routing.router import KeyspaceSettings, Router, Topology, parse_seeds
from kvclient.bounds import Bounds
from kvclient.errors import InvalidRequest
from tests.unit.client.fakes import Bench


def test_the_first_owner_that_is_ready_is_asked(bench: Bench) -> None:
    bench.connections[0].state = ConnectionState.SUSPECTED
    assert bench.get().connection is bench.connections[1]


def test_an_owner_never_dialled_is_dialled_while_a_ready_one_is_asked(bench: Bench) -> None:
    bench.connections[0].state = ConnectionState.IDLE
    assert bench.get().connection is bench.connections[1]
    assert bench.dialled == ["n1"]


def test_with_nobody_ready_a_node_being_dialled_is_better_than_a_silent_one(bench: Bench) -> None:
    states = (ConnectionState.SUSPECTED, ConnectionState.DOWN, ConnectionState.CONNECTING)
    for connection, state in zip(bench.connections, states, strict=True):
        connection.state = state
    assert bench.get().connection is bench.connections[2]


def test_with_every_node_down_nobody_is_asked(bench: Bench) -> None:
    for connection in bench.connections:
        connection.state = ConnectionState.DOWN
    assert bench.get().connection is None


def test_a_node_that_refused_is_asked_again_only_after_the_others(bench: Bench) -> None:
    operation = bench.get()
    operation.refused = (bench.connections[0],)
    operation.attempts = 1
    assert bench.engine.router.choose(operation, bench.now) is bench.connections[1]
    operation.refused = tuple(bench.connections)
    assert bench.engine.router.choose(operation, bench.now) is bench.connections[0]
    assert operation.refused == ()


def test_a_node_that_owes_the_answer_is_not_asked_twice(bench: Bench) -> None:
    operation = bench.get()
    operation.attempts = 1
    operation.others = tuple(bench.connections)
    assert bench.engine.router.choose(operation, bench.now) is None


# ---- who is avoided ------------------------------------------------------------------------------

CUT_OFF = Refusal(Code.UNAVAILABLE, "1 of 2 owners can be reached")


def refuse(bench: Bench, operation: Operation, refusal: Refusal) -> None:
    """Have the node that was asked take the operation, and refuse it."""
    connection = bench.holder(operation)
    connection.take()
    del connection.unanswered[operation.id]
    bench.engine.on_refusal(connection, operation, refusal, bench.now)


def test_who_cannot_reach_enough_owners_is_asked_last_for_a_while() -> None:
    bench = Bench(bounds=Bounds(avoid_ms=1_000.0))
    first, second, third = bench.connections
    refuse(bench, bench.get(), CUT_OFF)
    assert bench.get().connection is second
    bench.advance(0.9, heard=(first, second, third))
    assert bench.get().connection is second
    bench.advance(0.2, heard=(first, second, third))
    assert bench.get().connection is first


def test_where_all_are_avoided_none_is() -> None:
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


def test_a_newer_topology_makes_nobody_forget_who_is_avoided() -> None:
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


def test_other_partitions_keep_their_company_while_one_is_avoided() -> None:
    router, connections = company()
    router.avoid(list(OWNERS).index(b"b"), connections[2], 0.0)
    assert [send(router, key) for key in (b"a", b"c")] == ["n1", "n1"]


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.TIMEOUT, Code.CORRUPT_DATA])
def test_who_refuses_for_another_reason_is_not_avoided(code: Code) -> None:
    bench = Bench()
    refuse(bench, bench.get(), Refusal(code, "no"))
    assert bench.get().connection is bench.connections[0]


def test_a_node_that_serves_few_partitions_costs_no_retries_once_it_is_known() -> None:
    """Halves of a network: the client speaks with both, and each refuses what it cannot do."""
    bench = Bench()
    for _ in range(1_000):
        operation = bench.get()
        if operation.connection is bench.connections[0]:
            refuse(bench, operation, CUT_OFF)
        bench.engine.abandon(operation)
    assert bench.engine.metrics.retries == 1


# ---- a new topology ------------------------------------------------------------------------------


def test_a_topology_is_followed_without_putting_all_nodes_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # For 1,000 nodes that held up every operation of a client for seconds.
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


# ---- company -----------------------------------------------------------------------------------

OWNERS = {b"a": (1, 2, 3), b"b": (2, 3, 1), b"c": (4, 1, 2)}
"""By key: who owns it, in order."""


def company(**bounds: int) -> tuple[Router, dict[int, NodeConnection]]:
    """Return a router of four nodes over two copies of each key, and the nodes' lanes."""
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
    """Queue an operation where it belongs; return which node that is."""
    operation = Operation("default", key, is_put=False)
    operation.partition = list(OWNERS).index(key)
    operation.attempts = attempts
    connection = router.choose(operation, 0.0)
    assert connection is not None
    connection.queue(operation, 0.0)
    return connection.node


def test_what_begins_together_leaves_together_where_owners_allow() -> None:
    router, connections = company()
    assert [send(router, key) for key in (b"a", b"b", b"a")] == ["n1", "n2", "n1"]
    assert send(router, b"c") == "n1", "its second owner has company"
    connections[1].take()
    assert send(router, b"a") == "n2", "what has left is no company any more"


def test_with_no_owner_about_to_send_the_first_is_asked() -> None:
    router, _ = company()
    assert [send(router, key) for key in (b"b", b"c")] == ["n2", "n4"]
    assert send(router, b"a") == "n2"


def test_a_keyspaces_n_says_who_is_an_owner() -> None:
    router, _ = company()
    assert send(router, b"c") == "n4"
    assert send(router, b"b") == "n2", "n1 holds no copy of it here, and n4 never"
    router, _ = company()
    assert [send(router, b"a"), send(router, b"b")] == ["n1", "n2"]


def test_company_is_bounded_and_may_be_forgone() -> None:
    router, _ = company(company_operations=2)
    assert [send(router, key) for key in (b"a", b"c", b"c")] == ["n1", "n1", "n4"]
    router, _ = company(company_operations=0)
    assert [send(router, key) for key in (b"a", b"c")] == ["n1", "n4"]


def test_no_company_is_sought_with_a_silent_node_nor_by_a_second_attempt() -> None:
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
    assert parse_seeds(seeds) == expected


@pytest.mark.parametrize(
    ("seeds", "message"),
    [
        ("", "no seed given"),
        ("a", "'a': write it as host:port"),
        ("a:0", "'a:0': the port must be a whole number from 1 to 65535"),
        ("https://a:1", "'https://a:1': the scheme https is not supported: write host:port"),
    ],
)
def test_a_seed_that_is_no_address_is_named(seeds: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        parse_seeds(seeds)


def test_a_seed_of_another_type_is_named() -> None:
    with pytest.raises(TypeError, match="must be a str of the form host:port, got int"):
        parse_seeds(("127.0.0.1", 7001))  # type: ignore[arg-type]

"""Tests of when the client suspects a node, and when it extends the timeout instead."""

from __future__ import annotations

import pytest

from kvclient._routing import kinds
from kvclient._routing.failure_detector import (
    MAX_TIMEOUT_FACTOR,
    OVERLOAD_FACTOR,
    FailureDetector,
)
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient.bounds import Bounds

SILENCE_S = Bounds().silence_ms / 1000


def connection(name: str, *, owes_since: float | None = 0.0) -> NodeConnection:
    made = NodeConnection(name, wake=lambda: None, dial=lambda: None)
    made.state = ConnectionState.READY
    if owes_since is not None:
        operation = Operation("default", b"k", kinds.GET)
        operation.id = 1
        made.queue(operation, owes_since)
        made.take(0.0)
    return made


def large(name: str, *, bulk_at: list[float]) -> NodeConnection:
    """Return a connection with one large operation in flight and bulk activity at `bulk_at[-1]`."""
    made = NodeConnection(
        name, wake=lambda: None, dial=lambda: None, listen=lambda _: (0.0, bulk_at[-1])
    )
    made.state = ConnectionState.READY
    operation = Operation("default", b"k", kinds.PUT, value=bytes(Bounds().bulk_bytes))
    operation.id = 1
    made.queue(operation, 0.0)
    made.take_bulk()
    return made


def names(connections: list[NodeConnection]) -> list[str]:
    return [one.node for one in connections]


def test_only_a_silent_node_with_outstanding_requests_times_out() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("dead"), connection("idle", owes_since=None), connection("alive")]
    silence.on_activity(connections[2], 0.06)
    silence.on_activity(connections[2], 0.12)
    silence.on_activity(connections[2], 0.18)
    assert silence.timed_out(connections, SILENCE_S - 0.01, 0.0) == []
    assert names(silence.timed_out(connections, SILENCE_S, 0.0)) == ["dead"]


def test_regular_heartbeats_do_not_extend_the_timeout() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("dead"), connection("alive")]
    for beat in range(1, 11):
        silence.on_activity(connections[1], beat / 10)
    connections[0].last_activity_at = 0.8
    assert names(silence.timed_out(connections, 0.81 + SILENCE_S, 0.0)) == ["dead"]


def test_suspected_node_is_not_reported_again() -> None:
    silence, dead = FailureDetector(Bounds()), connection("dead")
    dead.state = ConnectionState.SUSPECTED
    assert silence.timed_out([dead], 9.0, 0.0) == []


def test_local_stall_restarts_the_timeout() -> None:
    silence, busy = FailureDetector(Bounds()), connection("busy")
    assert silence.timed_out([busy], 3.0, 0.11) == []
    assert silence.timed_out([busy], 3.1, 0.0) == []
    assert names(silence.timed_out([busy], 3.0 + SILENCE_S, 0.0)) == ["busy"]


def test_repeated_local_stalls_still_detect_only_the_dead_node() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("dead"), connection("alive")]
    for now in (0.19, 0.38):  # each poll is late, and frames are read only after it
        assert silence.timed_out(connections, now, 0.18) == []
        silence.on_activity(connections[1], now)
    assert names(silence.timed_out(connections, 0.57, 0.18)) == ["dead"]


def test_timeout_is_extended_when_all_nodes_are_quiet() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("a"), connection("b")]
    assert silence.timed_out(connections, SILENCE_S * (OVERLOAD_FACTOR - 0.1), 0.0) == []
    assert names(silence.timed_out(connections, SILENCE_S * OVERLOAD_FACTOR, 0.0)) == ["a", "b"]


def test_timeout_is_not_extended_while_an_idle_node_is_ready() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("a"), connection("b"), connection("free", owes_since=None)]
    assert names(silence.timed_out(connections, SILENCE_S, 0.0)) == ["a", "b"]
    connections[2].state = ConnectionState.DOWN
    assert silence.timed_out(connections, SILENCE_S, 0.0) == []


@pytest.mark.parametrize(("gap_s", "timeout_s"), [(0.15, 0.27), (0.4, 0.64), (3.0, 0.77)])
def test_timeout_grows_with_recent_gaps_up_to_a_limit(gap_s: float, timeout_s: float) -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("slow"), connection("quiet")]
    silence.on_activity(connections[0], gap_s)
    connections[1].last_activity_at = gap_s
    assert silence.timed_out(connections[1:], gap_s + timeout_s - 0.02, 0.0) == []
    assert names(silence.timed_out(connections[1:], gap_s + timeout_s + 0.02, 0.0)) == ["quiet"]


def test_old_gaps_do_not_extend_the_timeout() -> None:
    silence = FailureDetector(Bounds())
    connections = [connection("was stopped"), connection("quiet")]
    silence.on_activity(connections[0], 5.0)
    connections[1].last_activity_at = 10.0
    assert names(silence.timed_out(connections[1:], 10.0 + SILENCE_S + 0.01, 0.0)) == ["quiet"]


def test_bulk_progress_keeps_a_node_with_only_large_operations_alive() -> None:
    silence, signs = FailureDetector(Bounds()), [0.0]
    busy = large("busy", bulk_at=signs)
    for step in range(1, 100):
        signs.append(step / 10)
        assert silence.timed_out([busy], step / 10 + 0.05, 0.0) == []
    assert names(silence.timed_out([busy], signs[-1] + SILENCE_S + 0.01, 0.0)) == ["busy"]


def test_bulk_progress_excuses_unanswered_small_operations_only_briefly() -> None:
    silence, signs = FailureDetector(Bounds()), [3.0]
    stopped = large("stopped", bulk_at=signs)
    stopped.last_activity_at = 3.0
    small = Operation("default", b"k", kinds.GET)
    small.id = 2
    stopped.queue(small, 3.0)
    stopped.take(0.0)
    fallen_at = 3.0
    while not silence.timed_out([stopped], fallen_at, 0.0):
        fallen_at += 0.01
        signs.append(fallen_at)
    assert fallen_at == pytest.approx(3.0 + SILENCE_S * (MAX_TIMEOUT_FACTOR + 1), abs=0.02)

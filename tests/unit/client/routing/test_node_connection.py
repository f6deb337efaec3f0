"""Tests of `NodeConnection`: when a frame is sent, and what it contains."""

from __future__ import annotations

import pytest

from kvclient._routing import kinds
from kvclient._routing.operation import NodeConnection, Operation
from kvclient.bounds import Bounds

FLUSH_S = 0.004


def connection_with(**bounds: float) -> NodeConnection:
    return NodeConnection("n1", wake=lambda: None, dial=lambda: None, bounds=Bounds(**bounds))  # type: ignore[arg-type]


def queue(
    connection: NodeConnection, count: int, *, now: float = 0.0, size: int = 1
) -> list[Operation]:
    operations = []
    for number in range(count):
        operation = Operation("default", b"k", kinds.PUT, value=b"v" * size)
        operation.id = len(connection.unanswered) + len(connection.outbox) + 1000 * number + 1
        connection.queue(operation, now)
        operations.append(operation)
    return operations


def test_idle_connection_sends_at_once() -> None:
    connection = connection_with()
    assert connection.wait_s(0.0) is None
    queue(connection, 1)
    assert connection.wait_s(0.0) == 0.0


def test_frame_waits_until_it_holds_half_of_the_operations_in_flight() -> None:
    connection = connection_with()
    queue(connection, 4)
    connection.take(0.0)
    queue(connection, 3, now=1.0)
    assert connection.wait_s(1.0) == pytest.approx(FLUSH_S)
    queue(connection, 1, now=1.0)
    assert connection.wait_s(1.0) == 0.0


def test_a_frame_waits_no_longer_than_the_flush_time_of_its_first_operation() -> None:
    connection = connection_with()
    queue(connection, 4)
    connection.take(0.0)
    queue(connection, 1, now=1.0)
    queue(connection, 1, now=1.003)
    assert connection.wait_s(1.0 + FLUSH_S) == 0.0


def test_flush_delay_is_half_the_latency_within_its_bounds() -> None:
    connection = connection_with(flush_share=0.5, flush_most_ms=25)
    queue(connection, 4)
    connection.take(0.0)
    queue(connection, 1, now=1.0)
    for took_s, wait_s in ((0.002, FLUSH_S), (0.02, 0.01), (3.0, 0.025)):
        for _ in range(100):
            connection.note_answer(took_s, 0.0)
        assert connection.wait_s(1.0) == pytest.approx(wait_s, rel=1e-3)


def test_a_frame_is_bounded_in_operations_and_bytes() -> None:
    connection = connection_with(frame_operations=3, frame_bytes=1000)
    queue(connection, 5)
    assert len(connection.take(0.0)) == 3
    assert len(connection.take(0.0)) == 2
    queue(connection, 3, size=400)
    assert len(connection.take(0.0)) == 2


def test_value_larger_than_a_frame_is_sent_alone() -> None:
    connection = connection_with(frame_bytes=1000)
    queue(connection, 2, size=5000)
    assert len(connection.take(0.0)) == 1
    assert len(connection.take(0.0)) == 1


def test_finished_operation_in_the_outbox_is_not_sent() -> None:
    connection = connection_with()
    first, second = queue(connection, 2)
    first.is_done = True
    assert connection.take(0.0) == [second]
    assert first.id not in connection.unanswered


def test_node_without_outstanding_requests_is_not_silent() -> None:
    connection = connection_with(silence_ms=200.0)
    assert not connection.is_silent(100.0)
    queue(connection, 1, now=100.0)
    assert not connection.is_silent(100.1)
    assert connection.is_silent(100.3)


def test_large_and_small_operations_use_separate_queues() -> None:
    connection = connection_with(bulk_bytes=1_000)
    small, large = queue(connection, 1), queue(connection, 2, size=2_000)
    assert connection.take(0.0) == small
    assert connection.take(0.0) == []
    assert connection.wait_s(0.0) is None
    assert connection.take_bulk() == large[:1]
    large[1].is_done = True
    assert connection.take_bulk() == []
    assert connection.unanswered.keys() == {small[0].id, large[0].id}


def test_large_operations_in_flight_do_not_delay_a_small_frame() -> None:
    connection = connection_with(bulk_bytes=1_000)
    queue(connection, 3, size=2_000)
    while connection.take_bulk():
        pass
    queue(connection, 1, now=1.0)
    assert connection.wait_s(1.0) == 0.0
    connection.take(0.0)
    queue(connection, 1, now=1.0)
    queue(connection, 1, now=1.0)
    assert connection.wait_s(1.0) == 0.0


def test_large_operations_use_the_main_stream_without_a_bulk_stream() -> None:
    connection = connection_with(bulk_bytes=1_000)
    connection.has_bulk_stream = False
    large = queue(connection, 1, size=2_000)
    assert connection.take(0.0) == large


def test_take_queued_empties_both_queues() -> None:
    connection = connection_with(bulk_bytes=1_000)
    small, large = queue(connection, 1), queue(connection, 1, size=2_000)
    assert connection.take_queued() == small + large
    assert (connection.take(0.0), connection.take_bulk(), connection.has_outstanding) == (
        [],
        [],
        False,
    )


def test_overdue_operations_are_returned_once() -> None:
    connection = connection_with()
    early, late = queue(connection, 2), queue(connection, 1, now=1.0)
    for operation in late:
        operation.sent_at = 1.0
    connection.take(0.0)
    del connection.unanswered[early[0].id]
    assert connection.take_overdue(0.5, 1.2) == []
    assert connection.take_overdue(0.1, 1.2) == [early[1], *late]
    assert connection.take_overdue(0.1, 9.0) == []

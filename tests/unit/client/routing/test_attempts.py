"""Tests of hedged requests, retries and their budgets, and rerouting from unresponsive nodes."""

from __future__ import annotations

import pytest

from kvclient._routing import kinds
from kvclient._routing.hedging import SAMPLES_LEAST
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient.bounds import Bounds
from kvclient.errors import Overloaded, Reply, Unavailable, Uncertain
from tests.support.fakes.cluster import Bench

USUAL_S = 0.01
LATE_S = 0.025
"""A latency above both twice the usual one and the minimum hedging delay."""


def warmed(n: int = 1, **bounds: float) -> Bench:
    """Return an idle bench that has enough latency samples to hedge."""
    bench = Bench(n=n, bounds=Bounds(**bounds))  # type: ignore[arg-type]
    for number in range(SAMPLES_LEAST):
        operation = bench.put(b"warm%d" % number)
        bench.connections[0].take(0.0)
        bench.now += USUAL_S
        bench.engine.on_frame(bench.connections[0], bench.now)
        bench.acknowledge(bench.connections[0], operation)
    return bench


def refuse(
    bench: Bench, connection: NodeConnection, operation: Operation, code: Code, after_ms: int = 0
) -> None:
    del connection.unanswered[operation.id]
    refusal = Refusal(code, "refused", retry_after_ms=after_ms)
    bench.engine.on_refusal(connection, operation, refusal, bench.now)
    bench.engine._check()


def refuse_many(bench: Bench, count: int, code: Code, after_ms: int = 0) -> list[Operation]:
    """Send `count` gets to the first node, which refuses them all."""
    operations = [bench.get(b"k%d" % number) for number in range(count)]
    first = bench.connections[0]
    first.take(0.0)
    for operation in operations:
        refuse(bench, first, operation, code, after_ms)
    return operations


def hedged(bench: Bench, operation: Operation) -> tuple[NodeConnection, NodeConnection]:
    """Advance time until the operation is unanswered on both the first and the second node."""
    first, second = bench.connections[:2]
    first.take(0.0)
    bench.advance(LATE_S * 2, received=(first,))
    assert second.take(0.0) == [operation]
    return first, second


def silent(bench: Bench) -> NodeConnection:
    """Send the first node's outbox, and advance time until the node is suspected."""
    first = bench.connections[0]
    first.take(0.0)
    bench.advance(0.22)
    assert first.state is ConnectionState.SUSPECTED
    return first


def left(bench: Bench) -> list[str]:
    """Send all queued frames, and return the node of each operation sent."""
    return [connection.node for connection in bench.connections for _ in connection.take(0.0)]


# ---- hedges -------------------------------------------------------------------------------------


def test_slow_put_is_hedged_with_the_same_write_id() -> None:
    bench = warmed()
    operation = bench.put()
    first, second = bench.connections[:2]
    write_id = first.take(0.0)[0].write_id
    bench.advance(0.015, received=(first,))
    assert second.outbox == []
    bench.advance(LATE_S, received=(first,))
    assert second.take(0.0) == [operation]
    assert operation.write_id == write_id
    assert (bench.engine.metrics.hedges, bench.engine.metrics.suspicions) == (1, 0)


@pytest.mark.parametrize("kind", [kinds.COUNTER_TOTAL, kinds.TOUCH], ids=["increment", "touch"])
def test_write_of_a_counter_goes_to_the_first_replica_and_is_not_hedged(kind: kinds.Kind) -> None:
    bench = warmed(n=3)
    first, second, third = bench.connections
    second.queue(Operation("default", b"other", kinds.GET), bench.now)  # A put would join it.
    write = Operation("default", b"k", kind, value=b"1")
    bench.submit(write)
    assert first.take(0.0) == [write]
    bench.advance(2 * LATE_S, received=(first,))
    assert (len(second.outbox), third.outbox, bench.engine.metrics.hedges) == (1, [], 0)


def test_original_attempt_wins_if_it_is_answered_before_the_hedge() -> None:
    bench = warmed()
    operation = bench.put()
    first, second = hedged(bench, operation)
    bench.acknowledge(first, operation)
    assert operation.is_done
    assert operation.error is None
    assert not second.unanswered


def test_refused_hedge_keeps_waiting_for_the_original_attempt() -> None:
    bench = warmed()
    operation = bench.put()
    first, second = hedged(bench, operation)
    refuse(bench, second, operation, Code.OVERLOADED)
    assert not operation.is_done
    assert operation.connection is first
    bench.acknowledge(first, operation)
    assert operation.error is None
    assert bench.engine.metrics.retries == 0


def test_hedges_stay_within_their_budget() -> None:
    bench = warmed(hedge_share=0.05, hedge_burst=2.0)
    operations = [bench.get(b"k%d" % number) for number in range(100)]
    first = bench.connections[0]
    first.take(0.0)
    bench.advance(LATE_S * 2, received=(first,))
    assert bench.engine.metrics.hedges == 2
    assert len(bench.connections[1].outbox) + len(bench.connections[2].outbox) == 2
    assert not any(operation.is_done for operation in operations)


@pytest.mark.parametrize(("hedge_share", "coordinator"), [(0.05, "n2"), (0.0, "n1")])
def test_node_that_stays_late_is_avoided_for_a_while(hedge_share, coordinator) -> None:
    bench = warmed(n=3, hedge_share=hedge_share, hedge_burst=0.0)
    first, late = bench.connections[0], bench.put()
    first.take(0.0)
    bench.advance(0.1, received=(first,))
    bench.acknowledge(first, late)
    assert bench.holder(bench.put(b"next", timeout_s=0.01)).node == coordinator
    left(bench)
    bench.advance(3.0, received=tuple(bench.connections))
    assert bench.holder(bench.put(b"later")) is first


@pytest.mark.parametrize("usual_s", [0.005, 0.04])
def test_usual_calls_are_rarely_polled_and_a_silent_node_is_still_found_in_time(usual_s) -> None:
    bench, polls = Bench(n=3), []
    first, poll = bench.connections[0], bench.engine.detector.timed_out
    bench.engine.detector.timed_out = lambda *given: polls.append(bench.now) or poll(*given)
    for number in range(100):
        if number == 50:
            polls.clear()
        operation = bench.put()
        first.take(0.0)
        bench.advance(usual_s)
        bench.engine.on_frame(first, bench.now)
        bench.acknowledge(first, operation)
    assert len(polls) <= (20 if usual_s < 0.01 else 40)
    bench.put()
    silent(bench)


@pytest.mark.parametrize(("took_s", "is_retried"), [(0.1, True), (2.0, False)])
def test_refused_put_is_retried_only_if_a_response_would_arrive_in_time(took_s, is_retried) -> None:
    bench = Bench(n=3)
    first, operation = bench.connections[0], bench.put(timeout_s=5.0)
    first.take(0.0)
    bench.advance(took_s, received=(first,))
    refuse(bench, first, operation, Code.OVERLOADED)
    assert isinstance(operation.error, Overloaded) is not is_retried


@pytest.mark.parametrize(("overloaded", "is_suspected"), [(1, True), (2, False)])
def test_silent_node_gets_more_time_while_several_are_overloaded(overloaded, is_suspected) -> None:
    bench = Bench(n=3)
    for connection in bench.connections[1 : 1 + overloaded]:
        connection.overloaded_at = bench.now
    bench.put()
    left(bench)
    bench.advance(1.0)
    assert (bench.connections[0].state is ConnectionState.SUSPECTED) is is_suspected


def test_an_operation_is_hedged_once() -> None:
    bench = warmed()
    hedged(bench, bench.get())
    bench.advance(0.15, received=tuple(bench.connections))
    assert bench.engine.metrics.hedges == 1


def test_no_hedge_is_sent_when_no_other_node_is_ready() -> None:
    bench = warmed()
    for connection in bench.connections[1:]:
        connection.state = ConnectionState.SUSPECTED
    bench.get()
    bench.connections[0].take(0.0)
    bench.advance(0.1, received=(bench.connections[0],))
    assert bench.engine.metrics.hedges == 0


def test_answered_frames_are_released() -> None:
    bench = warmed()
    bench.put()
    bench.connections[0].take(0.0)
    (operation,) = bench.engine.pending.values()
    bench.acknowledge(bench.connections[0], operation)
    bench.advance(0.5)
    assert not bench.connections[0]._sent


# ---- slow nodes ----


def serve_slowly(bench: Bench, *, each_tick: int) -> None:
    """Have the first node acknowledge some puts every 100 ms, until no operation is left."""
    node = bench.connections[0]
    while bench.engine.pending:
        if node.wait_s(bench.now) is not None:
            node.take(bench.now)
        bench.advance(0.1, received=tuple(bench.connections))
        for operation in [*node.unanswered.values()][:each_tick]:
            bench.acknowledge(node, operation)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("each_tick", [4, 40])
def test_puts_beyond_a_slow_nodes_capacity_fail_as_not_applied(each_tick) -> None:
    bench = Bench(bounds=Bounds(hedge_share=0.0, hedge_burst=0.0))
    operations = [bench.put(b"k%d" % number) for number in range(4_000)]
    capacity = 10 * each_tick * (operations[0].deadline - bench.now)
    serve_slowly(bench, each_tick=each_tick)
    errors = [operation.error for operation in operations if operation.error]
    assert {(type(error), error.outcome) for error in errors} == {(Overloaded, "not applied")}
    assert len(operations) - len(errors) >= capacity / 2


@pytest.mark.slow
def test_operations_of_a_batch_do_not_time_out_while_they_are_held_back() -> None:
    bench = Bench(bounds=Bounds(hedge_share=0.0, hedge_burst=0.0))
    operations = [bench.put(b"k%d" % number) for number in range(1_000)]
    for operation in operations:
        operation.timeout_s = operation.deadline - bench.now
    serve_slowly(bench, each_tick=4)
    assert [operation.error for operation in operations] == [None] * 1_000


# ---- unresponsive nodes ----


def test_operations_of_a_suspected_node_are_rerouted_regardless_of_budgets() -> None:
    bench = warmed(hedge_share=0.0, hedge_burst=0.0, retry_share=0.0, retry_burst=0.0)
    operations = [bench.put(b"k%d" % number) for number in range(30)]
    first = silent(bench)
    assert len(bench.connections[1].outbox) == 30
    for operation in operations:
        bench.acknowledge(first, operation)
    assert all(operation.is_done and operation.error is None for operation in operations)
    assert left(bench) == []


def test_suspected_node_is_avoided_until_it_sends_a_frame() -> None:
    bench = warmed()
    bench.get()
    first = silent(bench)
    assert bench.get(b"other").connection is bench.connections[1]
    bench.engine.on_frame(first, bench.now)
    assert bench.get(b"third").connection is first


def test_original_attempt_is_kept_when_the_hedge_target_is_suspected() -> None:
    bench = warmed()
    operation = bench.get()
    first, second = hedged(bench, operation)
    bench.advance(0.25, received=(first,))
    assert second.state is ConnectionState.SUSPECTED
    assert operation.connection is first
    assert bench.engine.metrics.reroutes == 0
    bench.advance(0.3)
    assert operation.connection is bench.connections[2], "both silent: the third is asked"


def test_operation_of_a_suspected_node_waits_for_another_node_to_connect() -> None:
    bench = warmed()
    first, second, third = bench.connections
    second.state = third.state = ConnectionState.DOWN
    operation = bench.put()
    first.take(0.0)
    bench.advance(0.3)
    assert operation.connection is None
    bench.engine.on_connected(third, bench.now)
    bench.advance(0.25)
    assert third.take(0.0) == [operation]
    bench.acknowledge(first, operation)
    assert operation.error is None


def test_put_sent_to_a_suspected_node_is_never_reported_as_not_applied() -> None:
    bench = warmed(retry_share=0.0, retry_burst=0.0)
    operation = bench.put(timeout_s=1.0)
    silent(bench)
    while not operation.is_done:
        for connection in bench.connections[1:]:
            for taken in connection.take(0.0):
                refuse(bench, connection, taken, Code.OVERLOADED, 5)
        bench.advance(0.05, received=tuple(bench.connections[1:]))
    assert isinstance(operation.error, Uncertain)


def test_put_restamped_during_its_backoff_is_sent_once() -> None:
    bench = warmed()
    first, second, third = bench.connections
    second.state = third.state = ConnectionState.DOWN
    operation = bench.put()
    silent(bench)
    assert operation.connection is None, "it waits for a node that can be reached"
    bench.engine.on_frame(first, bench.now)
    bench.acknowledge(first, operation, newer=operation.timestamp + 1)
    assert bench.engine.metrics.restamps == 1
    bench.advance(0.15, received=(first,))
    assert first.take(0.0) == [operation]
    assert left(bench) == []


@pytest.mark.parametrize("nobody_ms", [10.0, 100.0])
def test_operation_polls_for_a_node_every_nobody_ms_while_all_are_down(
    monkeypatch: pytest.MonkeyPatch, nobody_ms: float
) -> None:
    bench = warmed(nobody_ms=nobody_ms)
    for connection in bench.connections:
        connection.state = ConnectionState.DOWN
    looks, choose = [], bench.engine.router.choose

    def looking(operation: Operation, now: float) -> NodeConnection | None:
        looks.append(now)
        return choose(operation, now)

    monkeypatch.setattr(bench.engine.router, "choose", looking)
    operation = bench.get(timeout_s=10.0)
    bench.advance(3.0)
    least, first, most = nobody_ms, bench.bounds.retry_first_ms, 1.5 * nobody_ms
    assert 3_000 / (most + first) - 1 <= len(looks) <= 3_000 / least + 1
    bench.engine.on_connected(bench.connections[0], bench.now)
    bench.advance((most + first) / 1_000)
    assert bench.connections[0].take(0.0) == [operation]


# ---- refusals -----------------------------------------------------------------------------------


def test_retries_honour_retry_after_and_are_jittered() -> None:
    bench = warmed(hedge_share=0.0, hedge_burst=0.0)
    refuse_many(bench, 20, Code.OVERLOADED, 100)
    bench.advance(0.099, received=tuple(bench.connections))
    assert left(bench) == []
    times = set()
    for step in range(20):
        bench.advance(0.005, received=tuple(bench.connections))
        if left(bench):
            times.add(step)
    assert len(times) > 5


def test_overloaded_operations_beyond_the_retry_budget_fail_at_once() -> None:
    bench = warmed(retry_share=0.1, retry_burst=5.0)
    operations = refuse_many(bench, 30, Code.OVERLOADED, 40)
    failed = [operation for operation in operations if operation.is_done]
    assert len(failed) == 25
    assert all(isinstance(operation.error, Overloaded) for operation in failed)
    assert {operation.error.retry_after for operation in failed} == {0.04}  # type: ignore[union-attr]
    assert bench.engine.metrics.retries == 5


def test_retry_on_an_untried_node_is_free_after_an_unreachable_quorum() -> None:
    bench = Bench(n=1, bounds=Bounds(retry_share=0.0, retry_burst=0.0, hedge_burst=0.0))
    operation = bench.get()
    for connection in bench.connections[:2]:
        assert bench.holder(operation) is connection
        connection.take(0.0)
        refuse(bench, connection, operation, Code.UNAVAILABLE)
        bench.advance(0.01, received=tuple(bench.connections))
    assert operation.connection is None, "an owner and one other were asked: now it waits"
    bench.advance(1.3, received=tuple(bench.connections))
    assert bench.holder(operation) is bench.connections[2]


@pytest.mark.parametrize("answer", ["pending", "unreached", "refused: overloaded"])
def test_uncertain_put_counts_as_overload_only_if_a_replica_refused(answer: str) -> None:
    bench = Bench(n=3, bounds=Bounds(retry_share=0.0, retry_burst=0.0, hedge_burst=0.0))
    operation = bench.put()
    first = bench.connections[0]
    first.take(0.0)
    del first.unanswered[operation.id]
    replies = (Reply("n1", "acknowledged", 1.0), Reply("n2", answer, 100.0))
    refusal = Refusal(Code.UNCERTAIN, "left to the silent", is_uncertain=True, replies=replies)
    bench.engine.on_refusal(first, operation, refusal, bench.now)
    bench.advance(0.01, received=tuple(bench.connections))
    is_load = answer.startswith("refused")
    assert (operation.connection is None) is is_load
    another = bench.get()
    assert (bench.holder(another) is first) is is_load, "another of its partition"


def test_nodes_on_the_failed_coordinators_side_are_tried_last() -> None:
    bench = Bench(count=5, n=3, bounds=Bounds(hedge_burst=0.0))
    operation = bench.get()
    requested = []
    reported = {"n2": "record", "n3": "unreached", "n4": "keeps nothing", "n5": "pending"}
    replies = tuple(Reply(node, answer, 1.0) for node, answer in reported.items())
    for _ in range(5):
        connection = bench.holder(operation)
        requested.append(connection.node)
        assert connection.take(0.0) == [operation]
        del connection.unanswered[operation.id]
        refusal = Refusal(Code.UNAVAILABLE, "too few", replies=replies)
        bench.engine.on_refusal(connection, operation, refusal, bench.now)
        bench.advance(0.4, received=tuple(bench.connections))
    assert requested == ["n1", "n3", "n5", "n2", "n4"]
    assert bench.holder(operation).node == "n1", "all were asked: from the beginning"


def test_storage_full_is_retried_while_other_nodes_are_down() -> None:
    bench = warmed(hedge_burst=0.0)
    full, back, dead = bench.connections
    back.state = dead.state = ConnectionState.DOWN
    operation = bench.put()
    for _ in range(5):
        assert full.take(0.0) == [operation]
        refuse(bench, full, operation, Code.STORAGE_FULL)
        bench.advance(0.5, received=(full,))
    bench.engine.on_connected(back, bench.now)
    refuse(bench, *_taken(full), Code.STORAGE_FULL)
    bench.advance(0.5, received=(full, back))
    bench.acknowledge(back, *back.take(0.0))
    assert operation.is_done
    assert operation.error is None


def test_a_retry_that_the_deadline_cuts_short_does_not_hide_a_missing_quorum() -> None:
    bench = Bench()
    operation = bench.get(timeout_s=1)
    for code in (Code.UNAVAILABLE, Code.TIMEOUT):
        refuse(bench, *_taken(operation.connection), code)
        bench.advance(0.1, received=tuple(bench.connections))
    bench.advance(1, received=tuple(bench.connections))
    assert type(operation.error) is Unavailable


def _taken(connection: NodeConnection) -> tuple[NodeConnection, Operation]:
    (operation,) = connection.take(0.0)
    return connection, operation


def test_retries_beyond_the_budget_are_delayed_instead_of_failing() -> None:
    bench = warmed(retry_share=0.0, retry_burst=1.0, retry_scarce_ms=400.0, hedge_burst=0.0)
    operations = refuse_many(bench, 10, Code.TIMEOUT)
    bench.advance(0.39, received=tuple(bench.connections))
    assert len(left(bench)) == 1
    bench.advance(0.3, received=tuple(bench.connections))
    assert len(left(bench)) == 9
    assert all(operation.error is None for operation in operations)


def test_uncertain_put_is_retried_slowly_on_overload_instead_of_failing() -> None:
    bench = warmed(retry_share=0.0, retry_burst=0.0, retry_scarce_ms=400.0, hedge_burst=0.0)
    operation = bench.put(timeout_s=20.0)
    connections = bench.connections
    connections[0].take(0.0)
    bench.engine.on_broken(connections[0], "unreached", bench.now)
    sent = 0
    for _ in range(100):
        for connection in connections[1:]:
            for taken in connection.take(0.0):
                sent += 1
                refuse(bench, connection, taken, Code.OVERLOADED, 5)
        bench.advance(0.05, received=tuple(connections[1:]))
    assert not operation.is_done
    assert 3 <= sent <= 6, "in five seconds"


def test_overload_extends_a_postponable_deadline_up_to_a_limit() -> None:
    bench = Bench(bounds=Bounds(retry_burst=0.0))
    operation = Operation("default", b"k", kinds.PUT, value=b"v")
    operation.timeout_s = 5.0
    bench.submit(operation, timeout_s=5.0)
    began = bench.now
    while not operation.is_done:
        for connection in bench.connections:
            for taken in connection.take(0.0):
                refuse(bench, connection, taken, Code.OVERLOADED, 4_500)
        bench.advance(0.5, received=tuple(bench.connections))
    assert isinstance(operation.error, Overloaded)
    assert 50.0 < bench.now - began <= 61.0


def test_overload_does_not_extend_the_deadline_of_an_uncertain_put() -> None:
    bench = Bench()
    operation = Operation("default", b"k", kinds.PUT, value=b"v")
    operation.timeout_s = 5.0
    bench.submit(operation, timeout_s=5.0)
    first, second = bench.connections[:2]
    first.take(0.0)
    refuse(bench, first, operation, Code.UNCERTAIN)
    bench.advance(0.5)
    second.take(0.0)
    deadline = operation.deadline
    refuse(bench, second, operation, Code.OVERLOADED, 4_500)
    assert operation.deadline == deadline

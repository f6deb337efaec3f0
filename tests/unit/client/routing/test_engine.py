"""Tests of the client's engine without sockets. Each test acts as the nodes and the clock."""

from __future__ import annotations

import pytest

from kvclient._routing import kinds
from kvclient._routing.operation import PUT_EXPLICIT, ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._sessions.session import Session
from kvclient._sessions.write_ids import CLIENT_BYTES
from kvclient.bounds import Bounds
from kvclient.errors import Overloaded, Timeout, Unavailable, Uncertain
from tests.support.fakes.cluster import EPOCH_HLC, Bench, FakeWaiter, context_of


def state(connection: NodeConnection) -> ConnectionState:
    """Return the state through a function, so that type checkers do not narrow it."""
    return connection.state


def test_put_on_a_broken_stream_is_retried_with_the_same_write_id(
    bench: Bench,
) -> None:
    operation = bench.put()
    first, second = bench.connections[:2]
    before = first.take(0.0)[0].write_id, operation.timestamp
    bench.engine.on_broken(first, "unreached", bench.now)
    assert second.outbox == [operation]
    assert (operation.write_id, operation.timestamp) == before
    second.take(0.0)
    bench.acknowledge(second, operation)
    assert operation.is_done
    assert operation.error is None


def test_put_acknowledged_by_two_nodes_finishes_once(bench: Bench) -> None:
    operation = bench.put()
    first, second = bench.connections[:2]
    first.take(0.0)
    bench.advance(0.3)
    assert second.take(0.0) == [operation]
    bench.acknowledge(first, operation)
    bench.acknowledge(second, operation)
    assert operation.waiter.results == [operation]  # type: ignore[union-attr]


def test_silent_node_is_suspected_and_its_operations_are_rerouted(bench: Bench) -> None:
    operation = bench.get()
    first, second = bench.connections[:2]
    first.take(0.0)
    bench.advance(0.19)
    assert state(first) is ConnectionState.READY
    bench.advance(0.1)
    assert state(first) is ConnectionState.SUSPECTED
    assert bench.suspected == ["n1"]
    assert second.outbox == [operation]
    bench.engine.on_frame(first, bench.now)
    assert state(first) is ConnectionState.READY


def test_node_that_sends_heartbeats_is_not_suspected(bench: Bench) -> None:
    bench.get()
    first = bench.connections[0]
    first.take(0.0)
    bench.advance(1.0, received=(first,))
    assert first.state is ConnectionState.READY


def test_no_node_is_suspected_after_a_local_stall(bench: Bench) -> None:
    bench.get()
    bench.connections[0].take(0.0)
    bench.alarms.clear()
    bench.engine.on_alarm(bench.now + 3.0)
    assert bench.suspected == []


def test_unsent_put_is_rerouted_from_a_suspected_node_without_becoming_uncertain(
    bench: Bench,
) -> None:
    operation = bench.put(timeout_s=0.5)
    bench.advance(0.3)
    assert bench.connections[0].outbox == []
    assert bench.connections[1].outbox == [operation]
    bench.advance(1.0)
    assert isinstance(operation.error, Unavailable)


def test_put_that_was_never_sent_fails_as_unavailable(bench: Bench) -> None:
    for connection in bench.connections:
        connection.state = ConnectionState.DOWN
    operation = bench.put(timeout_s=1.0)
    bench.advance(2.0)
    assert isinstance(operation.error, Unavailable)
    assert operation.error.outcome == "not applied"


def test_deadline_makes_an_unanswered_put_uncertain_and_a_get_time_out(bench: Bench) -> None:
    put, get = bench.put(timeout_s=1.0), bench.get(timeout_s=1.0)
    for _ in range(20):
        for connection in bench.connections:
            connection.take(0.0)
        bench.advance(0.1)
    assert isinstance(put.error, Uncertain)
    assert isinstance(get.error, Timeout)
    assert put.error.replies
    assert not any(connection.unanswered for connection in bench.connections)


def test_put_refused_after_a_broken_stream_is_uncertain(bench: Bench) -> None:
    operation = bench.put(timeout_s=1.0)
    first, second, third = bench.connections
    first.take(0.0)
    bench.engine.on_broken(first, "unreached", bench.now)
    third.state = ConnectionState.DOWN
    while not operation.is_done:
        for taken in second.take(0.0):
            del second.unanswered[taken.id]
            bench.engine.on_refusal(second, taken, Refusal(Code.UNAVAILABLE, "no"), bench.now)
        bench.advance(0.05, received=(second,))
    assert isinstance(operation.error, Uncertain)


def test_early_deadline_is_met_among_operations_with_later_deadlines(
    bench: Bench,
) -> None:
    late, early = bench.get(timeout_s=9.0), bench.get(timeout_s=0.05)
    bench.advance(0.06)
    assert early.is_done
    assert not late.is_done


def test_operations_beyond_the_in_flight_limit_are_rejected() -> None:
    bench = Bench(bounds=Bounds(operations_in_flight=1))
    bench.get()
    refused = bench.get()
    assert isinstance(refused.error, Overloaded)
    assert refused.error.retry_after > 0
    assert bench.engine.metrics.overloaded == 1


def test_new_operations_are_rejected_while_an_outbox_is_stuck() -> None:
    bench = Bench(bounds=Bounds(frame_operations=4, queue_ms=1_000.0))
    for number in range(9):
        bench.get(b"k%d" % number)
    first = bench.connections[0]
    bench.advance(0.9, received=(first,))
    assert bench.get(b"early").error is None
    bench.advance(0.2, received=(first,))
    refused = bench.get(b"late")
    assert isinstance(refused.error, Overloaded)
    assert refused.error.retry_after > 0
    while first.outbox:
        first.take(0.0)
    bench.advance(0.02, received=(first,))
    assert bench.get(b"again").error is None


def test_batch_operations_are_accepted_while_an_outbox_is_stuck() -> None:
    bench = Bench(bounds=Bounds(frame_operations=4, queue_ms=1_000.0))
    for number in range(9):
        bench.get(b"k%d" % number)
    bench.advance(1.1, received=(bench.connections[0],))
    alone, of_many = (Operation("default", b"late", kinds.GET) for _ in range(2))
    for operation in (alone, of_many):
        operation.waiter, operation.deadline = FakeWaiter(), bench.now + 5
        bench.engine.submit(operation, bench.now, is_of_many=operation is of_many)
    assert isinstance(alone.error, Overloaded)
    assert of_many.error is None


def test_the_bytes_in_flight_are_bounded() -> None:
    bench = Bench(bounds=Bounds(bytes_in_flight=1000))
    operation = bench.submit(Operation("default", b"k", kinds.PUT, value=b"v" * 1000))
    assert isinstance(operation.error, Overloaded)


def test_put_is_restamped_above_a_newer_version(bench: Bench) -> None:
    operation = bench.put()
    connection = bench.connections[0]
    connection.take(0.0)
    before, stamp, number = operation.write_id, operation.timestamp, operation.id
    newer = stamp + (5_000 << 16)
    bench.acknowledge(connection, operation, context=context_of((1, 1)), newer=newer)
    assert operation.id in bench.engine.pending
    assert operation.write_id != before
    assert operation.timestamp > newer
    assert operation.context == context_of((1, 1))
    assert operation.flags & PUT_EXPLICIT == 0
    assert operation.id != number
    assert bench.engine.metrics.restamps == 1
    connection.take(0.0)
    bench.acknowledge(connection, operation, context=context_of((1, 2)))
    assert operation.is_done
    assert operation.error is None


def test_put_is_restamped_at_most_once(bench: Bench) -> None:
    """A contended key always has a newer version."""
    operation = bench.put()
    connection = bench.connections[0]
    for _ in range(2):
        connection.take(0.0)
        bench.acknowledge(connection, operation, newer=operation.timestamp + 1)
    assert operation.is_done
    assert operation.error is None
    assert bench.engine.metrics.restamps == 1


def test_a_put_with_an_explicit_context_is_never_restamped(bench: Bench) -> None:
    operation = bench.put(flags=PUT_EXPLICIT, context=context_of((1, 1)))
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], operation, newer=EPOCH_HLC * 2)
    assert operation.is_done
    assert operation.context == context_of((1, 1))


def test_a_put_still_being_restamped_at_the_deadline_is_uncertain(bench: Bench) -> None:
    operation = bench.put(timeout_s=0.1)
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], operation, newer=operation.timestamp + 1)
    bench.advance(0.2)
    assert isinstance(operation.error, Uncertain)


def test_a_put_that_was_also_sent_elsewhere_is_not_restamped(bench: Bench) -> None:
    operation = bench.put()
    first, second = bench.connections[:2]
    first.take(0.0)
    bench.advance(0.3)
    assert second.outbox == [operation]
    bench.acknowledge(first, operation, newer=operation.timestamp + 1)
    assert operation.is_done
    assert operation.error is None
    assert bench.engine.metrics.restamps == 0


def test_put_is_restamped_if_its_earlier_attempt_was_not_applied(bench: Bench) -> None:
    operation = bench.put()
    first, second = bench.connections[:2]
    first.take(0.0)
    del first.unanswered[operation.id]
    bench.engine.on_refusal(first, operation, Refusal(Code.UNAVAILABLE, "no"), bench.now)
    bench.advance(0.1)
    second.take(0.0)
    bench.acknowledge(second, operation, newer=operation.timestamp + 1)
    assert bench.engine.metrics.restamps == 1


def test_unapplied_put_is_not_retried_just_before_its_deadline(
    bench: Bench,
) -> None:
    operation = bench.put(timeout_s=0.1)
    first = bench.connections[0]
    first.take(0.0)
    bench.advance(0.085, received=(first,))
    del first.unanswered[operation.id]
    bench.engine.on_refusal(first, operation, Refusal(Code.UNAVAILABLE, "no"), bench.now)
    bench.advance(0.014)
    assert [connection.outbox for connection in bench.connections] == [[]] * len(bench.connections)
    assert not operation.is_done
    bench.advance(0.01)
    assert type(operation.error) is Unavailable


def test_session_context_is_sent_with_the_next_operation_on_the_key() -> None:
    bench = Bench(session=Session())
    operation = bench.put()
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], operation, context=context_of((1, 1)))
    assert bench.get().context == context_of((1, 1))
    assert bench.get(b"other").context == b""


def test_sessions_of_one_client_are_independent() -> None:
    bench, mine, yours = Bench(session=Session()), Session(), Session()
    for number, session in enumerate((None, mine, yours)):
        operation = bench.put(session=session)
        bench.connections[0].take(0.0)
        bench.acknowledge(bench.connections[0], operation, context=context_of((1, 1 + number)))
    assert bench.get(session=mine).context == context_of((1, 2))
    assert bench.get(session=yours).context == context_of((1, 3))
    assert bench.get().context == context_of((1, 1))


def test_each_session_has_its_own_increasing_write_ids() -> None:
    bench, mine, yours = Bench(session=Session()), Session(), Session()
    turns = [None, mine, yours, mine, None, yours, mine]
    ids = [(session, bench.put(session=session).write_id) for session in turns]
    names = set()
    for session in (None, mine, yours):
        own = [each for whose, each in ids if whose is session]
        assert own == sorted(set(own))
        names |= {each[:CLIENT_BYTES] for each in own}
    assert len(names) == 3


def test_client_restored_from_a_snapshot_reuses_no_write_id() -> None:
    """Nodes would acknowledge its writes, but discard them as duplicates."""
    bench, restored = Bench(), Bench()  # the same seed gives the same state, as a snapshot would
    before = [bench.put().write_id for _ in range(10)]
    restored.now += 0.01
    restored.engine.clock.observe(EPOCH_HLC, (EPOCH_HLC >> 16) + 60_000, restored.now)
    after = [restored.put().write_id for _ in range(10)]
    assert before[0][:CLIENT_BYTES] == after[0][:CLIENT_BYTES]
    assert after == sorted(after)
    assert before[-1] < after[0]


def test_puts_discarded_as_duplicates_after_a_rollback_are_redone() -> None:
    bench = Bench()
    puts = [bench.put(), bench.put()]
    bench.connections[0].take(0.0)
    unknown = puts[1].timestamp + 5_000
    for operation in puts:
        stale = operation.write_id
        bench.acknowledge(bench.connections[0], operation, latest=unknown)
        assert not operation.is_done
        assert operation.write_id[:CLIENT_BYTES] != stale[:CLIENT_BYTES]
        assert operation.timestamp > unknown
    bench.connections[0].take(0.0)
    for operation in puts:
        bench.acknowledge(bench.connections[0], operation)
        assert operation.is_done


def test_put_replaced_by_a_later_put_of_its_client_is_not_redone() -> None:
    bench = Bench()
    early, late = bench.put(), bench.put()
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], early, latest=late.timestamp)
    assert early.is_done


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.UNCERTAIN])
def test_put_with_a_wrong_time_gets_a_new_one_unless_it_may_have_applied(code: Code) -> None:
    bench, wall_ms = Bench(), (EPOCH_HLC >> 16) - 300_000
    operation = bench.put(ttl_ms=1_500)
    first, connection = (operation.write_id, operation.timestamp), bench.connections[0]
    connection.take(0.0)
    bench.engine.clock.observe(wall_ms << 16, wall_ms, bench.now)
    del connection.unanswered[operation.id]
    bench.engine.on_refusal(connection, operation, Refusal(code, "refused"), bench.now)
    if code is Code.UNCERTAIN:
        assert (operation.write_id, operation.timestamp) == first
    else:
        assert operation.write_id != first[0]
        assert (operation.timestamp >> 16, operation.expires_ms) == (wall_ms, wall_ms + 1_500)


def test_put_of_get_or_set_keeps_its_timestamp_and_id_when_the_clock_is_corrected() -> None:
    bench, wall_ms = Bench(), (EPOCH_HLC >> 16) - 300_000
    fill, connection = Operation("default", b"k", kinds.FILL, value=b"v"), bench.connections[0]
    fill.write_id, fill.timestamp = first = bytes(range(16)), EPOCH_HLC
    bench.submit(fill, 5.0)
    connection.take(0.0)
    bench.engine.clock.observe(wall_ms << 16, wall_ms, bench.now)
    del connection.unanswered[fill.id]
    bench.engine.on_refusal(connection, fill, Refusal(Code.UNAVAILABLE, "refused"), bench.now)
    assert (fill.write_id, fill.timestamp) == first


def test_client_id_changes_when_the_clock_is_set_back() -> None:
    """Under the old client id, nodes would discard its writes as late duplicates."""
    bench = Bench()
    ahead = bench.put().write_id
    bench.now += 30.0
    bench.engine.clock.observe(EPOCH_HLC, (EPOCH_HLC >> 16) - 300_000, bench.now)
    behind = bench.put().write_id
    assert behind[CLIENT_BYTES:] < ahead[CLIENT_BYTES:]
    assert behind[:CLIENT_BYTES] != ahead[:CLIENT_BYTES]


def test_restamped_put_stays_in_its_session() -> None:
    bench, mine = Bench(session=Session()), Session()
    operation = bench.put(session=mine)
    first = bench.connections[0].take(0.0)[0].write_id
    bench.acknowledge(bench.connections[0], operation, newer=EPOCH_HLC + 5)
    assert operation.write_id[:CLIENT_BYTES] == first[:CLIENT_BYTES]
    assert operation.write_id > first
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], operation, context=context_of((1, 1)))
    assert bench.get(session=mine).context == context_of((1, 1))
    assert bench.get().context == b""


def test_an_explicit_context_is_sent_instead_of_the_sessions() -> None:
    bench = Bench(session=Session())
    operation = bench.put()
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], operation, context=context_of((1, 1)))
    given = context_of((2, 2))
    assert bench.put(flags=PUT_EXPLICIT, context=given).context == given


def test_expiry_is_set_once_from_the_cluster_clock(bench: Bench) -> None:
    operation = bench.put(ttl_ms=1500)
    assert operation.expires_ms == (EPOCH_HLC >> 16) + 1500
    bench.connections[0].take(0.0)
    bench.now += 0.1
    bench.engine.on_broken(bench.connections[0], "unreached", bench.now)
    assert operation.expires_ms == (EPOCH_HLC >> 16) + 1500


def test_expiry_uses_physical_time_even_if_timestamps_are_ahead(bench: Bench) -> None:
    wall_ms = EPOCH_HLC >> 16
    bench.engine.clock.observe(EPOCH_HLC + (50_000 << 16), wall_ms, bench.now)
    operation = bench.put(ttl_ms=1500)
    assert operation.timestamp >> 16 == wall_ms + 50_000
    assert operation.expires_ms == wall_ms + 1500


def test_abandoned_operation_is_not_sent(bench: Bench) -> None:
    operation = bench.put()
    bench.engine.abandon(operation)
    assert bench.connections[0].take(0.0) == []
    assert not bench.engine.pending


def test_close_makes_sent_puts_uncertain_and_unsent_puts_unavailable(bench: Bench) -> None:
    left = bench.put()
    bench.connections[0].take(0.0)
    queued = bench.put(b"other")
    bench.engine.close()
    assert isinstance(left.error, Uncertain)
    assert isinstance(queued.error, Unavailable)
    assert not bench.engine.pending


def test_close_makes_a_sent_get_unavailable(bench: Bench) -> None:
    operation = bench.get()
    bench.holder(operation).take(0.0)
    bench.engine.close()
    assert isinstance(operation.error, Unavailable)


@pytest.mark.parametrize("attempts", [1, 5])
def test_refused_operation_is_retried_on_another_node_after_a_backoff(
    bench: Bench, attempts: int
) -> None:
    operation = bench.get()
    for _ in range(attempts):
        connection = bench.holder(operation)
        connection.take(0.0)
        del connection.unanswered[operation.id]
        bench.engine.on_refusal(connection, operation, Refusal(Code.UNAVAILABLE, "no"), bench.now)
        assert operation.connection is None
        bench.advance(0.2)
        assert bench.holder(operation) is not connection
    assert bench.engine.metrics.retries == attempts


@pytest.mark.parametrize("is_large", [False, True])
def test_large_values_are_excluded_from_the_latency_average(
    bench: Bench, *, is_large: bool
) -> None:
    value = b"v" * (100_000 if is_large else 100)
    operation = bench.submit(Operation("default", b"k", kinds.PUT, value=value), 5.0, None)
    connection = bench.connections[0]
    assert (connection.take(0.0) or connection.take_bulk()) == [operation]
    bench.advance(0.1)
    bench.acknowledge(connection, operation)
    assert (connection.answer_ms == 0) is is_large


def test_ttl_of_a_restamped_put_counts_from_the_restamp(bench: Bench) -> None:
    operation = bench.put(ttl_ms=1500)
    connection = bench.holder(operation)
    connection.take(0.0)
    bench.slept_s = 60.0
    bench.acknowledge(connection, operation, newer=EPOCH_HLC + (5_000 << 16))
    assert operation.expires_ms == (operation.timestamp >> 16) + 1500
    assert operation.expires_ms >= (EPOCH_HLC >> 16) + 6500


def test_expiry_accounts_for_the_time_the_machine_was_suspended(bench: Bench) -> None:
    bench.slept_s = 60.0
    operation = bench.put(ttl_ms=1500)
    assert operation.expires_ms == (EPOCH_HLC >> 16) + 61_500


def test_operation_submitted_after_its_deadline_is_reported_as_unsent(bench: Bench) -> None:
    for operation, error in (
        (bench.put(timeout_s=0), "Unavailable"),
        (bench.get(timeout_s=0), "Timeout"),
    ):
        assert type(operation.error).__name__ == error
        assert "before the request could be sent" in str(operation.error)


def test_closed_engine_rejects_operations_as_not_applied(bench: Bench) -> None:
    bench.engine.close()
    operation = bench.put()
    assert operation.is_done
    assert str(operation.error) == "the client was closed"
    assert operation.error is not None
    assert operation.error.outcome == "not applied"


def test_replaced_put_under_the_previous_client_id_is_not_redone() -> None:
    """Redoing it would overwrite the later put that replaced it."""
    bench = Bench()
    early, late, other = bench.put(), bench.put(), bench.put(b"other")
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], late)
    bench.acknowledge(
        bench.connections[0], other, latest=other.timestamp + 5_000
    )  # this changes the client id
    bench.acknowledge(bench.connections[0], early, latest=late.timestamp)
    assert early.is_done


def test_put_that_had_expired_before_it_began_is_restamped() -> None:
    """The machine was paused for an hour, which the client learns from the response."""
    bench = Bench()
    put = bench.put(ttl_ms=600_000)
    bench.connections[0].take(0.0)
    expired_ms = put.expires_ms
    hour_ms = 3_600_000
    bench.engine.clock.observe(EPOCH_HLC, (EPOCH_HLC >> 16) + hour_ms, bench.now)
    bench.acknowledge(bench.connections[0], put)
    assert not put.is_done
    assert put.expires_ms == expired_ms + hour_ms
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], put)
    assert put.is_done


def test_restarted_read_is_queued_only_once(
    bench: Bench,
) -> None:
    read = bench.get()
    first = bench.holder(read)
    assert first.outbox == [read]
    bench.engine._restart_read(read, bench.now)
    queued = [
        connection.number
        for connection in bench.connections
        for one in connection.outbox
        if one is read
    ]
    assert queued == [bench.holder(read).number]


def test_finished_batch_reads_do_not_reference_each_other() -> None:
    bench = Bench(n=3)
    for connection in bench.connections:
        connection.supports_digests = True
    gets = [Operation("default", b"%d" % each, kinds.GET, quorum=2) for each in range(3)]
    for get in gets:
        get.waiter, get.deadline = FakeWaiter(), bench.now + 5.0
    bench.engine.submit_all(gets, bench.now)
    assert len({id(get.direct) for get in gets}) == 1
    for get in gets:
        bench.engine.abandon(get)
        bench.engine._check()
    assert {get.direct for get in gets} == {None}

"""The engine's rules for conditional operations: routing, first attempts and verdicts."""

from __future__ import annotations

import pytest

from kvclient import Session, Uncertain
from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.retry import Code, Refusal
from kvclient._sessions.session import pairs_of
from kvproto.formats.conditional import (
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
    decode_request,
    encode_result,
)
from kvproto.formats.reasons import Reason
from tests.support.fakes.cluster import EPOCH_HLC, Bench, context_of

PUT = ConditionalRequest(Action.PUT, Condition.ABSENT, b"v")
ADD = ConditionalRequest(Action.ADD, amount=1)
READ = ConditionalRequest(Action.READ)
HORIZON = EPOCH_HLC + (5_000 << 16)


@pytest.fixture
def bench():
    return Bench(n=3, session=Session())


def start(bench, request=PUT, **options):
    return bench.submit(ConditionalOperation("default", b"k", request, **options))


def send(operation):
    """Send the queued attempt, and return its node and whether it is marked as the first."""
    connection = operation.connection
    assert operation in connection.take(0.0)
    return connection.node, decode_request(operation.value).is_first


def answer(bench, node, operation, verdict, version=0, context=b""):
    bench.connections[node - 1].unanswered.pop(operation.id)
    operation.shown, operation.seen = encode_result(ConditionalResult(verdict, version)), context
    bench.engine.on_puts([operation], bench.now)
    bench.engine._check()


def refuse(bench, operation, code, message="refused", reason=Reason.OTHER):
    connection = operation.connection
    del connection.unanswered[operation.id]
    bench.engine.on_refusal(connection, operation, Refusal(code, message, reason=reason), bench.now)
    bench.advance(0.1)


def lose_first_attempt(bench, operation):
    assert send(operation) == ("n1", True)
    bench.engine.on_broken(bench.connections[0], "unreached", bench.now)
    assert send(operation) == ("n2", False)


def test_operation_goes_to_the_first_replica_although_another_has_an_open_frame(bench):
    bench.connections[1].queue(bench.put(), bench.now)
    bench.connections[0].outbox.clear()
    assert send(start(bench)) == ("n1", True)


def test_slow_operation_is_not_hedged(bench):
    bench.engine._attempts.hedging.after_s = lambda now: 0.02
    operation = start(bench)
    send(operation)
    bench.advance(1.0, received=tuple(bench.connections))
    assert operation.attempts == 1


def test_retry_keeps_the_write_id_and_timestamp(bench):
    operation = start(bench)
    identity = operation.write_id, operation.timestamp
    lose_first_attempt(bench, operation)
    assert (operation.write_id, operation.timestamp) == identity


def test_attempt_that_was_never_sent_or_not_applied_does_not_count(bench):
    operation = start(bench)
    bench.engine.on_broken(bench.connections[0], "unreached", bench.now)
    assert send(operation) == ("n2", True)
    refuse(bench, operation, Code.UNAVAILABLE)
    assert send(operation) == ("n3", True)
    answer(bench, 3, operation, Verdict.UNRECORDED)
    assert operation.result.verdict is Verdict.UNRECORDED


def test_unrecorded_is_ignored_while_another_attempt_may_succeed(bench):
    operation = start(bench)
    write_id = operation.write_id
    send(operation)
    bench.advance(0.3)
    assert send(operation) == ("n2", False)
    bench.engine.on_frame(bench.connections[0], bench.now)
    answer(bench, 1, operation, Verdict.UNRECORDED)
    assert not operation.is_done
    assert (send(operation), operation.write_id) == (("n1", False), write_id)
    answer(bench, 1, operation, Verdict.WON, 7)
    assert operation.result == ConditionalResult(Verdict.WON, 7)


def test_only_attempt_is_repeated_above_the_horizon_after_forgotten(bench):
    operation = start(bench)
    write_id = operation.write_id
    send(operation)
    answer(bench, 1, operation, Verdict.FORGOTTEN, HORIZON)
    assert send(operation) == ("n1", True)
    assert operation.write_id != write_id
    assert operation.timestamp > HORIZON
    assert not operation.may_have_applied


def test_forgotten_after_a_lost_attempt_is_uncertain(bench):
    operation = start(bench)
    lose_first_attempt(bench, operation)
    answer(bench, 2, operation, Verdict.FORGOTTEN, HORIZON)
    assert isinstance(operation.error, Uncertain)


def test_sequence_takes_a_new_id_after_forgotten_even_if_an_attempt_was_lost(bench):
    operation = start(bench, ADD)
    lose_first_attempt(bench, operation)
    answer(bench, 2, operation, Verdict.FORGOTTEN, HORIZON)
    assert send(operation) == ("n2", True)
    assert operation.timestamp > HORIZON


def test_each_node_gets_one_retry_after_reporting_an_uncertain_outcome(bench):
    operation = start(bench)
    attempts = []
    for _ in range(4):
        attempts.append(send(operation))
        refuse(bench, operation, Code.UNCERTAIN)
    assert attempts == [("n1", True), ("n1", False), ("n2", False), ("n2", False)]


def test_resumed_operation_keeps_its_identity_and_is_never_a_first_attempt(bench):
    operation = start(bench)
    bench.engine.abandon(operation)
    again = bench.submit(operation.resumed())
    assert send(again) == ("n1", False)
    assert (again.write_id, again.timestamp) == (operation.write_id, operation.timestamp)
    answer(bench, 1, again, Verdict.FORGOTTEN, HORIZON)
    assert isinstance(again.error, Uncertain)


def test_resumed_operation_that_cannot_start_stays_uncertain(bench):
    operation = start(bench)
    bench.engine.close()
    assert isinstance(bench.submit(operation.resumed()).error, Uncertain)


@pytest.mark.parametrize(("request_", "is_uncertain"), [(PUT, True), (READ, False)])
def test_only_a_write_is_uncertain_at_its_deadline(bench, request_, is_uncertain):
    operation = start(bench, request_)
    lose_first_attempt(bench, operation)
    refuse(bench, operation, Code.UNCERTAIN)
    send(operation)
    bench.advance(6.0)
    assert operation.error is not None
    assert (operation.error.outcome == "uncertain") is is_uncertain


def test_malformed_result_of_a_write_is_uncertain(bench):
    operation = start(bench)
    send(operation)
    bench.acknowledge(bench.connections[0], operation)
    assert isinstance(operation.error, Uncertain)


def test_later_plain_put_carries_the_context_and_exceeds_the_version(bench):
    operation = start(bench)
    send(operation)
    answer(bench, 1, operation, Verdict.WON, HORIZON, context_of((7, 3)))
    put = bench.put()
    assert pairs_of(put.context) == {7: 3}
    assert put.timestamp > HORIZON


def test_session_keeps_a_plain_write_that_the_conditional_read_has_not_seen(bench):
    put = bench.put()
    bench.connections[0].take(0.0)
    bench.acknowledge(bench.connections[0], put, context=context_of((9, 1)))
    operation = start(bench, READ)
    send(operation)
    answer(bench, 1, operation, Verdict.WON, context=context_of((7, 3)))
    get = bench.get()
    assert get.context
    assert get.watermark


def test_absolute_expiry_is_converted_again_once_the_clock_is_corrected(bench):
    right_ms = bench.engine.clock.wall_ms(bench.now) - 300_000
    operation = start(bench, expires_at_ms=right_ms + 9_000)
    send(operation)
    bench.engine.clock.observe(right_ms << 16, right_ms, bench.now)
    refuse(bench, operation, Code.UNAVAILABLE)
    assert (operation.timestamp >> 16, decode_request(operation.value).ttl_ms) == (right_ms, 9_000)


def test_absolute_expiry_is_sent_as_the_time_that_remains(bench):
    now_ms = bench.engine.clock.wall_ms(bench.now)
    for expires_ms, ttl_ms in ((now_ms + 900, 900), (now_ms - 900, 1)):
        assert decode_request(start(bench, expires_at_ms=expires_ms).value).ttl_ms == ttl_ms

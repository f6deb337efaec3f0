"""Tests of which refusals are retried, and of the errors for those that are not."""

from __future__ import annotations

import pytest

from kvclient import errors
from kvclient._routing import kinds
from kvclient._routing.operation import ConnectionState, Operation
from kvclient._routing.retry import Code, Refusal, error_at_deadline, error_now
from tests.support.fakes.cluster import Bench


def put() -> Operation:
    operation = Operation("default", b"k", kinds.PUT, value=b"v")
    operation.deadline, operation.attempts = 10.0, 1
    return operation


def verdict(operation: Operation, code: Code, retry_after_ms: int = 0) -> errors.KVError | None:
    refusal = Refusal(code, "why", retry_after_ms=retry_after_ms)
    return error_now(operation, refusal, nodes=3, now=0.0)


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (Code.INVALID_REQUEST, errors.InvalidRequest),
        (Code.UNKNOWN_KEYSPACE, errors.UnknownKeyspace),
        (Code.UNAUTHENTICATED, errors.Unauthenticated),
        (Code.PERMISSION_DENIED, errors.PermissionDenied),
    ],
)
def test_final_refusals_fail_at_once_as_not_applied(
    code: Code, error: type[errors.KVError]
) -> None:
    found = verdict(put(), code)
    assert type(found) is error
    assert found.outcome == "not applied"
    assert not found.retry_safe


def test_final_refusal_is_uncertain_while_another_attempt_is_unanswered() -> None:
    operation = put()
    operation.others = tuple(Bench().connections[:1])
    found = verdict(operation, Code.INVALID_REQUEST)
    assert found is not None
    assert found.outcome == "uncertain"


@pytest.mark.parametrize(
    "code",
    [
        Code.UNAVAILABLE,
        Code.UNCERTAIN,
        Code.TIMEOUT,
        Code.OVERLOADED,
        Code.INTERNAL,
        Code.STALE_EPOCH,
    ],
)
def test_transient_refusals_are_retried(code: Code) -> None:
    assert verdict(put(), code) is None


@pytest.mark.parametrize(
    ("code", "error"),
    [(Code.STORAGE_FULL, errors.StorageFull), (Code.CORRUPT_DATA, errors.CorruptData)],
)
def test_node_specific_refusals_fail_once_every_node_has_refused(
    code: Code, error: type[errors.KVError]
) -> None:
    operation, connections = put(), tuple(Bench().connections)
    operation.attempts = 9
    for count in (1, 2):
        operation.refused = connections[:count]
        assert verdict(operation, code) is None
    operation.refused = connections
    found = verdict(operation, code)
    assert type(found) is error
    assert found.outcome == "not applied"


def test_refusal_after_an_uncertain_attempt_is_never_not_applied() -> None:
    operation = put()
    operation.may_have_applied = True
    assert isinstance(verdict(operation, Code.INVALID_REQUEST), errors.Uncertain)
    denial = verdict(operation, Code.PERMISSION_DENIED)
    assert isinstance(denial, errors.PermissionDenied)
    assert denial.outcome == "uncertain"
    assert verdict(operation, Code.OVERLOADED) is None


def test_overload_fails_at_once_if_retry_after_is_past_the_deadline() -> None:
    found = verdict(put(), Code.OVERLOADED, 20_000)
    assert isinstance(found, errors.Overloaded)
    assert found.retry_after == 20.0


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (Code.UNAVAILABLE, errors.Unavailable),
        (Code.OVERLOADED, errors.Overloaded),
        (Code.STORAGE_FULL, errors.StorageFull),
        (Code.CORRUPT_DATA, errors.CorruptData),
    ],
)
def test_last_refusal_is_the_deadline_error_unless_the_put_may_have_applied(
    code: Code, error: type[errors.KVError]
) -> None:
    operation = put()
    operation.failure = Refusal(code, "why")
    found = error_at_deadline(operation)
    assert (type(found), found.outcome) == (error, "not applied")
    operation.may_have_applied = True
    assert type(error_at_deadline(operation)) is errors.Uncertain


def test_deadline_error_of_an_unsent_operation_depends_on_the_connection_state() -> None:
    connection, get = Bench().connections[0], Operation("default", b"k", kinds.GET)
    for operation, error in ((put(), errors.Unavailable), (get, errors.Timeout)):
        operation.connection = connection
        connection.state = ConnectionState.READY
        found = error_at_deadline(operation)
        assert type(found) is error
        assert str(found) == "timed out before the request could be sent"
        connection.state = ConnectionState.CONNECTING
        assert "no node could be reached" in str(error_at_deadline(operation))


def test_a_read_that_was_refused_as_unauthenticated_does_not_end_as_a_timeout() -> None:
    operation = Operation("default", b"k", kinds.GET)
    operation.others = tuple(Bench().connections[:1])
    operation.failure = Refusal(Code.UNAUTHENTICATED, "removed")
    assert type(error_at_deadline(operation)) is errors.Unauthenticated


@pytest.mark.parametrize("in_flight", [0, 1])
@pytest.mark.parametrize(
    ("code", "error"), [(Code.UNAVAILABLE, errors.Unavailable), (Code.TIMEOUT, errors.Timeout)]
)
def test_a_read_without_a_quorum_has_the_same_error_whether_or_not_a_retry_is_in_flight(
    code, error, in_flight
):
    operation = Operation("default", b"k", kinds.GET)
    operation.others = tuple(Bench().connections[:in_flight])
    operation.failure = Refusal(code, "read quorum not met")
    assert type(error_at_deadline(operation)) is error

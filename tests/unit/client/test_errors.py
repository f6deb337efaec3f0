"""The outcome and retry advice of each error, and that errors can be copied and pickled."""

from __future__ import annotations

import copy
import pickle

import pytest

import kvclient
from kvclient import errors
from kvproto.formats.reasons import Reason

TABLE = [
    (errors.InvalidRequest, "not applied", False),
    (errors.UnknownKeyspace, "not applied", False),
    (errors.Unavailable, "not applied", True),
    (errors.Uncertain, "uncertain", True),
    (errors.Timeout, None, True),
    (errors.Overloaded, "not applied", True),
    (errors.StorageFull, "not applied", True),
    (errors.CorruptData, None, True),
    (errors.Unauthenticated, "not applied", False),
    (errors.PermissionDenied, "not applied", False),
]


@pytest.mark.parametrize(("kind", "outcome", "retry_safe"), TABLE)
def test_each_error_has_its_outcome_and_retry_advice(
    kind: type[errors.KVError], outcome: str | None, retry_safe: bool
) -> None:
    error = kind("why")
    assert isinstance(error, errors.KVError)
    assert (error.outcome, error.retry_safe, error.replies) == (outcome, retry_safe, ())
    assert str(error) == "why"


def test_a_partial_failure_has_the_worst_outcome_of_its_keys() -> None:
    failures = {"a": errors.Unavailable("no"), "b": errors.Uncertain("?"), "c": 1}
    error = errors.PartialFailure(failures)
    assert error.outcome == "uncertain"
    assert error.retry_safe
    assert str(error) == "2 of 3 keys failed; the first: no"
    assert errors.PartialFailure({"a": errors.InvalidRequest("x")}).retry_safe is False


FAILED = errors.Uncertain("why", replies=(errors.Reply("n1", "pending", 1.5),))
WRITTEN = kvclient.WriteResult(b"context", ("n1",), 7)
SPECIAL: dict[type, errors.KVError] = {
    errors.Overloaded: errors.Overloaded("why", retry_after=0.5),
    errors.PartialFailure: errors.PartialFailure({"a": FAILED, b"b": WRITTEN}),
    errors.MultipleValues: errors.MultipleValues((b"new", b"old"), b"context"),
}
PUBLIC = [
    kind
    for kind in map(vars(kvclient).get, kvclient.__all__)
    if isinstance(kind, type) and issubclass(kind, errors.KVError)
]


def describe(error: errors.KVError) -> object:
    """Return an error's type, message and attributes, including those of nested errors."""
    parts = getattr(error, "errors", {})
    rest = {name: x for name, x in vars(error).items() if name not in ("errors", "results")}
    return type(error), str(error), rest, {key: describe(part) for key, part in parts.items()}


@pytest.mark.parametrize("kind", PUBLIC)
def test_every_error_survives_copying_and_pickling(kind: type[errors.KVError]) -> None:
    error = SPECIAL.get(kind) or kind("why", replies=FAILED.replies)
    error.add_note("seen by a worker")
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
        assert describe(other) == describe(error)
    if isinstance(error, errors.PartialFailure):
        assert pickle.loads(pickle.dumps(error)).results[b"b"] == WRITTEN


def test_pickled_reason_of_a_later_release_is_read_as_other() -> None:
    data = pickle.dumps(errors.with_reason(errors.Unavailable("why"), Reason.NOT_RESPONDING))
    assert b"kvproto" not in data
    assert pickle.loads(data).reason is Reason.NOT_RESPONDING
    assert pickle.loads(data.replace(b"not_resp", b"new_resp")).reason is Reason.OTHER

"""The search accepts the histories that a register can produce, and rejects the others."""

from __future__ import annotations

import pytest

from kvproto.formats.conditional import (
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
)
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN
from tests.sim.checks.linearizability import REJECTED, ConditionalCall, find_misfit

MS = 1_000


def call(request, span, outcome, version=0, value=None):
    began_us, ended_us = (MS * at for at in span)
    made = ConditionalCall(b"key", request, began_us, request.ttl_ms, ended_us, outcome)
    result = ConditionalResult(
        Verdict.FAILED if outcome == REJECTED else Verdict.WON, version, value
    )
    if outcome in (OK, REJECTED):
        made.result = result
    elif version:
        made.proposed[result] = None
    return made


def create(value, span, version, outcome=OK, *, found=None, ttl_ms=0):
    request = ConditionalRequest(Action.PUT, Condition.ABSENT, value, ttl_ms=ttl_ms)
    return call(request, span, outcome, version, found)


def swap(expected, value, span, version):
    return call(
        ConditionalRequest(Action.PUT, Condition.VERSION, value, expected), span, OK, version
    )


def delete(span, version, outcome=OK):
    return call(ConditionalRequest(Action.DELETE, Condition.PRESENT), span, outcome, version)


def read(value, span, version=0):
    return call(ConditionalRequest(Action.READ), span, OK, version, value)


def add(number, span, version, outcome=OK):
    return call(ConditionalRequest(Action.ADD, amount=1), span, outcome, version, b"%d" % number)


X = create(b"x", (0, 10), 5)
LEASE = create(b"x", (0, 10), 5, ttl_ms=100)
MAYBE = create(b"x", (0, 10), 5, UNCERTAIN)

LEGAL = {
    "reads overlap a write": [X, read(b"x", (1, 4), 5), read(None, (2, 20))],
    "the loser sees the winner": [X, create(b"y", (0, 5), 5, REJECTED, found=b"x")],
    "a rejection from a receipt has no value": [X, create(b"y", (20, 30), 5, REJECTED)],
    "an uncertain write takes effect late": [MAYBE, read(None, (20, 30)), read(b"x", (40, 50), 5)],
    "an uncertain write takes no effect": [MAYBE, create(b"y", (20, 30), 6)],
    "an uncertain delete makes room": [
        X,
        delete((11, 12), 6, UNCERTAIN),
        create(b"y", (20, 30), 7),
    ],
    "an uncertain addition leaves a gap": [add(1, (0, 10), 5, UNCERTAIN), add(2, (20, 30), 6)],
    "a lease is taken over after its TTL": [LEASE, create(b"y", (95, 105), 6)],
}
ILLEGAL = {
    "two callers get one name": [X, create(b"y", (0, 10), 6)],
    "two writes replace one version": [X, swap(5, b"y", (20, 30), 6), swap(5, b"z", (20, 30), 7)],
    "a read misses a write": [X, read(None, (10, 20))],
    "a read precedes its write": [read(b"x", (0, 10), 5), create(b"x", (20, 30), 5)],
    "a read has another version": [X, read(b"x", (20, 30), 6)],
    "a value disappears again": [MAYBE, read(b"x", (20, 30), 5), read(None, (40, 50))],
    "a write that was not applied is read": [
        create(b"x", (0, 10), 5, NOT_APPLIED),
        read(b"x", (20, 30), 5),
    ],
    "a condition that holds is rejected": [create(b"x", (0, 10), 0, REJECTED)],
    "versions fall after a delete": [X, delete((20, 30), 7), create(b"y", (40, 50), 6)],
    "a number is given twice": [add(1, (0, 10), 5), add(1, (0, 10), 6)],
    "a number is skipped without a reason": [add(1, (0, 10), 5), add(3, (20, 30), 6)],
    "a lease ends early": [LEASE, create(b"y", (80, 90), 6)],
    "a lease ends late": [LEASE, read(b"x", (120, 130), 5)],
    "an expired value returns": [LEASE, read(None, (100, 102)), read(b"x", (103, 105), 5)],
}


@pytest.mark.parametrize("name", LEGAL)
def test_legal_history_is_accepted(name):
    assert find_misfit(LEGAL[name]) is None


@pytest.mark.parametrize("name", ILLEGAL)
def test_illegal_history_is_rejected(name):
    assert find_misfit(ILLEGAL[name]) in ILLEGAL[name]


def test_clock_skew_moves_an_expiry_but_never_undoes_it():
    assert find_misfit(ILLEGAL["a lease ends early"], skew_us=20 * MS) is None
    assert find_misfit(ILLEGAL["a lease ends late"], skew_us=20 * MS) is None
    assert find_misfit(ILLEGAL["an expired value returns"], skew_us=20 * MS) is not None

"""Tests for applying a batch of conditional operations to the state of a key."""

from __future__ import annotations

import pytest

from kvnode.core.requests.conditional.apply import Attempt, apply_batch
from kvnode.core.requests.conditional.register import Register
from kvnode.core.versions.receipts import (
    RECEIPT_MS,
    RECEIPTS_MAX,
    Receipt,
    encode_receipt,
    find_receipt,
)
from kvproto.formats.conditional import NUMBER_MAX, Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.expiry import NEVER
from tests.unit.core.builders import WALL_MS, stamp

READ, PUT, DELETE, ADD = Action
ABSENT = Register(None, 0, 0, 0, b"")
PRESENT = Register(b"old", stamp(-5), 0, 0, b"")


def attempt(number, *arguments, ms=0, **fields):
    return Attempt(number.to_bytes(16), stamp(ms, number), ConditionalRequest(*arguments, **fields))


def run(state, *batch, ms=0, default_ttl_ms=0):
    return apply_batch(state, batch, now_ms=WALL_MS + ms, default_ttl_ms=default_ttl_ms)


@pytest.mark.parametrize(
    ("condition", "fields", "if_absent", "if_present"),
    [
        (Condition.NONE, {}, True, True),
        (Condition.ABSENT, {}, True, False),
        (Condition.PRESENT, {}, False, True),
        (Condition.VERSION, {"version": PRESENT.version}, False, True),
        (Condition.VERSION, {"version": 0}, False, False),
        (Condition.EQUALS, {"expected": b"old"}, False, True),
        (Condition.EQUALS, {"expected": b""}, False, False),
    ],
)
def test_a_put_succeeds_exactly_if_its_condition_holds(condition, fields, if_absent, if_present):
    for state, wins in ((ABSENT, if_absent), (PRESENT, if_present)):
        applied = run(state, attempt(1, PUT, condition, b"new", is_first=True, **fields))
        assert applied.results[0].verdict is (Verdict.WON if wins else Verdict.UNRECORDED)
        assert applied.state.value == (b"new" if wins else state.value)
        assert applied.is_changed is wins


def test_a_retry_gets_its_recorded_answer_although_the_key_has_changed_since():
    add = attempt(1, ADD, amount=7)
    applied = run(ABSENT, add, attempt(2, DELETE))
    again = run(applied.state, add)
    assert again.results == applied.results[:1]
    assert (again.results[0].value, again.is_changed) == (b"7", False)


def test_a_retry_that_has_failed_cannot_succeed_later():
    create = attempt(1, PUT, Condition.ABSENT, b"new")
    applied = run(PRESENT, create, attempt(2, DELETE), create)
    assert [each.verdict for each in applied.results] == [
        Verdict.FAILED, Verdict.WON, Verdict.FAILED,
    ]  # fmt: skip
    assert applied.state.value is None


def test_a_write_whose_receipt_was_dropped_is_never_applied_again():
    adds = [attempt(number, ADD, amount=1) for number in range(1, RECEIPTS_MAX + 2)]
    state = run(ABSENT, *adds).state
    again = run(state, adds[0], adds[1])
    assert [each.verdict for each in again.results] == [Verdict.FORGOTTEN, Verdict.WON]
    assert again.results[0].version == state.horizon == adds[0].timestamp
    assert not again.is_changed


def test_old_receipts_are_dropped_by_the_next_write():
    first, late = attempt(1, PUT), RECEIPT_MS + 1
    state = run(run(ABSENT, first).state, attempt(2, PUT, ms=late), ms=late).state
    assert find_receipt(state.receipts, first.write_id) is None
    assert state.horizon == first.timestamp


def test_a_write_id_that_occurs_inside_another_receipt_is_not_a_receipt():
    receipt = encode_receipt(Receipt(bytes(range(16)), 1, Verdict.WON, 2, 3))
    assert find_receipt(receipt, receipt[8:24]) is None
    assert find_receipt(receipt, receipt[:16]).number == 3


def test_versions_grow_although_the_clock_is_behind():
    ahead = PRESENT._replace(version=stamp(9_000))
    results = run(ahead, attempt(1, DELETE), attempt(2, PUT)).results
    assert [each.version for each in results] == [stamp(9_000, 1), stamp(9_000, 2)]


def test_a_read_of_an_expired_value_changes_the_state():
    expiring = PRESENT._replace(expires_ms=WALL_MS + 1)
    assert run(expiring, attempt(1, READ))[1:] == (
        False, [(Verdict.WON, PRESENT.version, b"old", WALL_MS + 1)],
    )  # fmt: skip
    assert run(expiring, attempt(1, READ), ms=1)[1:] == (True, [(Verdict.WON, 0, None, 0)])


@pytest.mark.parametrize(
    ("action", "ttl_ms", "expires_in"),
    [(PUT, 0, 50), (PUT, 7, 7), (PUT, NEVER, None), (ADD, 0, 3), (ADD, 7, 7), (DELETE, 7, None)],
)
def test_the_expiry_is_counted_from_the_proposers_clock(action, ttl_ms, expires_in):
    state = PRESENT._replace(value=b"1", expires_ms=WALL_MS + 3)
    applied = run(state, attempt(1, action, ttl_ms=ttl_ms, ms=-2), default_ttl_ms=50)
    assert applied.state.expires_ms == (WALL_MS + expires_in if expires_in else 0)


@pytest.mark.parametrize(
    "value", [b"", b"x", b"1.5", b" 1", b"+1", b"9" * 5_000, b"%d" % NUMBER_MAX]
)
def test_add_fails_if_the_sum_is_no_integer_within_the_limits(value):
    applied = run(PRESENT._replace(value=value), attempt(1, ADD, amount=1, is_first=True))
    assert applied.results[0][::2] == (Verdict.UNRECORDED, value)
    assert not applied.is_changed


@pytest.mark.parametrize(
    ("state", "ttl_ms", "expires_ms"),
    [
        (PRESENT._replace(expires_ms=WALL_MS + 5), 70, WALL_MS + 5),
        (PRESENT, 70, 0),
        (PRESENT._replace(expires_ms=WALL_MS), 70, WALL_MS + 70),
        (ABSENT, 70, WALL_MS + 70),
        (ABSENT, 0, WALL_MS + 900),
    ],
)
def test_keep_ttl_applies_the_ttl_only_to_an_absent_or_expired_key(state, ttl_ms, expires_ms):
    put = attempt(1, PUT, value=b"new", ttl_ms=ttl_ms, keep_ttl=True)
    after = run(state, put, default_ttl_ms=900).state
    assert (after.value, after.expires_ms) == (b"new", expires_ms)


@pytest.mark.parametrize(("has_feed", "kept_ms"), [(False, 0), (True, 5)])
def test_an_expired_value_leaves_its_expiry_time_only_for_a_feed(has_feed, kept_ms):
    before = Register(b"v", 1, 5, 0, b"")
    state = apply_batch(before, [], now_ms=6, default_ttl_ms=0, has_feed=has_feed).state
    assert (state.value, state.expires_ms) == (None, kept_ms)

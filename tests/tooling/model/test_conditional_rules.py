"""The model's rules for conditional calls accept only linearizable results."""

from __future__ import annotations

import pytest

from tests.model.reference import conditional
from tests.model.reference.conditional import Condition, Refusal
from tests.model.reference.versions import MISSING, Observation, Version
from tests.tooling.model.builders import KEYS, accepts, at, model_of, readable

pytestmark = pytest.mark.slow

OLD = Observation.of(b"old")


def write(model, condition, value, result, attempt):
    arguments = KEYS, b"k", condition, (Version(value),), result, attempt
    return accepts(conditional.write_if, model, *arguments)


def holding_old(**settings):
    model = model_of(**settings)
    conditional.begin(model, KEYS, b"k")
    assert write(model, Condition("absent"), b"old", 10, at(100))
    return model


def latest(model):
    return {
        value
        for value in (None, b"old", b"new")
        if accepts(conditional.check_latest, model, KEYS, b"k", Observation.of(value), at(200))
    }


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (Condition("absent"), False),
        (Condition("present"), True),
        (Condition("equals", b"old"), True),
        (Condition("equals", b"other"), False),
        (Condition("version", b"old"), True),
        (Condition("old version", b"old"), False),
    ],
)
def test_a_condition_has_only_one_allowed_outcome(condition, holds):
    assert write(holding_old(), condition, b"new", 11, at(101)) == holds
    assert write(holding_old(), condition, b"new", Refusal(OLD), at(101)) != holds


def test_a_refusal_must_report_the_latest_value():
    assert not write(holding_old(), Condition("absent"), b"new", Refusal(MISSING), at(101))


def test_a_version_must_exceed_the_earlier_ones_even_after_a_convergence():
    model = holding_old()
    model.pin(KEYS, b"k", Observation.of(b"old", Version(b"").expiry), has_conflict=False)
    assert not write(model, Condition("present"), b"new", 10, at(101))


def test_only_a_plain_read_may_be_stale():
    model = holding_old(r=1, w=2)
    assert write(model, Condition("present"), b"new", 11, at(101))
    assert b"old" in readable(model, at(200))
    assert latest(model) == {b"new"}


def test_an_uncertain_write_may_be_seen():
    model = holding_old()
    assert write(model, Condition("present"), b"new", None, at(101, is_acknowledged=False))
    assert latest(model) == {b"old", b"new"}


def test_a_plain_write_suspends_the_guarantee():
    model = holding_old()
    assert conditional.is_guaranteed(model, KEYS, b"k", is_exclusive=True)
    model.put(KEYS, b"k", b"new", None, at(101))
    assert not conditional.is_guaranteed(model, KEYS, b"k")


@pytest.mark.parametrize(("was_retried", "allowed"), [(False, {2}), (True, {2, 3})])
def test_a_sequence_never_repeats_and_skips_only_after_a_retry(was_retried, allowed):
    def is_allowed(number):
        model = model_of()
        conditional.next_number(model, KEYS, b"k", 1, at(100))
        attempt = at(101, was_retried=was_retried)
        return accepts(conditional.next_number, model, KEYS, b"k", number, attempt)

    assert set(filter(is_allowed, (1, 2, 3))) == allowed

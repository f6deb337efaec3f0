"""Tests for tests.outside.suites: how a run is compared with the recorded results."""

from __future__ import annotations

import pytest

from tests.outside.suites import PASSED, SUITES, UNEXPLAINED, Outcome, deviations

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", SUITES)
def test_every_recorded_test_passes_or_has_a_reason(name):
    verdicts = set(SUITES[name].expected().values())
    assert PASSED in verdicts
    assert not verdicts & {UNEXPLAINED, ""}


@pytest.mark.parametrize(
    ("expected", "found", "is_accepted"),
    [
        (PASSED, PASSED, True),
        (PASSED, UNEXPLAINED, False),
        (PASSED, "HSET is refused", False),
        ("HSET is refused", "HSET is refused", True),
        ("HSET is refused", UNEXPLAINED, False),
        ("HSET is refused", PASSED, False),
        ("MSETNX takes only one key", UNEXPLAINED, True),
        (UNEXPLAINED, UNEXPLAINED, False),
    ],
)
def test_only_the_recorded_outcome_is_accepted(expected, found, is_accepted):
    assert (deviations({"test": Outcome(found, "")}, {"test": expected}) == []) is is_accepted


def test_a_test_that_did_not_run_is_a_deviation():
    assert deviations({}, {"test": PASSED}) == ["test: did not run"]

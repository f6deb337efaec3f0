"""The rules by which tests/released/calls.py compares the calls of two versions."""

import pytest

from tests.released.calls import COPIES, REPEATS, Trial, compare, main, report
from tests.released.recording import CHECK, NO_FAULT

CALL, UNDO = "the call", "the opposite change"
GOOD = {CALL: None, UNDO: None, CHECK: None}
FAILED = {CALL: "Uncertain(no response)", CHECK: None}
UNDO_FAILED = GOOD | {UNDO: "Timeout(no response)"}
WRONG = GOOD | {CHECK: "returned 2, not 1"}


class Release:
    """A fake release. Each run through the fault has the next outcome, and the last one repeats."""

    def __init__(self, *outcomes, without_fault=GOOD, was_hit=True):
        self._outcomes, self._without_fault, self._was_hit = [*outcomes], without_fault, was_hit
        self.plans = []

    def __call__(self, plan):
        if NO_FAULT in plan:
            return [Trial(NO_FAULT, "push", True, self._without_fault)]
        steps = self._outcomes[min(len(self.plans), len(self._outcomes) - 1)]
        self.plans.append(plan)
        return [Trial("pause", row, self._was_hit, steps) for row in plan["pause"]]


def compared(release, *outcomes, was_hit=True):
    today = [Trial("pause", "push", was_hit, steps) for steps in outcomes]
    return compare(release, [Trial(NO_FAULT, "push", True, GOOD), *today], ["pause"], ["push"])


@pytest.mark.parametrize(
    ("released", "today", "broken"),
    [
        (GOOD, GOOD, []),
        (GOOD, FAILED, [CALL]),
        (GOOD, UNDO_FAILED, [UNDO]),
        (GOOD, WRONG, [CHECK]),
        (FAILED, GOOD, []),
        (FAILED, FAILED, []),
        (FAILED, UNDO_FAILED, []),
        (FAILED, WRONG, [CHECK]),
        (UNDO_FAILED, FAILED, [CALL]),
        (WRONG, FAILED, []),
    ],
)
def test_a_step_is_broken_if_it_fails_only_today(released, today, broken):
    assert [each.step for each in compared(Release(released), today).breaks] == broken


def test_one_failure_today_is_a_break_and_only_the_release_runs_again():
    found = compared(release := Release(GOOD), GOOD, FAILED, GOOD)
    assert release.plans[1:] == [{"pause": ["push"] * COPIES}] * REPEATS
    assert report("0.8.0", found).splitlines() == [
        "2 calls succeed on 0.8.0, and 1 of them fail today.",
        "  pause, the call (1): Uncertain(no response)",
        "      push",
    ]


def test_a_call_that_succeeded_on_the_release_by_chance_is_reported_as_a_race():
    found = compared(Release(GOOD, GOOD, FAILED), FAILED)
    assert (found.breaks, [each.row for each in found.races]) == ([], ["push"])
    assert "sometimes on 0.8.0 too" in report("0.8.0", found)


def test_a_call_that_the_release_lacks_is_not_compared():
    release = Release(GOOD, without_fault={CALL: "AttributeError(push)", CHECK: None})
    assert compared(release, FAILED) == (0, [], [], [])


def test_a_call_that_the_fault_has_missed_proves_nothing():
    assert compared(Release(GOOD, was_hit=False), FAILED).breaks == []
    found = compared(Release(GOOD), FAILED, was_hit=False)
    assert (found.breaks, found.missed) == ([], [("pause", "push")])
    assert compared(Release(GOOD), WRONG, was_hit=False).breaks


@pytest.mark.parametrize("arguments", [["--faults", "flood"], []])
def test_a_selection_that_cannot_run_is_rejected(arguments, monkeypatch, capsys):
    monkeypatch.setenv("KVNODE_ROWS", "no such row")
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert ("invalid choice" if arguments else "matches no row") in capsys.readouterr().err

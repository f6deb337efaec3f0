"""How long a background job is paused after each failure."""

from __future__ import annotations

from kvnode.core.tasks.failures import PROBATION_US, after_failure
from tests.unit.core.builders import NOW, SECOND_US


def test_pauses_grow_up_to_an_hour_while_a_job_fails_whenever_it_resumes():
    failure, now, pauses = None, NOW, []
    for _ in range(8):
        failure = after_failure(failure, "KeyError", now, position=0)
        pauses.append((failure.resumes_at - now) // SECOND_US)
        now = failure.resumes_at
    assert pauses == [10, 40, 160, 640, 2_560, 3_600, 3_600, 3_600]
    assert failure.failures == 8


def test_failures_are_forgotten_once_a_job_has_run_for_the_probation_period():
    first = after_failure(None, "KeyError", NOW, position=0)
    end = first.resumes_at + PROBATION_US
    assert after_failure(first, "KeyError", end - 1, position=0).failures == 2
    assert after_failure(first, "KeyError", end, position=0).failures == 1

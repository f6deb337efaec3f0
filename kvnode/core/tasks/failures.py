"""The record of background jobs that have failed, and how long each of them stays paused.

A job that raises an exception may have left the node's memory half updated, so the runtime restarts
the process (docs/decisions/0027-failed-jobs-restart-the-node.md). The same job would usually fail
again at once. The restarted node therefore pauses it, for longer after each failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from kvnode.core.messages.events import Instant

FIRST_PAUSE_US = 10_000_000
PAUSE_GROWTH = 4
LONGEST_PAUSE_US = 3_600_000_000
STAGGER_US = 10_000_000
STAGGER_SLOTS = 8
"""The number of different delays, `STAGGER_US` apart, that members add before they retry a failed
job. `STAGGER_US` is longer than a node takes to start, so neighbouring members do not restart at
the same time.
"""
PROBATION_US = 3_600_000_000
"""A job's failure count is reset once the job has run for this many microseconds without
failing.
"""


class JobName(StrEnum):
    """The background jobs, named as they appear in logs, metrics and `kvnode status`."""

    SCRUBBING = "scrubbing"
    REBALANCING = "rebalancing"
    HANDOFF = "handoff"
    ANTI_ENTROPY = "anti-entropy"
    REAPING = "reaping"
    SETTLING = "settling"
    CLEANUP = "cleanup"
    TREE_REBUILD = "tree-rebuild"
    SUMMARIES = "summaries"
    FEED = "feed"
    EVICTION = "eviction"


class JobFailed(Exception):
    """A background job raised an exception, which is this exception's `__cause__`."""

    def __init__(self, job: JobName) -> None:
        super().__init__(f"the background job {job} failed")
        self.job = job


class JobFailure(NamedTuple):
    """The failure history of one background job: how often it has failed recently, when its pause
    ends, and the latest error.
    """

    failures: int
    resumes_at: Instant
    error: str
    """The type and source location of the latest exception. It never contains keys or values."""

    def is_recent(self, now: Instant) -> bool:
        """Return whether the job is still paused, or resumed less than `PROBATION_US` ago."""
        return now < self.resumes_at + PROBATION_US


JobFailures = Mapping[JobName, JobFailure]


def after_failure(
    previous: JobFailure | None, error: str, now: Instant, *, position: int
) -> JobFailure:
    """Return a job's failure history after one more failure, including the end of its next pause.

    Args:
        previous: The job's failure history so far, if it has one.
        error: A description of the exception.
        now: The monotonic time.
        position: The node's index among the members. A delay derived from it is added to the pause,
            so that nodes which failed together do not retry, and restart, together.
    """
    earlier = previous.failures if previous is not None and previous.is_recent(now) else 0
    pause_us: int = min(FIRST_PAUSE_US * PAUSE_GROWTH**earlier, LONGEST_PAUSE_US)
    stagger_us = position % STAGGER_SLOTS * STAGGER_US
    return JobFailure(earlier + 1, Instant(now + pause_us + stagger_us), error)

"""Carries the record of failed background jobs across the restart that follows a failure.

The process replaces itself with `exec`, and passes the record in an environment variable. That
needs no disk, which may be the cause of the failure, and the monotonic clock stays valid. A node
that an operator starts has no record, so it runs every job at once.
"""

from __future__ import annotations

import json
import logging
import os
import traceback
from pathlib import Path

from kvnode.core.node import Node
from kvnode.core.tasks.failures import JobFailed, JobFailure, JobFailures, JobName, after_failure
from kvnode.runtime.clock import now_us

log = logging.getLogger(__name__)

_VARIABLE = "KVNODE_FAILED_JOBS"


def inherited_failures() -> JobFailures:
    """Return the failures that this process recorded before it restarted itself."""
    recorded = json.loads(os.environ.get(_VARIABLE, "{}"))
    # The installed code may have been replaced by a release whose jobs have other names.
    return {name: JobFailure(*recorded[name]) for name in JobName if name in recorded}


def record_failure(node: Node, failed: JobFailed) -> None:
    """Log a job's failure, and arrange for the restarted process to pause the job."""
    now, cause = now_us(), failed.__cause__ or failed
    position = sum(member.number < node.number for member in node.topology.members)
    failure = after_failure(
        node.jobs.failures.get(failed.job), _describe(cause), now, position=position
    )
    os.environ[_VARIABLE] = json.dumps({**node.jobs.failures, failed.job: failure})
    log.error(
        "alarm background_job_failed job=%s failures=%d paused_s=%d error=%s",
        failed.job,
        failure.failures,
        (failure.resumes_at - now) // 1_000_000,
        failure.error,
        exc_info=cause,
    )


def _describe(error: BaseException) -> str:
    """Return an exception's type and location. Its message is left out: it may contain a key."""
    frames = traceback.extract_tb(error.__traceback__)
    where = f" at {Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else ""
    return f"{type(error).__name__}{where}"

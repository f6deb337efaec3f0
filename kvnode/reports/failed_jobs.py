"""Describes a node's failed background jobs for people: in the CLI and in the web UI."""

from __future__ import annotations

import math

from kvproto import kv_pb2
from kvproto.text.formatting import count

ADVICE = (
    "This is a bug in kvnode: please report it with the traceback that follows "
    "`background_job_failed` in the node's log. The job is retried automatically."
)


def describe(node: str, failed: kv_pb2.FailedJob) -> str:
    """Return a sentence that says which job failed on a node, and whether it is running again."""
    state = "is running again"
    if failed.paused_ms:
        state = f"is paused for another {count(math.ceil(failed.paused_ms / 1_000))} s"
    times = count(failed.failures, "time")
    return f"Background job {failed.job} on {node} failed {times} ({failed.error}) and {state}"

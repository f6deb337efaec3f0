"""The tags by which the ids of background requests name their jobs (kvnode.core.base.request_ids).

A peer that fails while it handles a request can thus attribute the failure to the same job.
"""

from __future__ import annotations

from kvnode.core.base.request_ids import label_of
from kvnode.core.tasks.failures import JobName

_LABELS = {
    JobName.SETTLING: 0b0111,
    JobName.HANDOFF: 0b1000,
    JobName.ANTI_ENTROPY: 0b1010,
    JobName.SCRUBBING: 0b1101,
}
"""The top four bits of each job's ids, which are part of the wire format. A job without a label
counts as anti-entropy.
"""
_JOBS = {label: job for job, label in _LABELS.items()}


def job_tag(job: JobName | None) -> int:
    """Return the top 12 bits of the ids of a job's requests. The other bits are zero."""
    return _LABELS.get(job or JobName.ANTI_ENTROPY, _LABELS[JobName.ANTI_ENTROPY]) << 60


def job_of_request(request_id: int) -> JobName:
    """Return the job that sent a background read or write, on this node or on a peer."""
    return _JOBS.get(label_of(request_id), JobName.ANTI_ENTROPY)

"""Background request ids are unique across jobs and incarnations, and name their job."""

from __future__ import annotations

import pytest

from kvnode.core.base.request_ids import TAG_MASK, RequestIdAllocator
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.request_tags import job_of_request, job_tag

TAG = job_tag(JobName.SETTLING)


@pytest.mark.parametrize("job", JobName)
def test_id_keeps_its_tag_for_any_actor_and_is_no_id_of_a_client_operation(job) -> None:
    request_id = RequestIdAllocator((1 << 64) - 1).next(job_tag(job))
    assert request_id & TAG_MASK == job_tag(job)
    assert OPERATION_ID_MAX < request_id < 1 << 64


def test_requests_of_different_jobs_never_share_a_number() -> None:
    ids = RequestIdAllocator(7)
    assert len({ids.next(job_tag(job)) & ~TAG_MASK for job in JobName}) == len(JobName)


def test_ids_of_different_incarnations_are_far_apart() -> None:
    first, second = (RequestIdAllocator(actor).next(TAG) for actor in (1, 2))
    assert second - first > 1_000_000


@pytest.mark.parametrize(
    ("label", "job"),
    [
        (0b0111, JobName.SETTLING),
        (0b1000, JobName.HANDOFF),
        (0b1010, JobName.ANTI_ENTROPY),
        (0b1101, JobName.SCRUBBING),
    ],
)
def test_request_of_a_released_version_is_attributed_to_its_job(label, job):
    assert job_of_request(label << 60 | (1 << 56) - 1) is job

"""Tests that background request ids are unique across jobs and incarnations."""

from __future__ import annotations

from kvnode.core.request_ids import RequestIdAllocator

KIND, OTHER = 0b1010 << 60, 0b1100 << 60
NUMBER = (1 << 60) - 1


def test_top_bits_of_an_id_identify_the_job() -> None:
    questions = RequestIdAllocator((1 << 64) - 1)
    assert questions.next(KIND) & ~NUMBER == KIND
    assert questions.next(OTHER) & ~NUMBER == OTHER


def test_requests_of_different_jobs_never_share_a_number() -> None:
    questions = RequestIdAllocator(7)
    assert len({questions.next(kind) & NUMBER for kind in (KIND, OTHER, KIND)}) == 3


def test_ids_of_different_incarnations_are_far_apart() -> None:
    first, second = (RequestIdAllocator(actor).next(KIND) for actor in (1, 2))
    assert second - first > 1_000_000

"""Tests that background request ids are unique across jobs and incarnations."""

from __future__ import annotations

from kvnode.core.request_ids import TAG_MASK, RequestIdAllocator, make_tag

KIND, OTHER = make_tag(0b1010, 1), make_tag(0b0111, 0xF0)
NUMBER = (1 << 64) - 1 - TAG_MASK


def test_id_keeps_its_tag_for_any_actor() -> None:
    ids = RequestIdAllocator((1 << 64) - 1)
    assert ids.next(KIND) & ~NUMBER == KIND
    assert ids.next(OTHER) & ~NUMBER == OTHER


def test_requests_of_different_jobs_never_share_a_number() -> None:
    ids = RequestIdAllocator(7)
    assert len({ids.next(kind) & NUMBER for kind in (KIND, OTHER, KIND)}) == 3


def test_ids_of_different_incarnations_are_far_apart() -> None:
    first, second = (RequestIdAllocator(actor).next(KIND) for actor in (1, 2))
    assert second - first > 1_000_000

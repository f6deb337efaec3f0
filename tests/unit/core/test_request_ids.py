"""No two questions have one id, whoever asks, and in whichever life."""

from __future__ import annotations

from kvnode.core.request_ids import RequestIdAllocator

KIND, OTHER = 0b1010 << 60, 0b1100 << 60
NUMBER = (1 << 60) - 1


def test_the_top_bits_say_whose_question_it_is() -> None:
    questions = RequestIdAllocator((1 << 64) - 1)
    assert questions.next(KIND) & ~NUMBER == KIND
    assert questions.next(OTHER) & ~NUMBER == OTHER


def test_no_two_questions_share_a_number() -> None:
    questions = RequestIdAllocator(7)
    assert len({questions.next(kind) & NUMBER for kind in (KIND, OTHER, KIND)}) == 3


def test_questions_of_two_lives_have_other_numbers() -> None:
    first, second = (RequestIdAllocator(actor).next(KIND) for actor in (1, 2))
    assert second - first > 1_000_000

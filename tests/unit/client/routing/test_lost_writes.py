"""Tests of when a session gives up writes that it has seen and the cluster has lost."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient._routing import kinds
from kvclient._routing.lost_writes import LostWrites
from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._sessions.session import Session
from kvclient.bounds import BOUNDS
from kvclient.errors import Reply, Timeout
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeWaiter, context_of

OWNERS = ("n1", "n2", "n3")
SEEN, LEFT = context_of((7, 5)), context_of((7, 3))

REFUSED = Refusal(
    Code.UNAVAILABLE, "unmet", replies=tuple(Reply(node, "record", 0.0) for node in OWNERS)
)


class Inquiry:
    """A `LostWrites` with a session. It records the callbacks, and acts as the router."""

    def __init__(self) -> None:
        self.questions = 0
        self.lost: list[Operation] = []
        self.epoch = 1
        self.losses = LostWrites(self, BOUNDS, poll_hints=self.ask, on_loss=self.lost.append)
        self.session = Session()
        self.session.remember("default", b"k", 0, context=SEEN, sent=b"")

    def ask(self) -> None:
        self.questions += 1

    def refused(self, *answers: str, code: Code = Code.UNAVAILABLE) -> Operation:
        """Refuse a get with the given per-replica answers, and return the get."""
        get = Operation("default", b"k", kinds.GET)
        get.id = self.questions + 1
        get.session, get.deadline, get.waiter = self.session, 9.0, FakeWaiter()
        get.context, get.watermark = self.session.recall("default", b"k", 0)
        replies = tuple(map(Reply, OWNERS, answers, (0.0,) * 3))
        self.losses.on_refusal(get, Refusal(code, "unmet", replies=replies), OWNERS)
        return get


def answer(witness: Operation, *replicas: dict[str, Any], context: bytes = LEFT) -> None:
    """Complete a verification read with the given replica reports."""
    usual = {"primary": True, "proven": True, "answer": "record"}
    reported = [pb.ReplicaReport(**{**usual, **each}) for each in replicas]
    witness.seen, witness.detail = context, pb.Detail(explain=pb.Explain(replicas=reported))
    assert witness.waiter is not None
    witness.waiter.set_result(witness)


def test_session_gives_up_a_write_that_no_owner_or_hint_has() -> None:
    inquiry = Inquiry()
    get = inquiry.refused("record", "absent", "record")
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    assert (witness.key, witness.flags, witness.context) == (b"k", GET_EXPLAIN, b"")
    assert witness.session is not inquiry.session
    assert witness.deadline == get.deadline
    assert inquiry.losses.take_found() == []
    answer(witness, {}, {"answer": "absent"}, {}, {"primary": False, "answer": "keeps nothing"})
    assert inquiry.losses.take_found() == [get]
    assert inquiry.losses.take_found() == []
    assert inquiry.lost == [get]
    assert inquiry.session.recall("default", b"k", 0) == (LEFT, b"")
    assert inquiry.session.lost == 1


@pytest.mark.parametrize(
    ("answers", "code"),
    [
        (("record", "unreached", "record"), Code.UNAVAILABLE),
        (("record", "record", "abstained"), Code.UNAVAILABLE),
        (("record", "record"), Code.UNAVAILABLE),
        (("record", "record", "record"), Code.OVERLOADED),
    ],
)
def test_hints_are_not_polled_unless_all_owners_answered(
    answers: tuple[str, ...], code: Code
) -> None:
    inquiry = Inquiry()
    inquiry.refused(*answers, code=code)
    assert inquiry.questions == 0


def test_pending_hints_defer_verification_until_the_next_refusal() -> None:
    inquiry = Inquiry()
    inquiry.refused("record", "record", "record")
    assert inquiry.losses.on_hints(has_hints=True) == []
    assert inquiry.questions == 1
    inquiry.refused("record", "record", "record")
    assert inquiry.questions == 2


def test_poll_from_an_earlier_epoch_gives_up_nothing() -> None:
    inquiry = Inquiry()
    inquiry.refused("record", "record", "record")
    inquiry.epoch += 1
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    answer(witness, {}, {}, {})
    assert (inquiry.lost, inquiry.session.lost) == ([], 0)


def test_poll_covers_only_reads_refused_before_it_began() -> None:
    inquiry = Inquiry()
    first = inquiry.refused("record", "record", "record")
    second = inquiry.refused("record", "record", "record")
    assert inquiry.questions == 1
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    assert inquiry.questions == 2
    answer(witness, {}, {}, {})
    assert inquiry.losses.take_found() == [first]
    second.is_done = True
    assert inquiry.losses.on_hints(has_hints=False) == []


@pytest.mark.parametrize(
    "replicas",
    [
        ({}, {}, {"proven": False}),
        ({}, {}, {"answer": "pending"}),
        ({"primary": False},),
        (),
    ],
)
def test_session_is_kept_if_an_owner_is_unproven_or_did_not_answer(
    replicas: tuple[dict[str, Any], ...],
) -> None:
    inquiry = Inquiry()
    inquiry.refused("record", "record", "record")
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    answer(witness, *replicas)
    assert inquiry.losses.take_found() == []
    assert inquiry.session.recall("default", b"k", 0) == (SEEN, b"")


def test_session_is_kept_if_the_verification_read_fails() -> None:
    inquiry = Inquiry()
    inquiry.refused("record", "record", "record")
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    witness.error = Timeout("late")
    answer(witness, {}, {}, {})
    assert inquiry.losses.take_found() == []


def test_context_seen_during_verification_is_kept_and_the_read_restarts() -> None:
    inquiry = Inquiry()
    get = inquiry.refused("record", "record", "record")
    (witness,) = inquiry.losses.on_hints(has_hints=False)
    newer = context_of((7, 5), (9, 1))
    inquiry.session.remember("default", b"k", 0, context=newer, sent=SEEN)
    answer(witness, {}, {}, {})
    assert inquiry.losses.take_found() == [get]
    assert inquiry.session.recall("default", b"k", 0) == (newer, b"")
    assert inquiry.lost == []


def test_restarted_read_is_not_verified_again() -> None:
    inquiry = Inquiry()
    get = inquiry.refused("record", "record", "record")
    (first,) = inquiry.losses.on_hints(has_hints=False)
    for _ in range(2):  # it is refused again before the verification ends
        inquiry.losses.on_refusal(get, REFUSED, OWNERS)
    (second,) = inquiry.losses.on_hints(has_hints=False)
    answer(first, {}, {}, {})
    assert inquiry.losses.take_found() == [get]
    inquiry.losses.on_refusal(get, REFUSED, OWNERS)
    get.id = 99  # a restarted read gets a new id
    assert second.waiter is not None
    assert second.waiter.done()
    assert inquiry.losses.on_hints(has_hints=False) == []

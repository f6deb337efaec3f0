"""Tests that a damaged key is recovered from all its other replicas, or from enough of them."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.integrity.recovery import RecoveryRule, recovered
from kvnode.core.messages.events import Status
from kvnode.core.ring.quorums import Quorum
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, names, record, tombstone, version
from tests.unit.core.jobs.integrity.builders import reply

OLD, NEW = record(version("a1")), record(version("a2"), votes=((2, "a2"),))
CONCURRENT = record(version("b1"))
MINE = RecoveryRule((2, 3), enough=2)
ABSTENTION = reply(EMPTY, Status.ABSTAINED)


def first(replies, rule=MINE):
    return recovered(KEY, rule, replies, is_retry=False)


def later(replies, rule=MINE):
    return recovered(KEY, rule, replies, is_retry=True)


def test_damaged_record_is_replaced_by_the_merge_of_all_other_replicas() -> None:
    assert first({2: reply(NEW)}) is None, "the other one may know more"
    assert first({2: reply(NEW), 3: reply(CONCURRENT)}) == (sync(NEW, CONCURRENT), True)


@pytest.mark.parametrize("order", [(OLD, NEW), (NEW, OLD)])
def test_an_older_state_never_wins_over_a_newer_one(order) -> None:
    assert names(first({2: reply(order[0]), 3: reply(order[1])}).record) == ["a2"]


def test_with_conditional_writes_every_attempt_waits_for_all_replicas() -> None:
    rule = RecoveryRule((2, 3, 4), enough=2, needs_all=True)
    assert later(dict.fromkeys((2, 3), reply(NEW)), rule) is None
    assert later(dict.fromkeys((2, 3, 4), reply(NEW)), rule) == (NEW, True)


def test_recovery_waits_for_the_replicas_that_may_hold_a_local_write() -> None:
    rule = RecoveryRule((2, 3, 4, 5, 6), enough=3, regional=(Quorum((1, 2, 3), 2),))
    replies = dict.fromkeys((3, 4, 5), reply(OLD))
    assert later(replies, rule) is None
    assert later(replies | {2: reply(NEW)}, rule) == (NEW, True)


def test_enough_proven_replicas_suffice_only_in_a_later_attempt() -> None:
    rule, replies = RecoveryRule((2, 3, 4), enough=2), dict.fromkeys((2, 3), reply(NEW))
    assert first(replies, rule) is None
    assert later({2: reply(NEW)}, rule) is None
    assert later(replies, rule) == (NEW, True)


def test_unproven_replicas_count_only_when_all_have_answered() -> None:
    replies = {2: reply(OLD, Status.UNPROVEN), 3: reply(NEW)}
    assert later(replies, RecoveryRule((2, 3, 4), enough=2)) is None
    assert first(replies) == (sync(OLD, NEW), True)


def test_first_attempt_removes_a_record_only_if_enough_proven_replicas_lack_it() -> None:
    assert first({2: reply(EMPTY), 3: reply(EMPTY, Status.UNPROVEN)}) is None
    assert first({2: reply(EMPTY), 3: reply(EMPTY)}) == (EMPTY, True)


@pytest.mark.parametrize("state", [NEW, EMPTY])
@pytest.mark.parametrize("status", [Status.DONE, Status.UNPROVEN])
def test_later_attempt_takes_what_can_be_read_if_another_copy_is_damaged_too(state, status) -> None:
    rule, replies = MINE._replace(needs_all=True), {2: reply(state, status), 3: ABSTENTION}
    assert first(replies, rule) is None
    assert later(replies, rule) == (state, False)


def test_recovery_does_not_wait_for_a_replica_that_cannot_catch_up_without_it() -> None:
    assert later({2: reply(EMPTY), 3: reply(EMPTY, Status.UNPROVEN)}) == (EMPTY, False)


def test_record_stays_damaged_if_no_replica_can_read_its_key() -> None:
    assert later({2: ABSTENTION, 3: ABSTENTION}) is None


def test_with_w_of_one_the_first_attempt_does_not_remove_the_record() -> None:
    assert first({2: reply(EMPTY), 3: reply(EMPTY)}, RecoveryRule((2, 3), enough=3)) is None


def test_tombstone_on_another_replica_replaces_the_damaged_record() -> None:
    dead = record(tombstone("a2"))
    assert first({2: reply(dead), 3: reply(EMPTY)}) == (dead, True)


@pytest.mark.parametrize(
    "unusable", [reply(encode(KEY, NEW)[:-1] + b"?"), reply(EMPTY, Status.REFUSED_LOAD)]
)
def test_damaged_response_or_refusal_does_not_count(unusable) -> None:
    assert later({2: reply(NEW), 3: unusable}) is None

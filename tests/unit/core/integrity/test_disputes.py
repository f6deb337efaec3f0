"""Tests that the majority's payload wins, once all replicas answered, if one dot has several."""

from __future__ import annotations

import pytest

from kvnode.core.constants import DISPUTED_KEYS_MAX
from kvnode.core.integrity.disputes import Disputes
from kvnode.core.integrity.inquiry import REST_US, TIMEOUT_US
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import Encoded, decode, encode
from tests.support.core.services import TAG, new_ids
from tests.unit.core.builders import KEY, NOW, context, dot, record, version

RIGHT, WRONG, THIRD = version("a1", b"right"), version("a1", b"wrong"), version("a1", b"third")
GREATER = max(RIGHT, WRONG)


class Rig:
    """Node 1's disputes over keys that nodes 1, 2 and 3 replicate."""

    def __init__(self, owners: tuple[NodeNumber, ...] = (1, 2, 3)) -> None:
        self.disputes = Disputes(lambda _: owners, new_ids())
        self.now = NOW

    def notice(self, key: StorageKey = KEY) -> None:
        self.disputes.on_dispute(key, self.now)

    def time(self, later_us: int = 0) -> list[tuple[NodeNumber, PeerMessage]]:
        self.now = Instant(self.now + later_us)
        out = Outbox()
        self.disputes.on_time(self.now, out)
        return _sent(out)

    def answer(
        self,
        node: NodeNumber,
        state: Record,
        *,
        status: Status = Status.DONE,
        number: int = 1,
    ) -> dict[NodeNumber, Record]:
        """Deliver a replica's response, and return the record sent to each overruled replica."""
        data = Encoded(b"") if state == EMPTY else encode(KEY, state)
        out = Outbox()
        reply = ReplicaReadReply(TAG | number, status, data, False)
        self.disputes.on_read_reply(node, reply, self.now, out)
        overruled = {}
        for node, message in _sent(out):
            assert isinstance(message, ReplicaWrite)
            assert message.kind is WriteKind.OVERRULE
            overruled[node] = decode(message.key, message.record)
        return overruled


def _sent(out: Outbox) -> list[tuple[NodeNumber, PeerMessage]]:
    return [(node, message) for node, queue in out.peers.items() for message in queue]


# ---- which payload wins --------------------------------------------------------------------------


@pytest.mark.parametrize("order", [(RIGHT, RIGHT, WRONG), (WRONG, RIGHT, RIGHT)])
def test_majority_payload_wins_in_any_order(order: tuple[object, ...]) -> None:
    states = [record(each) for each in order]  # type: ignore[arg-type]
    assert majority_payloads(states) == {dot("a1"): RIGHT}


def test_greater_payload_wins_a_tie() -> None:
    for states in ([RIGHT, WRONG], [WRONG, RIGHT]):
        assert majority_payloads([record(each) for each in states]) == {dot("a1"): GREATER}


def test_undisputed_versions_are_unchanged() -> None:
    assert majority_payloads([record(RIGHT), record(RIGHT), EMPTY, record(version("b1"))]) == {}
    state = record(WRONG, version("b1"), votes=((3, "a1"),))
    assert with_payloads(state, {dot("a1"): RIGHT, dot("c9"): THIRD}) == record(
        RIGHT, version("b1"), votes=((3, "a1"),)
    )


# ---- which replicas are overruled ----------------------------------------------------------------


def test_dispute_reads_every_replica_once_including_the_local_one() -> None:
    rig = Rig()
    rig.notice()
    rig.notice()
    sent = rig.time()
    assert [node for node, _ in sent] == [1, 2, 3]
    assert all(isinstance(each, ReplicaRead) for _, each in sent)
    rig.notice()
    assert rig.time() == []


def test_replica_with_the_minority_payload_is_overruled_after_all_respond() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    assert rig.answer(1, record(WRONG)) == {}
    assert rig.answer(2, record(RIGHT)) == {}
    assert rig.answer(3, record(RIGHT)) == {1: record(RIGHT)}
    assert (rig.disputes.open, rig.disputes.settled) == (0, 1)
    assert rig.disputes.next_wake() is None


def test_overruling_write_also_merges_other_differences() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    beside = version("b1")
    rig.answer(1, record(RIGHT))
    rig.answer(2, record(RIGHT, beside))
    overruled = rig.answer(3, record(WRONG))
    assert overruled == dict.fromkeys((1, 3), record(RIGHT, beside))


def test_disputed_version_superseded_on_one_replica_stays_superseded() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    newer = record(version("b1"), seen=context("a1", "b1"))
    rig.answer(1, record(WRONG))
    rig.answer(2, record(RIGHT))
    assert rig.answer(3, newer) == {1: newer, 2: newer}


def test_dispute_is_retried_until_every_replica_responds() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    rig.answer(1, record(WRONG))
    rig.answer(2, record(RIGHT))
    assert rig.answer(3, EMPTY, status=Status.ABSTAINED) == {}
    assert rig.time(TIMEOUT_US) == []
    assert len(rig.time(REST_US)) == 3
    for node in (1, 2):
        assert rig.answer(node, record(WRONG), number=2) == {}
    assert rig.answer(3, record(RIGHT), number=2) == {3: record(WRONG)}


def test_unproven_replicas_count_in_a_dispute() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    rig.answer(1, record(WRONG), status=Status.UNPROVEN)
    rig.answer(2, record(WRONG), status=Status.UNPROVEN)
    assert rig.answer(3, record(RIGHT)) == {3: record(WRONG)}


def test_dispute_that_has_disappeared_overrules_no_replica() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    for node in (1, 2, 3):
        assert rig.answer(node, record(RIGHT)) == {}
    assert (rig.disputes.open, rig.disputes.settled) == (0, 0)


def test_responses_of_non_replicas_and_disputes_over_foreign_keys_are_ignored() -> None:
    rig = Rig()
    rig.notice()
    rig.time()
    assert rig.answer(9, record(WRONG)) == {}
    foreign = Rig(())
    foreign.notice()
    assert foreign.time() == []
    assert foreign.disputes.open == 0


def test_tracked_and_concurrent_disputes_are_bounded() -> None:
    rig = Rig()
    for number in range(DISPUTED_KEYS_MAX + 5):
        rig.notice(encode_key("default", b"%d" % number))
    assert rig.disputes.open == DISPUTED_KEYS_MAX
    assert len(rig.time()) == 3 * 8

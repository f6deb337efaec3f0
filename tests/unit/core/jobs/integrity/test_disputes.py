"""Tests that the majority's payload wins, once all replicas answered, if one dot has several."""

from __future__ import annotations

import pytest

from kvnode.core.constants import DISPUTED_KEYS_MAX
from kvnode.core.jobs.integrity.damaged import REST_US, TIMEOUT_US
from kvnode.core.messages.events import Status, WriteKind
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import decode
from tests.unit.core.builders import KEY, context, dot, owned_by, record, topology, version
from tests.unit.core.jobs.integrity.builders import ScriptedPeers, many_keys

RIGHT, WRONG, THIRD = version("a1", b"right"), version("a1", b"wrong"), version("a1", b"third")
GREATER = max(RIGHT, WRONG)


class Rig(ScriptedPeers):
    """Node 1's disputes."""

    def notice(self, key=KEY) -> None:
        self.integrity.on_found((), [key])

    def answer(self, *arguments, **options):
        """Deliver a replica's response, and return the record sent to each overruled replica."""
        before = len(self.cluster.sent)
        super().answer(*arguments, **options)
        sent = self.cluster.sent[before:]
        assert all(each.kind is WriteKind.OVERRULE for _, _, each in sent)
        return {node: decode(each.key, each.record) for _, node, each in sent}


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
    sent = rig.run()
    assert sorted(node for node, _ in sent) == [1, 2, 3]
    rig.notice()
    assert rig.run() == []


def test_replica_with_the_minority_payload_is_overruled_after_all_respond() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    assert rig.answer(1, record(WRONG)) == {}
    assert rig.answer(2, record(RIGHT)) == {}
    assert rig.answer(3, record(RIGHT)) == {1: record(RIGHT)}
    assert rig.run(TIMEOUT_US + REST_US) == []
    assert (len(rig.integrity.disputed), rig.integrity.settled) == (0, 1)


def test_overruling_write_also_merges_other_differences() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    beside = version("b1")
    rig.answer(1, record(RIGHT))
    rig.answer(2, record(RIGHT, beside))
    overruled = rig.answer(3, record(WRONG))
    assert overruled == dict.fromkeys((1, 3), record(RIGHT, beside))


def test_disputed_version_superseded_on_one_replica_stays_superseded() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    newer = record(version("b1"), seen=context("a1", "b1"))
    rig.answer(1, record(WRONG))
    rig.answer(2, record(RIGHT))
    assert rig.answer(3, newer) == {1: newer, 2: newer}


def test_dispute_is_retried_until_every_replica_responds() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    rig.answer(1, record(WRONG))
    rig.answer(2, record(RIGHT))
    assert rig.answer(3, EMPTY, status=Status.ABSTAINED) == {}
    assert rig.run(REST_US - 1) == []
    assert len(rig.run(1)) == 3
    for node in (1, 2):
        assert rig.answer(node, record(WRONG)) == {}
    assert rig.answer(3, record(RIGHT)) == {3: record(WRONG)}


def test_unproven_replicas_count_in_a_dispute() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    rig.answer(1, record(WRONG), status=Status.UNPROVEN)
    rig.answer(2, record(WRONG), status=Status.UNPROVEN)
    assert rig.answer(3, record(RIGHT)) == {3: record(WRONG)}


def test_dispute_that_has_disappeared_overrules_no_replica() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    for node in (1, 2, 3):
        assert rig.answer(node, record(RIGHT)) == {}
    assert (len(rig.integrity.disputed), rig.integrity.settled) == (0, 0)


def test_responses_of_non_replicas_and_disputes_over_foreign_keys_are_ignored() -> None:
    rig = Rig()
    rig.notice()
    rig.run()
    assert rig.answer(9, record(WRONG)) == {}
    foreign = Rig(5)
    foreign.notice(owned_by(topology(5), 1, is_owner=False))
    assert foreign.run() == []
    assert len(foreign.integrity.disputed) == 0


def test_tracked_and_concurrent_disputes_are_bounded() -> None:
    rig = Rig()
    for key in many_keys(DISPUTED_KEYS_MAX + 5):
        rig.notice(key)
    assert len(rig.integrity.disputed) == DISPUTED_KEYS_MAX
    assert len(rig.run()) == 3 * 8


def test_damaged_records_do_not_delay_a_dispute() -> None:
    rig = Rig()
    rig.integrity.on_found(many_keys(100), [KEY])
    assert sorted(node for node, read in rig.run() if read.key == KEY) == [1, 2, 3]

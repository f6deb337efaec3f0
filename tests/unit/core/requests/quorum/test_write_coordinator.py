"""Tests for choosing fallbacks when a write's replicas are down, suspect or refusing.

Node 1 of six coordinates. Replicas and fallbacks are identified by their position in the preference
list. A slot is one replica's place in the quorum. The tests supply the responses of other nodes.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.core.constants import SIBLINGS_MAX, SILENT_MS
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.hints import decode_hint, hint_key
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.versions.record import Encoded, decode, encode
from kvproto.formats.mergeable import mergeable_id
from kvproto.formats.reasons import Reason
from tests.support.core.coordinator import ME, CoordinatorRig, ring
from tests.unit.core.builders import (
    SECOND_US,
    at,
    dot,
    owned_by,
    put,
    record,
    topology,
    version,
)

CLUSTER = topology(6)
OURS = owned_by(CLUSTER, ME, is_owner=True)
THEIRS = owned_by(CLUSTER, ME, is_owner=False)
STRICT = Keyspace(name="default", sloppy=False)


def coordinating(key: StorageKey = OURS, *, cluster: Topology = CLUSTER, **peers) -> CoordinatorRig:
    """Return node 1 of six as the coordinator of one key's writes."""
    return CoordinatorRig(cluster, key, **peers)


def without(*places: int) -> CoordinatorRig:
    """Return a coordinator that cannot reach the other replicas at the given positions."""
    others = coordinating().others
    return coordinating(away=[others[place] for place in places])


# ---- choice of fallbacks -------------------------------------------------------------------------


def test_no_fallback_is_used_if_all_replicas_are_up() -> None:
    rig = coordinating()
    rig.put()
    assert rig.slots == dict.fromkeys(rig.others, 0)


def test_each_down_replica_gets_the_next_healthy_node_as_its_fallback() -> None:
    rig = without(0, 1)
    rig.put()
    assert rig.slots == dict(zip(rig.spare, rig.others, strict=False))


def test_fallback_is_sent_the_same_write_as_the_replica() -> None:
    rig = without(0)
    rig.put()
    [to_owner], [to_fallback] = rig.sent(rig.others[1]), rig.sent(rig.spare[0])
    assert isinstance(to_owner, ReplicaWrite)
    assert to_fallback == to_owner._replace(fallback_for=rig.others[0])


def test_down_or_suspect_fallbacks_are_skipped() -> None:
    first, second, third = coordinating().spare
    rig = coordinating(away=[coordinating().others[0], first], silent=[second])
    rig.put()
    assert rig.slots == {rig.others[1]: 0, third: rig.others[0]}


def test_one_fallback_never_substitutes_for_two_replicas() -> None:
    spare = coordinating().spare
    rig = coordinating(away=[*coordinating().others, *spare[1:]])
    rig.put(w=2)
    assert list(rig.slots) == spare[:1]


def test_coordinating_replica_is_never_also_a_fallback() -> None:
    rig = coordinating(away=[*coordinating().others, *coordinating().spare])
    rig.put(w=1)
    assert rig.slots == {}
    assert ME not in rig.out.peers


# ---- slots --------------------------------------------------------------------------------------


def test_fallback_acknowledgement_counts_for_its_replica() -> None:
    rig = without(0, 1)
    rig.put(w=2)
    rig.receive_write(rig.spare[0])
    assert rig.answers == []
    rig.receive_write(ME)
    assert rig.answers == []
    rig.receive_write(rig.spare[1], status=Status.REFUSED_LATE)
    assert rig.result().acked == (rig.spare[0], ME)


def test_replica_and_its_fallback_count_once_towards_w() -> None:
    rig = coordinating()
    rig.put(w=2)
    rig.silence(rig.others[0])
    assert rig.slots == {rig.spare[0]: rig.others[0]}
    rig.receive_write(rig.spare[0])
    rig.receive_write(rig.others[0])
    assert rig.answers == []
    rig.receive_write(ME)
    assert set(rig.result().acked) == {rig.spare[0], rig.others[0], ME}


def test_acknowledgement_from_a_suspect_replica_counts() -> None:
    rig = coordinating()
    rig.put(w=2)
    rig.silence(rig.others[0])
    rig.receive_write(ME)
    rig.receive_write(rig.others[0])
    assert rig.result().acked == (ME, rig.others[0])


def test_already_suspect_replica_gets_the_write_and_a_fallback_immediately() -> None:
    suspect = coordinating().others[0]
    rig = coordinating(silent=[suspect])
    rig.put()
    assert rig.slots == {suspect: 0, rig.others[1]: 0, rig.spare[0]: suspect}


def test_replica_that_acknowledged_before_becoming_suspect_gets_no_fallback() -> None:
    rig = coordinating()
    rig.put(w=3)
    rig.receive_write(rig.others[0])
    rig.silence(rig.others[0])
    assert rig.slots == {}


@pytest.mark.parametrize("how", ["silence", "lose"])
def test_fallback_that_becomes_suspect_or_down_is_replaced(how: str) -> None:
    rig = without(0)
    rig.put()
    getattr(rig, how)(rig.spare[0])
    assert rig.slots == {rig.spare[1]: rig.others[0]}


def test_suspect_replica_that_goes_down_gets_no_second_fallback() -> None:
    rig = coordinating()
    rig.put()
    rig.silence(rig.others[0])
    rig.lose(rig.others[0])
    assert rig.slots == {}


# ---- nodes that may have lost their disk ---------------------------------------------------------


def test_reconnected_node_must_acknowledge_the_write_again() -> None:
    rig = without(0)
    rig.put(w=3)
    for node in (rig.others[1], rig.spare[0]):
        rig.receive_write(node)
        rig.lose(node)
        rig.regain(node)
    assert rig.slots == {rig.spare[0]: rig.others[0]}
    rig.receive_write(ME)
    assert rig.answers == []
    rig.receive_write(rig.others[1])
    rig.receive_write(rig.spare[0])
    assert rig.result().acked == (ME, rig.others[1], rig.spare[0])


def test_write_is_uncertain_if_a_reconnected_replica_refuses_the_resend() -> None:
    rig = coordinating()
    rig.put(w=3, key=OURS, keyspace=STRICT)
    rig.receive_write(rig.others[0])
    rig.lose(rig.others[0])
    rig.regain(rig.others[0])
    rig.receive_write(rig.others[0], Status.REFUSED_FULL)
    assert rig.failure().outcome is Outcome.UNCERTAIN


def test_write_is_not_resent_to_a_reconnected_node_that_had_not_acknowledged() -> None:
    rig = coordinating()
    rig.put()
    rig.lose(rig.others[0])
    rig.regain(rig.others[0])
    assert rig.slots == {}


# ---- refusals -----------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [Status.ABSTAINED, Status.REFUSED_FULL, Status.REFUSED_LOAD])
def test_node_specific_refusal_sends_the_write_to_a_fallback(status: Status) -> None:
    rig = coordinating()
    rig.put()
    rig.receive_write(rig.others[0], status)
    assert rig.slots == {rig.spare[0]: rig.others[0]}
    rig.receive_write(rig.spare[0], status)
    assert rig.slots == {rig.spare[1]: rig.others[0]}


@pytest.mark.parametrize(
    "status", [Status.REFUSED_INVALID, Status.REFUSED_SKEW, Status.REFUSED_LATE]
)
def test_refusal_caused_by_the_write_itself_uses_no_fallback(status: Status) -> None:
    rig = coordinating()
    rig.put(w=2)
    rig.receive_write(rig.others[0], status)
    assert rig.slots == {}
    rig.receive_write(rig.others[1], status)
    assert (rig.slots, rig.failure().outcome) == ({}, Outcome.UNCERTAIN)


def test_write_is_uncertain_once_no_replicas_or_fallbacks_remain() -> None:
    rig = coordinating(away=[*coordinating().others, *coordinating().spare[1:]])
    rig.put(w=2)
    assert rig.answers == []
    rig.receive_write(rig.spare[0], Status.REFUSED_FULL)
    assert (rig.failure().code, rig.failure().outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    answers = {reply.node: reply.answer for reply in rig.failure().replies}
    assert answers[rig.spare[0]] == "refused: refused_full"


# ---- strict keyspaces and too few nodes ----------------------------------------------------------


def test_strict_write_is_refused_immediately_if_too_few_replicas_are_up() -> None:
    rig = without(0, 1)
    rig.put(keyspace=STRICT)
    assert (rig.failure().code, rig.failure().outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )
    assert rig.failure().message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n2 and n3 are down"
    )
    assert rig.out.peers == {}


@pytest.mark.parametrize("how", ["silence", "lose", "refuse"])
def test_strict_write_never_uses_a_fallback(how: str) -> None:
    rig = coordinating()
    rig.put(keyspace=STRICT)
    if how == "refuse":
        rig.receive_write(rig.others[0], Status.REFUSED_FULL)
    else:
        getattr(rig, how)(rig.others[0])
    assert rig.slots == {}


def test_strict_write_is_not_applied_if_all_replicas_are_down() -> None:
    rig = coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    rig.put(keyspace=STRICT)
    assert rig.failure().message == "no replica of the key is reachable"
    assert not any(rig.kept.values())


def test_write_is_refused_unapplied_if_there_are_too_few_fallbacks() -> None:
    rig = coordinating(away=[*coordinating().others, *coordinating().spare[1:]])
    rig.put(w=3)
    assert rig.failure().outcome is Outcome.NOT_APPLIED
    assert rig.failure().message == (
        "write quorum not met: 2 of 3 required replicas are reachable; n2 and n3 are down"
    )
    assert (rig.out.peers, rig.out.held_peers) == ({}, {})


# ---- the coordinator as a fallback ---------------------------------------------------------------


def far_away() -> CoordinatorRig:
    """Return a coordinator that is not among the key's replicas or first three fallbacks.

    All replicas of the key are down.
    """
    cluster = topology(9)
    keys = (encode_key("default", b"%d" % number) for number in range(1_000))
    key = next(key for key in keys if ME not in ring(key, cluster)[:6])
    return coordinating(key, away=ring(key, cluster)[:3], cluster=cluster)


def test_node_far_down_the_preference_list_forwards_a_write_to_the_first_fallback() -> None:
    rig = far_away()
    rig.put()
    assert rig.passed_on == {rig.fallbacks[0]: 101}
    assert not any(rig.kept.values())


def test_node_far_down_the_preference_list_stores_a_forwarded_write_as_a_hint() -> None:
    rig = far_away()
    rig.put(origin=-3)
    assert rig.passed_on == {}
    assert rig.kept[hint_key(rig.owners[0], rig.key)] is not None


def test_strict_write_is_not_forwarded_to_a_fallback() -> None:
    rig = far_away()
    rig.put(keyspace=STRICT)
    assert rig.failure().outcome is Outcome.NOT_APPLIED
    assert rig.out.peers == {}


def test_coordinating_fallback_hints_the_first_replica_and_uses_fallbacks_for_the_rest() -> None:
    rig = coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    rig.put(w=2)
    kept = rig.kept[hint_key(rig.owners[0], THEIRS)]
    assert kept is not None
    state = decode(THEIRS, decode_hint(kept).record)
    assert [each.dot for each in state.versions] == [dot("a1")]
    assert state.votes == ()
    assert rig.slots == dict(zip(rig.spare, rig.owners[1:], strict=False))
    own = ReplicaWriteReply(101, Status.DONE, Encoded(b""))
    assert rig.out.held_peers == {ME: [own]}
    rig.receive_write(ME)
    assert rig.answers == []
    rig.receive_write(rig.spare[0])
    assert rig.answers == []
    rig.receive_write(rig.spare[1], status=Status.REFUSED_LATE)
    assert rig.result().acked == (ME, rig.spare[0])


def test_coordinating_fallback_also_sends_the_write_to_suspect_replicas() -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, silent=owners)
    rig.put(w=2)
    assert {node: rig.slots[node] for node in owners} == dict.fromkeys(owners, 0)
    rig.receive_write(ME)
    rig.receive_write(owners[0])
    assert rig.answers == []
    rig.receive_write(owners[1])
    assert set(rig.result().acked) == {ME, owners[0], owners[1]}


def test_coordinating_fallback_merges_returned_state_into_its_hint() -> None:
    rig = coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    rig.put(w=2)
    state = record(version("b1", ms=9, key=THEIRS))
    rig.receive_write(rig.spare[0], state=state)
    [merge] = rig.sent(ME)
    assert isinstance(merge, ReplicaWrite)
    assert (merge.kind, merge.fallback_for) == (WriteKind.REPAIR, rig.owners[0])
    assert merge.record == encode(THEIRS, state)


def test_coordinating_replica_merges_returned_state_into_its_record() -> None:
    rig = without(0)
    rig.put()
    rig.receive_write(rig.spare[0], state=record(version("b1", ms=9, key=OURS)))
    [merge] = rig.sent(ME)
    assert isinstance(merge, ReplicaWrite)
    assert merge.fallback_for == 0


@pytest.mark.parametrize("last", [Status.DONE, Status.REFUSED_INVALID])
def test_other_replicas_decide_a_write_whose_coordinator_cannot_merge_returned_state(last) -> None:
    rig = coordinating()
    rig.put(keyspace=STRICT)
    rig.receive_write(ME)
    rig.receive_write(rig.others[0], state=record(version("b1", ms=9, key=OURS)))
    rig.receive_write(ME, Status.REFUSED_INVALID)
    assert rig.answers == []
    rig.receive_write(rig.others[1], last)
    if last is Status.DONE:
        assert set(rig.result().acked) == set(rig.others)
    else:
        assert rig.failure().outcome is Outcome.UNCERTAIN


@pytest.mark.parametrize("is_replica", [True, False])
def test_updates_fill_only_a_share_of_the_siblings_so_that_all_coordinators_can_merge(
    is_replica,
) -> None:
    rig = coordinating() if is_replica else coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    accepted = 0
    while not rig.answers:
        rig.put(write_id=mergeable_id(b"%016d" % accepted), is_explicit=True)
        accepted += not rig.answers
    assert accepted * (len(rig.owners) + 1) == SIBLINGS_MAX
    assert rig.failure().outcome is Outcome.NOT_APPLIED
    assert rig.failure().reason is Reason.TOO_MANY_SIBLINGS


@pytest.mark.parametrize(
    ("spoil", "code"),
    [
        (lambda it: it.unreadable.update(it.kept), ErrorCode.CORRUPT_DATA),
        (lambda rig: setattr(rig.hints, "_bytes_max", 1), ErrorCode.STORAGE_FULL),
        (
            lambda rig: setattr(rig.replica, "refuses", Status.REFUSED_FULL),
            ErrorCode.STORAGE_FULL,
        ),
        (lambda it: it.kept.clear(), ErrorCode.UNAVAILABLE),
    ],
    ids=["unreadable", "full", "a full disk", "not fetched"],
)
def test_fallback_that_cannot_store_a_write_reports_not_applied(
    spoil: Callable[[CoordinatorRig], object], code: ErrorCode
) -> None:
    rig = coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    spoil(rig)
    rig.put()
    assert (rig.failure().code, rig.failure().outcome) == (code, Outcome.NOT_APPLIED)
    assert rig.out.peers == {}


def test_write_forwarded_to_a_non_replica_is_hinted_for_the_down_replica() -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, away=owners[:1])
    rig.put(origin=-3, w=2)
    assert rig.slots == {owners[1]: 0, owners[2]: 0}
    assert rig.kept[hint_key(owners[0], THEIRS)] is not None


# ---- forwarded writes ----------------------------------------------------------------------------


def passing_on() -> tuple[CoordinatorRig, NodeNumber, NodeNumber]:
    """Forward a write to a node that becomes suspect. Return the coordinator and both targets."""
    rig = coordinating(THEIRS)
    rig.put()
    [first] = rig.passed_on
    rig.silence(first)
    [second] = rig.passed_on
    return rig, first, second


def not_applied() -> Failure:
    return Failure(101, ErrorCode.OVERLOADED, Outcome.NOT_APPLIED, "too busy", 0, ())


def test_write_is_forwarded_to_a_healthy_replica_before_a_suspect_one() -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, silent=owners[:2])
    rig.put()
    assert list(rig.passed_on) == owners[2:]


def test_write_is_forwarded_again_with_the_same_id_if_its_target_becomes_suspect() -> None:
    rig, first, second = passing_on()
    assert first != second
    assert {first, second} <= {*rig.owners}
    assert rig.passed_on == {second: 101}


def test_first_result_from_either_forwarding_target_completes_the_write() -> None:
    for place in (0, 1):
        rig, *requested = passing_on()
        rig.receive_forward(requested[place], PutResult(101, b"c", (requested[place],), 0))
        assert rig.answers == [PutResult(8, b"c", (requested[place],), 0)]
        assert rig.coordinator.in_flight == 0


def test_not_applied_from_one_target_is_not_final_while_another_may_apply_the_write() -> None:
    rig, first, second = passing_on()
    rig.receive_forward(second, not_applied())
    assert rig.answers == []
    rig.receive_forward(first, PutResult(101, b"", (first,), 0))
    assert rig.result().acked == (first,)


def test_forwarded_write_is_not_applied_only_if_all_targets_report_that() -> None:
    rig, first, second = passing_on()
    rig.receive_forward(first, not_applied())
    rig.receive_forward(second, not_applied())
    assert rig.failure().outcome is Outcome.NOT_APPLIED


def test_forwarded_write_is_uncertain_if_a_disconnected_target_may_have_applied_it() -> None:
    rig, first, second = passing_on()
    rig.lose(first)
    assert rig.answers == []
    rig.receive_forward(second, not_applied())
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.failure().message.endswith("stopped responding may have applied it")


def test_forwarded_write_is_uncertain_once_all_targets_are_disconnected() -> None:
    rig, first, second = passing_on()
    rig.lose(second)
    rig.lose(first)
    lost = [first, second]
    while rig.passed_on:
        assert rig.answers == []
        [target] = rig.passed_on
        lost.append(target)
        rig.lose(target)
    assert len(set(lost)) == len(lost) > 2
    assert rig.failure().outcome is Outcome.UNCERTAIN


def test_write_is_forwarded_to_a_fallback_rather_than_another_suspect_replica() -> None:
    rig = coordinating(THEIRS)
    rig.put()
    [first] = rig.passed_on
    rig.coordinator.suspects.update(node for node in rig.owners if node != first)
    rig.silence(first)
    [fallback] = rig.passed_on
    assert fallback not in rig.owners


def test_strict_write_is_not_forwarded_again_if_all_replicas_are_suspect() -> None:
    rig = coordinating(THEIRS)
    rig.put(keyspace=STRICT)
    [first] = rig.passed_on
    rig.coordinator.suspects.update(node for node in rig.owners if node != first)
    rig.silence(first)
    assert rig.passed_on == {}


def test_replica_that_cannot_apply_a_write_never_forwards_it_to_itself() -> None:
    rig = coordinating()
    rig.replica.refuses = Status.REFUSED_FULL
    rig.put()
    [first] = rig.passed_on
    rig.silence(first)
    assert list(rig.passed_on) == [node for node in rig.others if node != first]


def test_forwarded_write_is_answered_by_its_deadline() -> None:
    rig, _, _ = passing_on()
    rig.turn(lambda each: None, 2 * SECOND_US)
    assert rig.answers == []
    rig.turn(lambda each: None, 5 * SECOND_US + 10_000)
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.coordinator.in_flight == 0


# ---- writes that depend only on suspect nodes ----------------------------------------------------


LATE_US = 1_000 * SILENT_MS + 20_000
TRIO = topology(3)
"""A cluster without fallback nodes."""


def left_alone(*silent: int) -> CoordinatorRig:
    """Return a coordinator whose write lacks one acknowledgement. The given peers are suspect."""
    rig = coordinating(cluster=TRIO)
    rig.put(w=2)
    rig.receive_write(ME)
    for place in silent:
        rig.silence(rig.others[place])
    return rig


def test_write_that_depends_only_on_suspect_nodes_fails_after_a_short_grace_period() -> None:
    rig = left_alone(0, 1)
    rig.turn(lambda _: None, LATE_US // 2)
    assert rig.answers == []
    rig.turn(lambda _: None, LATE_US)
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.failure().message == (
        "write quorum not met: 1 of 2 required replicas acknowledged; the others are not responding"
    )
    assert {reply.answer for reply in rig.failure().replies} == {"acknowledged", "pending"}
    assert rig.coordinator.in_flight == 0


def test_renewed_suspicion_does_not_extend_the_grace_period() -> None:
    rig = left_alone(0, 1)
    for act in (rig.coordinator.on_peer_responsive, rig.coordinator.on_peer_suspect):
        rig.turn(lambda _, act=act: act(rig.others[1]), LATE_US // 2)  # type: ignore[misc]
    rig.turn(lambda _: None, LATE_US)
    assert rig.failure().outcome is Outcome.UNCERTAIN


def test_suspect_node_that_acknowledges_within_the_grace_period_counts() -> None:
    rig = left_alone(0, 1)
    rig.receive_write(rig.others[1])
    assert rig.result().acked == (ME, rig.others[1])


def test_write_keeps_waiting_while_one_replica_is_not_suspect() -> None:
    rig = left_alone(0)
    rig.turn(lambda _: None, LATE_US)
    assert rig.answers == []
    assert rig.coordinator.in_flight == 1


def test_grace_period_starts_when_the_last_healthy_replica_goes_down() -> None:
    rig = left_alone(0)
    rig.lose(rig.others[1])
    rig.turn(lambda _: None, LATE_US)
    assert rig.failure().outcome is Outcome.UNCERTAIN


def test_grace_period_starts_immediately_if_all_other_replicas_are_already_suspect() -> None:
    rig = coordinating(cluster=TRIO, silent=(2, 3))
    rig.put(w=2)
    rig.receive_write(ME)
    rig.turn(lambda _: None, LATE_US)
    assert rig.failure().outcome is Outcome.UNCERTAIN


def test_write_with_healthy_fallbacks_does_not_fail_early() -> None:
    rig = coordinating()
    rig.put(w=2)
    rig.receive_write(ME)
    for node in rig.others:
        rig.silence(node)
    rig.turn(lambda _: None, LATE_US)
    assert rig.answers == []


@pytest.mark.parametrize("is_known_before", [True, False])
def test_write_forwarded_only_to_suspect_nodes_fails_early(*, is_known_before: bool) -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, away=owners[1:], silent=owners[:1] if is_known_before else ())
    rig.put(keyspace=STRICT, w=1)
    assert list(rig.passed_on) == owners[:1]
    if not is_known_before:
        rig.silence(owners[0])
    rig.turn(lambda _: None, LATE_US // 2)
    assert rig.answers == []
    rig.turn(lambda _: None, LATE_US)
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.failure().message.endswith("it is not responding")
    assert rig.coordinator.in_flight == 0


def test_forwarded_write_does_not_fail_early_while_a_healthy_target_may_answer() -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, away=owners[2:])
    rig.put(keyspace=STRICT, w=1)
    [first] = rig.passed_on
    rig.silence(first)
    rig.turn(lambda at_desk: at_desk.on_peer_responsive(first))
    rig.silence(first)
    rig.turn(lambda _: None, LATE_US)
    assert rig.answers == []
    assert rig.coordinator.in_flight == 1


def test_forwarded_write_keeps_waiting_if_its_target_responds_again() -> None:
    owners = ring(THEIRS, CLUSTER)[:3]
    rig = coordinating(THEIRS, away=owners[1:])
    rig.put(keyspace=STRICT, w=1)
    rig.silence(owners[0])
    rig.turn(lambda each: each.on_peer_responsive(owners[0]))
    rig.turn(lambda _: None, LATE_US)
    assert rig.answers == []


# ---- time ---------------------------------------------------------------------------------------


def test_write_woken_before_its_deadline_schedules_another_wakeup() -> None:
    rig = coordinating()
    rig.put(w=1)
    rig.turn(lambda _: None, 2 * SECOND_US)
    assert rig.answers == []
    assert at(2 * SECOND_US) < rig.coordinator.next_wake() <= put().deadline_us + 5_000


def test_no_hint_is_stored_for_a_write_that_cannot_reach_w() -> None:
    rig = coordinating(THEIRS, away=range(2, 7))
    rig.put(w=2)
    assert rig.failure().message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n4, n5 and n6 are down"
    )
    assert rig.failure().outcome is Outcome.NOT_APPLIED
    assert not any(rig.kept.values())


def test_fallback_refuses_a_write_beyond_the_sibling_limit_with_advice() -> None:
    rig = coordinating(THEIRS, away=ring(THEIRS, CLUSTER)[:3])
    for count in range(SIBLINGS_MAX):
        rig.put(write_id=b"%016d" % count, is_explicit=True)
        assert rig.answers == []
    kept = dict(rig.kept)
    rig.put(is_explicit=True)
    assert rig.failure().code is ErrorCode.INVALID_REQUEST
    assert "read the key and merge its siblings first" in rig.failure().message
    assert rig.kept == kept


def test_strict_write_is_forwarded_to_a_suspect_replica_if_all_are_suspect() -> None:
    rig = coordinating(THEIRS, silent=ring(THEIRS, CLUSTER)[:3])
    rig.put(keyspace=STRICT)
    assert list(rig.passed_on) == rig.owners[:1]
    assert rig.answers == []

"""Tests for choosing fallbacks when a write's replicas are down, suspect or refusing.

Node 1 of six coordinates. Replicas and fallbacks are identified by their position in the preference
list. A slot is one replica's place in the quorum. The tests supply the responses of other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from kvnode.core.constants import SIBLINGS_MAX, SILENT_MS
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints, decode_hint, hint_key
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages import (
    ClientWrite,
    ErrorCode,
    Failure,
    NodeNumber,
    Outbox,
    Outcome,
    PeerMessage,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    Result,
    SessionId,
    Status,
    WriteKind,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, decode, encode
from tests.unit.core.builders import (
    CLUSTER_KEY,
    SECOND_US,
    WALL_MS,
    at,
    coordinator_of,
    dot,
    owned_by,
    put,
    record,
    topology,
    version,
)

ME = 1
SESSION = SessionId(4)
CLUSTER = topology(6)
OURS = owned_by(CLUSTER, ME, is_owner=True)
THEIRS = owned_by(CLUSTER, ME, is_owner=False)
STRICT = Keyspace(name="default", sloppy=False)


def ring(key: StorageKey, cluster: Topology = CLUSTER) -> list[NodeNumber]:
    partition = partition_of_key(key, cluster.partition_bits)
    return [member.number for member in cluster.preference(partition)]


class Desk:
    """Node 1 as the coordinator of one key's writes. Each call is one turn, whose outbox is
    kept.
    """

    def __init__(
        self,
        key: StorageKey = OURS,
        *,
        away: Sequence[NodeNumber] = (),
        silent: Sequence[NodeNumber] = (),
        cluster: Topology = CLUSTER,
    ) -> None:
        self.key = key
        self.replica = Replica(ME, 1, cluster, HybridClock(max_skew_ms=60_000), NodeClock())
        self.hints = Hints(bytes_max=1 << 20)
        self.fallback = Fallback(self.replica, self.hints)
        self.desk = coordinator_of(
            self.replica, self.fallback, Limits(), cluster_key=CLUSTER_KEY, first_id=100
        )
        self.owners, self.fallbacks = ring(key, cluster)[:3], ring(key, cluster)[3:]
        self.others = [node for node in self.owners if node != ME]
        self.spare = [node for node in self.fallbacks if node != ME]
        self.kept: dict[bytes, bytes | None] = dict.fromkeys(self.fallback.names_of(key))
        self.unreadable: set[bytes] = set()
        self.out = Outbox()
        for node in range(2, len(cluster.members) + 1):
            if node not in away:
                self.desk.on_peer_up(node)
        for node in silent:
            self.desk.on_peer_suspect(node)

    def turn(self, act: Callable[[Coordinator], object], after_us: int = 10) -> None:
        self.out = Outbox()
        self.replica.begin({OURS: None}, self.unreadable, WALL_MS)
        self.hints.begin(self.kept, self.unreadable, self.replica.batch, WALL_MS)
        self.desk.begin(self.out, at(after_us), WALL_MS)
        act(self.desk)
        self.desk.end()
        for _, name, value in self.replica.end().changes:
            if name in self.kept:
                self.kept[name] = value

    def put(self, origin: int = SESSION, **changes: Any) -> None:
        request = put(**({"key": self.key} | changes))
        self.turn(lambda desk: desk.on_writes(origin, [request]))

    def receive(
        self, node: NodeNumber, status: Status = Status.DONE, state: Record | None = None
    ) -> None:
        data = Encoded(b"") if state is None else encode(self.key, state)
        self.turn(lambda desk: desk.on_write_reply(node, ReplicaWriteReply(101, status, data)))

    def forwarded(self, node: NodeNumber, reply: PutResult | Failure) -> None:
        self.turn(lambda desk: desk.on_forward_reply(node, reply))

    def silence(self, node: NodeNumber) -> None:
        self.turn(lambda desk: desk.on_peer_suspect(node))

    def lose(self, node: NodeNumber) -> None:
        self.turn(lambda desk: desk.on_peer_down(node))

    def regain(self, node: NodeNumber) -> None:
        self.turn(lambda desk: desk.on_peer_up(node))

    def sent(self, node: NodeNumber) -> list[PeerMessage]:
        return self.out.peers.get(node, [])

    @property
    def slots(self) -> dict[NodeNumber, NodeNumber]:
        """For each node that was sent the write, the replica it substitutes for, or 0 for none."""
        return {
            node: message.fallback_for
            for node, messages in self.out.peers.items()
            for message in messages
            if isinstance(message, ReplicaWrite) and node != ME
        }

    @property
    def passed_on(self) -> dict[NodeNumber, int]:
        """The nodes to which the client's write was forwarded, with the request id."""
        return {
            node: message.id
            for node, messages in self.out.peers.items()
            for message in messages
            if isinstance(message, ClientWrite)
        }

    @property
    def answers(self) -> list[Result]:
        return self.out.clients.get(SESSION, [])

    @property
    def failure(self) -> Failure:
        [answer] = self.answers
        assert isinstance(answer, Failure)
        return answer

    @property
    def acked(self) -> tuple[NodeNumber, ...]:
        [answer] = self.answers
        assert isinstance(answer, PutResult)
        return answer.acked


def without(*places: int) -> Desk:
    """Return a coordinator that cannot reach the other replicas at the given positions."""
    others = Desk().others
    return Desk(away=[others[place] for place in places])


# ---- choice of fallbacks -------------------------------------------------------------------------


def test_no_fallback_is_used_if_all_replicas_are_up() -> None:
    desk = Desk()
    desk.put()
    assert desk.slots == dict.fromkeys(desk.others, 0)


def test_each_down_replica_gets_the_next_healthy_node_as_its_fallback() -> None:
    desk = without(0, 1)
    desk.put()
    assert desk.slots == dict(zip(desk.spare, desk.others, strict=False))


def test_fallback_is_sent_the_same_write_as_the_replica() -> None:
    desk = without(0)
    desk.put()
    [to_owner], [to_fallback] = desk.sent(desk.others[1]), desk.sent(desk.spare[0])
    assert isinstance(to_owner, ReplicaWrite)
    assert to_fallback == to_owner._replace(fallback_for=desk.others[0])


def test_down_or_suspect_fallbacks_are_skipped() -> None:
    first, second, third = Desk().spare
    desk = Desk(away=[Desk().others[0], first], silent=[second])
    desk.put()
    assert desk.slots == {desk.others[1]: 0, third: desk.others[0]}


def test_one_fallback_never_substitutes_for_two_replicas() -> None:
    spare = Desk().spare
    desk = Desk(away=[*Desk().others, *spare[1:]])
    desk.put(w=2)
    assert list(desk.slots) == spare[:1]


def test_coordinating_replica_is_never_also_a_fallback() -> None:
    desk = Desk(away=[*Desk().others, *Desk().spare])
    desk.put(w=1)
    assert desk.slots == {}
    assert desk.sent(ME) == []


# ---- slots --------------------------------------------------------------------------------------


def test_fallback_acknowledgement_counts_for_its_replica() -> None:
    desk = without(0, 1)
    desk.put(w=2)
    desk.receive(desk.spare[0])
    assert desk.answers == []
    desk.receive(ME)
    assert desk.acked == (desk.spare[0], ME)


def test_replica_and_its_fallback_count_once_towards_w() -> None:
    desk = Desk()
    desk.put(w=2)
    desk.silence(desk.others[0])
    assert desk.slots == {desk.spare[0]: desk.others[0]}
    desk.receive(desk.spare[0])
    desk.receive(desk.others[0])
    assert desk.answers == []
    desk.receive(ME)
    assert set(desk.acked) == {desk.spare[0], desk.others[0], ME}


def test_acknowledgement_from_a_suspect_replica_counts() -> None:
    desk = Desk()
    desk.put(w=2)
    desk.silence(desk.others[0])
    desk.receive(ME)
    desk.receive(desk.others[0])
    assert desk.acked == (ME, desk.others[0])


def test_already_suspect_replica_gets_the_write_and_a_fallback_immediately() -> None:
    suspect = Desk().others[0]
    desk = Desk(silent=[suspect])
    desk.put()
    assert desk.slots == {suspect: 0, desk.others[1]: 0, desk.spare[0]: suspect}


def test_replica_that_acknowledged_before_becoming_suspect_gets_no_fallback() -> None:
    desk = Desk()
    desk.put(w=3)
    desk.receive(desk.others[0])
    desk.silence(desk.others[0])
    assert desk.slots == {}


@pytest.mark.parametrize("how", ["silence", "lose"])
def test_fallback_that_becomes_suspect_or_down_is_replaced(how: str) -> None:
    desk = without(0)
    desk.put()
    getattr(desk, how)(desk.spare[0])
    assert desk.slots == {desk.spare[1]: desk.others[0]}


def test_suspect_replica_that_goes_down_gets_no_second_fallback() -> None:
    desk = Desk()
    desk.put()
    desk.silence(desk.others[0])
    desk.lose(desk.others[0])
    assert desk.slots == {}


# ---- nodes that may have lost their disk ---------------------------------------------------------


def test_reconnected_node_must_acknowledge_the_write_again() -> None:
    desk = without(0)
    desk.put(w=3)
    for node in (desk.others[1], desk.spare[0]):
        desk.receive(node)
        desk.lose(node)
        desk.regain(node)
    assert desk.slots == {desk.spare[0]: desk.others[0]}
    desk.receive(ME)
    assert desk.answers == []
    desk.receive(desk.others[1])
    desk.receive(desk.spare[0])
    assert desk.acked == (ME, desk.others[1], desk.spare[0])


def test_write_is_uncertain_if_a_reconnected_replica_refuses_the_resend() -> None:
    desk = Desk()
    desk.put(w=3, key=OURS, keyspace=STRICT)
    desk.receive(desk.others[0])
    desk.lose(desk.others[0])
    desk.regain(desk.others[0])
    desk.receive(desk.others[0], Status.REFUSED_FULL)
    assert desk.failure.outcome is Outcome.UNCERTAIN


def test_write_is_not_resent_to_a_reconnected_node_that_had_not_acknowledged() -> None:
    desk = Desk()
    desk.put()
    desk.lose(desk.others[0])
    desk.regain(desk.others[0])
    assert desk.slots == {}


# ---- refusals -----------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [Status.ABSTAINED, Status.REFUSED_FULL, Status.REFUSED_LOAD])
def test_node_specific_refusal_sends_the_write_to_a_fallback(status: Status) -> None:
    desk = Desk()
    desk.put()
    desk.receive(desk.others[0], status)
    assert desk.slots == {desk.spare[0]: desk.others[0]}
    desk.receive(desk.spare[0], status)
    assert desk.slots == {desk.spare[1]: desk.others[0]}


@pytest.mark.parametrize(
    "status", [Status.REFUSED_INVALID, Status.REFUSED_SKEW, Status.REFUSED_LATE]
)
def test_refusal_caused_by_the_write_itself_uses_no_fallback(status: Status) -> None:
    desk = Desk()
    desk.put(w=2)
    desk.receive(desk.others[0], status)
    assert desk.slots == {}
    desk.receive(desk.others[1], status)
    assert (desk.slots, desk.failure.outcome) == ({}, Outcome.UNCERTAIN)


def test_write_is_uncertain_once_no_replicas_or_fallbacks_remain() -> None:
    desk = Desk(away=[*Desk().others, *Desk().spare[1:]])
    desk.put(w=2)
    assert desk.answers == []
    desk.receive(desk.spare[0], Status.REFUSED_FULL)
    assert (desk.failure.code, desk.failure.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    answers = {reply.node: reply.answer for reply in desk.failure.replies}
    assert answers[desk.spare[0]] == "refused: refused_full"


# ---- strict keyspaces and too few nodes ----------------------------------------------------------


def test_strict_write_is_refused_immediately_if_too_few_replicas_are_up() -> None:
    desk = without(0, 1)
    desk.put(keyspace=STRICT)
    assert (desk.failure.code, desk.failure.outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )
    assert desk.failure.message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n2 and n4 are down"
    )
    assert desk.out.peers == {}


@pytest.mark.parametrize("how", ["silence", "lose", "refuse"])
def test_strict_write_never_uses_a_fallback(how: str) -> None:
    desk = Desk()
    desk.put(keyspace=STRICT)
    if how == "refuse":
        desk.receive(desk.others[0], Status.REFUSED_FULL)
    else:
        getattr(desk, how)(desk.others[0])
    assert desk.slots == {}


def test_strict_write_is_not_applied_if_all_replicas_are_down() -> None:
    desk = Desk(THEIRS, away=ring(THEIRS)[:3])
    desk.put(keyspace=STRICT)
    assert desk.failure.message == "no replica of the key is reachable"
    assert not any(desk.kept.values())


def test_write_is_refused_unapplied_if_there_are_too_few_fallbacks() -> None:
    desk = Desk(away=[*Desk().others, *Desk().spare[1:]])
    desk.put(w=3)
    assert desk.failure.outcome is Outcome.NOT_APPLIED
    assert desk.failure.message == (
        "write quorum not met: 2 of 3 required replicas are reachable; n2 and n4 are down"
    )
    assert (desk.out.peers, desk.out.held_peers) == ({}, {})


# ---- the coordinator as a fallback ---------------------------------------------------------------


def far_away() -> Desk:
    """Return a coordinator that is not among the key's replicas or first three fallbacks.

    All replicas of the key are down.
    """
    cluster = topology(9)
    keys = (encode_key("default", b"%d" % number) for number in range(1_000))
    key = next(key for key in keys if ME not in ring(key, cluster)[:6])
    return Desk(key, away=ring(key, cluster)[:3], cluster=cluster)


def test_node_far_down_the_preference_list_forwards_a_write_to_the_first_fallback() -> None:
    desk = far_away()
    desk.put()
    assert desk.passed_on == {desk.fallbacks[0]: 101}
    assert not any(desk.kept.values())


def test_node_far_down_the_preference_list_stores_a_forwarded_write_as_a_hint() -> None:
    desk = far_away()
    desk.put(origin=-3)
    assert desk.passed_on == {}
    assert desk.kept[hint_key(desk.owners[0], desk.key)] is not None


def test_strict_write_is_not_forwarded_to_a_fallback() -> None:
    desk = far_away()
    desk.put(keyspace=STRICT)
    assert desk.failure.outcome is Outcome.NOT_APPLIED
    assert desk.out.peers == {}


def test_coordinating_fallback_hints_the_first_replica_and_uses_fallbacks_for_the_rest() -> None:
    desk = Desk(THEIRS, away=ring(THEIRS)[:3])
    desk.put(w=2)
    kept = desk.kept[hint_key(desk.owners[0], THEIRS)]
    assert kept is not None
    state = decode(THEIRS, decode_hint(kept).record)
    assert [each.dot for each in state.versions] == [dot("a1")]
    assert state.votes == ()
    assert desk.slots == dict(zip(desk.spare, desk.owners[1:], strict=False))
    own = ReplicaWriteReply(101, Status.DONE, Encoded(b""))
    assert desk.out.held_peers == {ME: [own]}
    desk.receive(ME)
    assert desk.answers == []
    desk.receive(desk.spare[0])
    assert desk.acked == (ME, desk.spare[0])


def test_coordinating_fallback_also_sends_the_write_to_suspect_replicas() -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, silent=owners)
    desk.put(w=2)
    assert {node: desk.slots[node] for node in owners} == dict.fromkeys(owners, 0)
    desk.receive(ME)
    desk.receive(owners[0])
    assert desk.answers == []
    desk.receive(owners[1])
    assert set(desk.acked) == {ME, owners[0], owners[1]}


def test_coordinating_fallback_merges_returned_state_into_its_hint() -> None:
    desk = Desk(THEIRS, away=ring(THEIRS)[:3])
    desk.put(w=2)
    state = record(version("b1", ms=9, key=THEIRS))
    desk.receive(desk.spare[0], state=state)
    [merge] = desk.sent(ME)
    assert isinstance(merge, ReplicaWrite)
    assert (merge.kind, merge.fallback_for) == (WriteKind.REPAIR, desk.owners[0])
    assert merge.record == encode(THEIRS, state)


def test_coordinating_replica_merges_returned_state_into_its_record() -> None:
    desk = without(0)
    desk.put()
    desk.receive(desk.spare[0], state=record(version("b1", ms=9, key=OURS)))
    [merge] = desk.sent(ME)
    assert isinstance(merge, ReplicaWrite)
    assert merge.fallback_for == 0


@pytest.mark.parametrize(
    ("spoil", "code"),
    [
        (lambda desk: desk.unreadable.update(desk.kept), ErrorCode.CORRUPT_DATA),
        (lambda desk: setattr(desk.hints, "_bytes_max", 1), ErrorCode.STORAGE_FULL),
        (
            lambda desk: setattr(desk.replica, "refuses", Status.REFUSED_FULL),
            ErrorCode.STORAGE_FULL,
        ),
        (lambda desk: desk.kept.clear(), ErrorCode.UNAVAILABLE),
    ],
    ids=["unreadable", "full", "a full disk", "not fetched"],
)
def test_fallback_that_cannot_store_a_write_reports_not_applied(
    spoil: Callable[[Desk], object], code: ErrorCode
) -> None:
    desk = Desk(THEIRS, away=ring(THEIRS)[:3])
    spoil(desk)
    desk.put()
    assert (desk.failure.code, desk.failure.outcome) == (code, Outcome.NOT_APPLIED)
    assert desk.out.peers == {}


def test_write_forwarded_to_a_non_replica_is_hinted_for_the_down_replica() -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, away=owners[:1])
    desk.put(origin=-3, w=2)
    assert desk.slots == {owners[1]: 0, owners[2]: 0}
    assert desk.kept[hint_key(owners[0], THEIRS)] is not None


# ---- forwarded writes ----------------------------------------------------------------------------


def passing_on() -> tuple[Desk, NodeNumber, NodeNumber]:
    """Forward a write to a node that becomes suspect. Return the coordinator and both targets."""
    desk = Desk(THEIRS)
    desk.put()
    [first] = desk.passed_on
    desk.silence(first)
    [second] = desk.passed_on
    return desk, first, second


def not_applied() -> Failure:
    return Failure(101, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "too few", 0, ())


def test_write_is_forwarded_to_a_healthy_replica_before_a_suspect_one() -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, silent=owners[:2])
    desk.put()
    assert list(desk.passed_on) == owners[2:]


def test_write_is_forwarded_again_with_the_same_id_if_its_target_becomes_suspect() -> None:
    desk, first, second = passing_on()
    assert first != second
    assert {first, second} <= {*desk.owners}
    assert desk.passed_on == {second: 101}


def test_first_result_from_either_forwarding_target_completes_the_write() -> None:
    for place in (0, 1):
        desk, *requested = passing_on()
        desk.forwarded(requested[place], PutResult(101, b"c", (requested[place],), 0))
        assert desk.answers == [PutResult(8, b"c", (requested[place],), 0)]
        assert desk.desk.in_flight == 0


def test_not_applied_from_one_target_is_not_final_while_another_may_apply_the_write() -> None:
    desk, first, second = passing_on()
    desk.forwarded(second, not_applied())
    assert desk.answers == []
    desk.forwarded(first, PutResult(101, b"", (first,), 0))
    assert desk.acked == (first,)


def test_forwarded_write_is_not_applied_only_if_all_targets_report_that() -> None:
    desk, first, second = passing_on()
    desk.forwarded(first, not_applied())
    desk.forwarded(second, not_applied())
    assert desk.failure.outcome is Outcome.NOT_APPLIED


def test_forwarded_write_is_uncertain_if_a_disconnected_target_may_have_applied_it() -> None:
    desk, first, second = passing_on()
    desk.lose(first)
    assert desk.answers == []
    desk.forwarded(second, not_applied())
    assert desk.failure.outcome is Outcome.UNCERTAIN
    assert desk.failure.message.endswith("stopped responding may have applied it")


def test_forwarded_write_is_uncertain_once_all_targets_are_disconnected() -> None:
    desk, first, second = passing_on()
    desk.lose(second)
    desk.lose(first)
    lost = [first, second]
    while desk.passed_on:
        assert desk.answers == []
        [target] = desk.passed_on
        lost.append(target)
        desk.lose(target)
    assert len(set(lost)) == len(lost) > 2
    assert desk.failure.outcome is Outcome.UNCERTAIN


def test_write_is_forwarded_to_a_fallback_rather_than_another_suspect_replica() -> None:
    desk = Desk(THEIRS)
    desk.put()
    [first] = desk.passed_on
    desk.desk.suspects.update(node for node in desk.owners if node != first)
    desk.silence(first)
    [fallback] = desk.passed_on
    assert fallback not in desk.owners


def test_strict_write_is_not_forwarded_again_if_all_replicas_are_suspect() -> None:
    desk = Desk(THEIRS)
    desk.put(keyspace=STRICT)
    [first] = desk.passed_on
    desk.desk.suspects.update(node for node in desk.owners if node != first)
    desk.silence(first)
    assert desk.passed_on == {}


def test_replica_that_cannot_apply_a_write_never_forwards_it_to_itself() -> None:
    desk = Desk()
    desk.replica.refuses = Status.REFUSED_FULL
    desk.put()
    [first] = desk.passed_on
    desk.silence(first)
    assert list(desk.passed_on) == [node for node in desk.others if node != first]


def test_forwarded_write_is_answered_by_its_deadline() -> None:
    desk, _, _ = passing_on()
    desk.turn(lambda each: None, 2 * SECOND_US)
    assert desk.answers == []
    desk.turn(lambda each: None, 5 * SECOND_US + 10_000)
    assert desk.failure.outcome is Outcome.UNCERTAIN
    assert desk.desk.in_flight == 0


# ---- writes that depend only on suspect nodes ----------------------------------------------------


LATE_US = 1_000 * SILENT_MS + 20_000
TRIO = topology(3)
"""A cluster without fallback nodes."""


def left_alone(*silent: int) -> Desk:
    """Return a coordinator whose write lacks one acknowledgement. The given peers are suspect."""
    desk = Desk(cluster=TRIO)
    desk.put(w=2)
    desk.receive(ME)
    for place in silent:
        desk.silence(desk.others[place])
    return desk


def test_write_that_depends_only_on_suspect_nodes_fails_after_a_short_grace_period() -> None:
    desk = left_alone(0, 1)
    desk.turn(lambda _: None, LATE_US // 2)
    assert desk.answers == []
    desk.turn(lambda _: None, LATE_US)
    assert desk.failure.outcome is Outcome.UNCERTAIN
    assert desk.failure.message == (
        "write quorum not met: 1 of 2 required replicas acknowledged; the others are not responding"
    )
    assert {reply.answer for reply in desk.failure.replies} == {"acknowledged", "pending"}
    assert desk.desk.in_flight == 0


def test_renewed_suspicion_does_not_extend_the_grace_period() -> None:
    desk = left_alone(0, 1)
    for act in (desk.desk.on_peer_responsive, desk.desk.on_peer_suspect):
        desk.turn(lambda _, act=act: act(desk.others[1]), LATE_US // 2)  # type: ignore[misc]
    desk.turn(lambda _: None, LATE_US)
    assert desk.failure.outcome is Outcome.UNCERTAIN


def test_suspect_node_that_acknowledges_within_the_grace_period_counts() -> None:
    desk = left_alone(0, 1)
    desk.receive(desk.others[1])
    assert desk.acked == (ME, desk.others[1])


def test_write_keeps_waiting_while_one_replica_is_not_suspect() -> None:
    desk = left_alone(0)
    desk.turn(lambda _: None, LATE_US)
    assert desk.answers == []
    assert desk.desk.in_flight == 1


def test_grace_period_starts_when_the_last_healthy_replica_goes_down() -> None:
    desk = left_alone(0)
    desk.lose(desk.others[1])
    desk.turn(lambda _: None, LATE_US)
    assert desk.failure.outcome is Outcome.UNCERTAIN


def test_grace_period_starts_immediately_if_all_other_replicas_are_already_suspect() -> None:
    desk = Desk(cluster=TRIO, silent=(2, 3))
    desk.put(w=2)
    desk.receive(ME)
    desk.turn(lambda _: None, LATE_US)
    assert desk.failure.outcome is Outcome.UNCERTAIN


def test_write_with_healthy_fallbacks_does_not_fail_early() -> None:
    desk = Desk()
    desk.put(w=2)
    desk.receive(ME)
    for node in desk.others:
        desk.silence(node)
    desk.turn(lambda _: None, LATE_US)
    assert desk.answers == []


@pytest.mark.parametrize("is_known_before", [True, False])
def test_write_forwarded_only_to_suspect_nodes_fails_early(*, is_known_before: bool) -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, away=owners[1:], silent=owners[:1] if is_known_before else ())
    desk.put(keyspace=STRICT, w=1)
    assert list(desk.passed_on) == owners[:1]
    if not is_known_before:
        desk.silence(owners[0])
    desk.turn(lambda _: None, LATE_US // 2)
    assert desk.answers == []
    desk.turn(lambda _: None, LATE_US)
    assert desk.failure.outcome is Outcome.UNCERTAIN
    assert desk.failure.message.endswith("it is not responding")
    assert desk.desk.in_flight == 0


def test_forwarded_write_does_not_fail_early_while_a_healthy_target_may_answer() -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, away=owners[2:])
    desk.put(keyspace=STRICT, w=1)
    [first] = desk.passed_on
    desk.silence(first)
    desk.turn(lambda at_desk: at_desk.on_peer_responsive(first))
    desk.silence(first)
    desk.turn(lambda _: None, LATE_US)
    assert desk.answers == []
    assert desk.desk.in_flight == 1


def test_forwarded_write_keeps_waiting_if_its_target_responds_again() -> None:
    owners = ring(THEIRS)[:3]
    desk = Desk(THEIRS, away=owners[1:])
    desk.put(keyspace=STRICT, w=1)
    desk.silence(owners[0])
    desk.turn(lambda each: each.on_peer_responsive(owners[0]))
    desk.turn(lambda _: None, LATE_US)
    assert desk.answers == []


# ---- time ---------------------------------------------------------------------------------------


def test_write_woken_before_its_deadline_schedules_another_wakeup() -> None:
    desk = Desk()
    desk.put(w=1)
    desk.turn(lambda _: None, 2 * SECOND_US)
    assert desk.answers == []
    assert at(2 * SECOND_US) < desk.desk.next_wake() <= put().deadline_us + 5_000


def test_no_hint_is_stored_for_a_write_that_cannot_reach_w() -> None:
    desk = Desk(THEIRS, away=range(2, 7))
    desk.put(w=2)
    assert desk.failure.message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n4, n5 and n6 are down"
    )
    assert desk.failure.outcome is Outcome.NOT_APPLIED
    assert not any(desk.kept.values())


def test_fallback_refuses_a_write_beyond_the_sibling_limit_with_advice() -> None:
    desk = Desk(THEIRS, away=ring(THEIRS)[:3])
    for count in range(SIBLINGS_MAX):
        desk.put(write_id=b"%016d" % count, is_explicit=True)
        assert desk.answers == []
    kept = dict(desk.kept)
    desk.put(is_explicit=True)
    assert desk.failure.code is ErrorCode.INVALID_REQUEST
    assert "read the key and merge its siblings first" in desk.failure.message
    assert desk.kept == kept


def test_strict_write_is_forwarded_to_a_suspect_replica_if_all_are_suspect() -> None:
    desk = Desk(THEIRS, silent=ring(THEIRS)[:3])
    desk.put(keyspace=STRICT)
    assert list(desk.passed_on) == desk.owners[:1]
    assert desk.answers == []

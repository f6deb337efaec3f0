"""Tests for quorums while a partition moves, and for topology changes during an operation.

Node 1 coordinates, and the tests specify the preference lists. They also supply the responses of
other nodes, with the id of the latest request.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    NodeNumber,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaWrite,
    Status,
)
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.core.coordinator import ME, CoordinatorRig
from tests.unit.core.builders import (
    DEFAULT,
    WALL_MS,
    context,
    put,
    record,
    topology,
    version,
)

STRICT = Keyspace(name="default", sloppy=False)
BORN = replace(topology(7, keyspaces=[DEFAULT]), partitions=1, owner_numbers=((2, 3, 4),))
OLD, NEW = (2, 3, 4), (2, 3, 5)
"""Node 5 replaces node 4."""


def settled(row: Sequence[NodeNumber] = OLD, epoch: int = 1, **terms: int) -> Topology:
    """Return a topology. `_5=2` means that node 5 has been a replica since epoch 2."""
    since = tuple(OwnerTerm(0, int(name[1:]), began) for name, began in sorted(terms.items()))
    return replace(BORN, epoch=epoch, owner_numbers=(tuple(row),), terms=since)


def filling(old: Sequence[NodeNumber] = OLD, new: Sequence[NodeNumber] = NEW) -> Topology:
    """Return epoch 2, in which pending replicas receive writes but no reads."""
    fresh = {f"_{node}": 2 for node in new if node not in old}
    moves = (Transfer(0, tuple(new), TransferStage.FILLING, 2),)
    return replace(settled(old, 2, **fresh), transfers=moves)


def handed_over() -> Topology:
    """Return epoch 3, in which reads go to the new replicas and writes to both old and new."""
    moves = (Transfer(0, OLD, TransferStage.HANDING_OVER, 3),)
    return replace(settled(NEW, 3, _5=2), transfers=moves)


def acknowledge(
    rig: CoordinatorRig, *nodes: NodeNumber, status: Status = Status.DONE, number: int = 0
) -> None:
    for node in nodes:
        rig.receive_write(node, status, op_id=number)


def writing(
    cluster: Topology, *, away: Sequence[NodeNumber] = (), **changes: object
) -> CoordinatorRig:
    """Return a coordinator with a write in flight."""
    rig = CoordinatorRig(cluster, away=away)
    rig.put(**changes)
    return rig


MINE, MINE_NEW = (ME, 3, 4), (ME, 3, 5)

# ---- writes with a joint quorum ------------------------------------------------------------------


def test_write_during_transfer_goes_to_current_and_pending_replicas() -> None:
    assert writing(filling(MINE, MINE_NEW)).contacted(ReplicaWrite) == [3, 4, 5]


@pytest.mark.parametrize("enough", [(ME, 3), (ME, 4, 5), (3, 4, 5)])
def test_write_during_transfer_succeeds_with_any_w_of_each_preference_list(
    enough: tuple[NodeNumber, ...],
) -> None:
    rig = writing(filling(MINE, MINE_NEW))
    for node in enough:
        assert rig.answers == []
        acknowledge(rig, node)
    assert rig.result().acked == enough


@pytest.mark.parametrize("few", [(ME, 4), (3, 4), (ME, 5), (4, 5)])
def test_write_during_transfer_waits_for_both_quorums(few: tuple[NodeNumber, ...]) -> None:
    rig = writing(filling(MINE, MINE_NEW))
    acknowledge(rig, *few)
    assert rig.answers == []


def test_write_during_transfer_tolerates_one_of_four_replicas_being_down() -> None:
    rig = writing(filling(MINE, MINE_NEW), away=[3], keyspace=STRICT)
    acknowledge(rig, ME, 4, 5)
    assert rig.result().acked == (ME, 4, 5)


def test_write_is_refused_unapplied_if_either_quorum_is_unreachable() -> None:
    rig = writing(filling(MINE, MINE_NEW), away=[3, 5], keyspace=STRICT)
    [answer] = rig.answers
    assert isinstance(answer, Failure)
    assert (answer.outcome, answer.message) == (
        Outcome.NOT_APPLIED,
        "write quorum not met: 1 of 2 required replicas are reachable; n3 and n5 are down",
    )


def test_write_is_uncertain_once_either_quorum_becomes_impossible() -> None:
    rig = writing(filling(MINE, MINE_NEW), keyspace=STRICT)
    acknowledge(rig, 3, status=Status.REFUSED_SKEW)
    assert rig.answers == []
    acknowledge(rig, 5, status=Status.REFUSED_SKEW)
    [answer] = rig.answers
    assert isinstance(answer, Failure)
    assert answer.outcome is Outcome.UNCERTAIN


def test_fallback_counts_for_its_replica_in_both_quorums() -> None:
    rig = writing(filling(MINE, MINE_NEW), away=[3, 4, 5])
    fallbacks = {
        one.fallback_for: node
        for node, box in rig.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite)
    }
    assert set(fallbacks.values()) == {2, 6, 7}
    acknowledge(rig, ME, fallbacks[3])
    for slot in (4, 5):
        rig.receive_write(fallbacks[slot], status=Status.REFUSED_LATE)
    assert rig.result().acked == (ME, fallbacks[3])


def test_scarce_fallback_is_assigned_to_the_replica_in_both_preference_lists() -> None:
    rig = writing(filling((ME, 4, 3), (ME, 5, 3)), away=[2, 3, 4, 5, 6])
    [message] = [one for one in rig.out.peers[7] if isinstance(one, ReplicaWrite)]
    assert message.fallback_for == 3


def test_current_or_pending_replica_is_never_used_as_a_fallback() -> None:
    rig = writing(filling(MINE, MINE_NEW), away=[2, 3, 6, 7], w=1)
    sent = [one for box in rig.out.peers.values() for one in box if isinstance(one, ReplicaWrite)]
    assert {one.fallback_for for one in sent} == {0}


# ---- choice of coordinator -----------------------------------------------------------------------


def test_write_is_forwarded_to_a_pending_replica_if_no_current_one_is_healthy() -> None:
    rig = writing(filling())
    assert rig.contacted(ClientWrite) == [2]
    assert writing(filling(), away=[2, 3, 4]).contacted(ClientWrite) == [5]


def test_write_is_deferred_one_turn_if_the_node_became_a_replica_in_this_turn() -> None:
    rig = CoordinatorRig(settled(MINE))
    rig.begin()
    rig.replica.begin({}, frozenset(), WALL_MS)
    rig.coordinator.on_writes(-3, [put()])
    rig.end()
    assert rig.contacted(ClientWrite) == [ME]
    rig.begin().on_forward_reply(ME, PutResult(rig.last, b"", (ME, 3), 0))
    rig.end()
    assert rig.out.peers[3] == [PutResult(8, b"", (ME, 3), 0)]


def test_former_replica_refuses_a_forwarded_write_with_stale_epoch() -> None:
    rig = writing(settled(), origin=-6)
    [answer] = rig.out.peers[6]
    assert isinstance(answer, Failure)
    assert (answer.code, answer.outcome) == (ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED)


# ---- topology changes during a write -------------------------------------------------------------


def test_write_in_flight_adds_pending_replicas_and_keeps_its_acknowledgements() -> None:
    rig = writing(settled(MINE), w=3)
    acknowledge(rig, ME, 3)
    rig.follow(filling(MINE, MINE_NEW))
    assert rig.contacted(ReplicaWrite) == [4, 5]
    acknowledge(rig, 4)
    assert rig.answers == []
    acknowledge(rig, 5)
    assert rig.result().acked == (ME, 3, 4, 5)


def test_write_completes_when_the_transfer_ends_if_only_the_old_quorum_was_missing() -> None:
    rig = writing(filling(MINE, MINE_NEW))
    acknowledge(rig, ME, 5)
    assert rig.answers == []
    rig.follow(settled(MINE_NEW, 4, _5=2))
    assert rig.result().acked == (ME, 5)


def test_acknowledgement_is_discarded_when_its_replica_starts_a_new_term() -> None:
    rig = writing(filling(MINE, MINE_NEW))
    acknowledge(rig, ME, 5)
    again = replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),))
    rig.follow(again)
    assert rig.contacted(ReplicaWrite) == [3, 4, 5]
    acknowledge(rig, 4)
    assert rig.answers == []
    acknowledge(rig, 5)
    assert rig.result().acked == (ME, 4, 5)


def test_late_acknowledgement_from_an_earlier_term_does_not_count() -> None:
    rig = writing(filling(MINE, MINE_NEW))
    acknowledge(rig, ME, 4)
    earlier = rig.last
    rig.follow(replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),)))
    acknowledge(rig, 5, number=earlier)
    assert rig.answers == []


def test_fallback_that_becomes_a_replica_is_sent_the_write_again_as_a_replica() -> None:
    rig = writing(settled(MINE), away=[3], w=3)
    [(fallback, message)] = [
        (node, one)
        for node, box in rig.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite) and one.fallback_for
    ]
    assert message.fallback_for == 3
    acknowledge(rig, fallback)
    rig.follow(filling(MINE, (ME, 3, fallback)))
    [own] = rig.out.peers[fallback]
    assert isinstance(own, ReplicaWrite)
    assert own.fallback_for == 0


def test_write_is_not_resent_if_a_new_epoch_keeps_its_replicas() -> None:
    rig = writing(settled(MINE))
    rig.follow(settled(MINE, 2))
    assert (rig.out.peers, rig.out.held_peers) == ({}, {})
    acknowledge(rig, ME, 3)
    assert rig.result().acked == (ME, 3)


def test_write_refused_for_a_stale_epoch_is_resent_once_per_epoch() -> None:
    rig = writing(settled(MINE))
    acknowledge(rig, ME)
    rig.follow(settled(MINE, 2))
    acknowledge(rig, 3, status=Status.REFUSED_EPOCH)
    assert rig.contacted(ReplicaWrite) == [3, 4]
    acknowledge(rig, 3, status=Status.REFUSED_EPOCH)
    assert 3 not in rig.contacted(ReplicaWrite)
    acknowledge(rig, 4)
    assert rig.result().acked == (ME, 4)


def test_write_forwarded_under_an_older_topology_is_restarted() -> None:
    rig = writing(settled())
    refusal = Failure(rig.last, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
    rig.follow(settled((5, 6, 7), 2, _5=2, _6=2, _7=2))
    assert rig.answers == []
    rig.begin().on_forward_reply(2, refusal)
    rig.end()
    assert rig.answers == []
    assert rig.contacted(ClientWrite) == [5]


# ---- reads --------------------------------------------------------------------------------------

STATE = record(version("b1"))


def test_read_during_transfer_queries_only_the_preference_list_that_serves_reads() -> None:
    for cluster, row in ((filling(), OLD), (handed_over(), NEW)):
        rig = CoordinatorRig(cluster)
        rig.get(r=3)
        assert rig.contacted(ReplicaRead) == sorted(row)


def test_pending_replicas_do_not_count_towards_the_read_quorum() -> None:
    rig = CoordinatorRig(filling(), away=[2, 3])
    rig.get(keyspace=STRICT)
    [answer] = rig.answers
    assert isinstance(answer, Failure)


def test_session_read_queries_pending_replicas_if_current_ones_are_stale() -> None:
    rig = CoordinatorRig(filling())
    rig.get(keyspace=STRICT, seen=context("b1"))
    rig.receive_read(2)
    rig.receive_read(3)
    assert rig.contacted(ReplicaRead) == [4, 5]
    rig.receive_read(4)
    rig.receive_read(5, STATE)
    for node in rig.contacted(ReplicaWrite):
        acknowledge(rig, node)
    [answer] = rig.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_votes_of_current_and_pending_replicas_count() -> None:
    rivals = version("b1", ms=1), version("c1", ms=2)
    votes = ((2, "b1"), (3, "c1"), (5, "b1"))
    rig = CoordinatorRig(filling())
    rig.get(keyspace=STRICT)
    for node in OLD:
        rig.receive_read(node, record(*rivals, votes=votes))
    [answer] = rig.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_read_restarts_when_reads_switch_to_the_new_replicas() -> None:
    rig = CoordinatorRig(filling())
    rig.get(r=3)
    earlier = rig.last
    for node in (2, 3):
        rig.receive_read(node, STATE)
    rig.follow(handed_over())
    assert rig.contacted(ReplicaRead) == sorted(NEW)
    assert rig.last > earlier
    for node in NEW:
        rig.receive_read(node, STATE)
    [answer] = rig.answers
    assert isinstance(answer, GetResult)


def test_read_restarts_if_its_repair_is_refused_for_a_stale_epoch() -> None:
    rig = CoordinatorRig(settled())
    rig.get()
    rig.receive_read(2)
    rig.receive_read(3, STATE)
    assert rig.contacted(ReplicaWrite) == [2]
    rig.follow(settled(OLD, 2))
    acknowledge(rig, 2, status=Status.REFUSED_EPOCH)
    assert rig.answers == []
    assert rig.contacted(ReplicaRead) == [2, 3]


def test_read_refused_for_a_stale_epoch_is_resent() -> None:
    rig = CoordinatorRig(settled())
    rig.get()
    rig.follow(settled(OLD, 2))
    assert rig.out.peers == {}
    rig.receive_read(2, status=Status.REFUSED_EPOCH)
    assert rig.answers == []
    assert rig.contacted(ReplicaRead) == [2, 3]

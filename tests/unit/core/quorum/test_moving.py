"""Tests for quorums while a partition moves, and for topology changes during an operation.

Node 1 coordinates, and the tests specify the preference lists. They also supply the responses of
other nodes, with the id of the latest request.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.messages import (
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    NodeNumber,
    Outbox,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Result,
    SessionId,
    Status,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, encode
from tests.unit.core.builders import (
    CLUSTER_KEY,
    DEFAULT,
    KEY,
    WALL_MS,
    at,
    context,
    coordinator_of,
    get,
    put,
    record,
    topology,
    version,
)

ME = 1
SESSION = SessionId(4)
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


class Desk:
    """Node 1. Each call is one turn."""

    def __init__(self, cluster: Topology, *, away: Sequence[NodeNumber] = ()) -> None:
        self.replica = Replica(ME, 1, cluster, HybridClock(max_skew_ms=60_000), NodeClock())
        self.hints = Hints(bytes_max=1 << 20)
        fallback = Fallback(self.replica, self.hints)
        self.desk = coordinator_of(
            self.replica, fallback, Limits(), cluster_key=CLUSTER_KEY, first_id=100
        )
        self.last = 0
        """The id of the latest request."""
        self.out = Outbox()
        for node in range(2, 8):
            if node not in away:
                self.desk.on_peer_up(node)

    def begin(self) -> Coordinator:
        self.out = Outbox()
        self.replica.begin({KEY: None}, frozenset(), WALL_MS)
        self.hints.begin({}, frozenset(), self.replica.batch, WALL_MS)
        self.desk.begin(self.out, at(10), WALL_MS)
        return self.desk

    def end(self) -> None:
        self.desk.end()
        self.replica.end()
        self.last = max([self.last, *(one.id for box in self.out.peers.values() for one in box)])

    def put(self, origin: int = SESSION, **changes: object) -> None:
        self.begin().on_writes(origin, [put(**changes)])
        self.end()

    def get(self, **changes: object) -> None:
        self.begin().on_get(SESSION, get(**changes))
        self.end()

    def follow(self, cluster: Topology) -> None:
        desk = self.begin()
        self.replica.follow(cluster)
        desk.follow()
        self.end()

    def took(self, *nodes: NodeNumber, status: Status = Status.DONE, number: int = 0) -> None:
        for node in nodes:
            reply = ReplicaWriteReply(number or self.last, status, Encoded(b""))
            self.begin().on_write_reply(node, reply)
            self.end()

    def holds(
        self, node: NodeNumber, state: Record | None = None, status: Status = Status.DONE
    ) -> None:
        data = Encoded(b"") if state is None else encode(KEY, state)
        self.begin().on_read_reply(node, ReplicaReadReply(self.last, status, data, False))
        self.end()

    def contacted(self, kind: type) -> list[NodeNumber]:
        """Return the nodes that were sent a message of this kind in the last turn."""
        boxes = self.out.peers.items()
        return sorted(node for node, box in boxes if any(isinstance(one, kind) for one in box))

    @property
    def answers(self) -> list[Result]:
        return self.out.clients.get(SESSION, [])

    @property
    def acked(self) -> tuple[NodeNumber, ...]:
        [answer] = self.answers
        assert isinstance(answer, PutResult), answer
        return answer.acked


def writing(cluster: Topology, *, away: Sequence[NodeNumber] = (), **changes: object) -> Desk:
    """Return a coordinator with a write in flight."""
    desk = Desk(cluster, away=away)
    desk.put(**changes)
    return desk


MINE, MINE_NEW = (ME, 3, 4), (ME, 3, 5)

# ---- writes with a joint quorum ------------------------------------------------------------------


def test_write_during_transfer_goes_to_current_and_pending_replicas() -> None:
    assert writing(filling(MINE, MINE_NEW)).contacted(ReplicaWrite) == [3, 4, 5]


@pytest.mark.parametrize("enough", [(ME, 3), (ME, 4, 5), (3, 4, 5)])
def test_write_during_transfer_succeeds_with_any_w_of_each_preference_list(
    enough: tuple[NodeNumber, ...],
) -> None:
    desk = writing(filling(MINE, MINE_NEW))
    for node in enough:
        assert desk.answers == []
        desk.took(node)
    assert desk.acked == enough


@pytest.mark.parametrize("few", [(ME, 4), (3, 4), (ME, 5), (4, 5)])
def test_write_during_transfer_waits_for_both_quorums(few: tuple[NodeNumber, ...]) -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(*few)
    assert desk.answers == []


def test_write_during_transfer_tolerates_one_of_four_replicas_being_down() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3], keyspace=STRICT)
    desk.took(ME, 4, 5)
    assert desk.acked == (ME, 4, 5)


def test_write_is_refused_unapplied_if_either_quorum_is_unreachable() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3, 5], keyspace=STRICT)
    [answer] = desk.answers
    assert isinstance(answer, Failure)
    assert (answer.outcome, answer.message) == (
        Outcome.NOT_APPLIED,
        "write quorum not met: 1 of 2 required replicas are reachable; n3 and n5 are down",
    )


def test_write_is_uncertain_once_either_quorum_becomes_impossible() -> None:
    desk = writing(filling(MINE, MINE_NEW), keyspace=STRICT)
    desk.took(3, status=Status.REFUSED_SKEW)
    assert desk.answers == []
    desk.took(5, status=Status.REFUSED_SKEW)
    [answer] = desk.answers
    assert isinstance(answer, Failure)
    assert answer.outcome is Outcome.UNCERTAIN


def test_fallback_counts_for_its_replica_in_both_quorums() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3, 4, 5])
    fallbacks = {
        one.fallback_for: node
        for node, box in desk.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite)
    }
    assert set(fallbacks.values()) == {2, 6, 7}
    desk.took(ME, fallbacks[3])
    assert desk.acked == (ME, fallbacks[3])


def test_scarce_fallback_is_assigned_to_the_replica_in_both_preference_lists() -> None:
    desk = writing(filling((ME, 4, 3), (ME, 5, 3)), away=[2, 3, 4, 5, 6])
    [message] = [one for one in desk.out.peers[7] if isinstance(one, ReplicaWrite)]
    assert message.fallback_for == 3


def test_current_or_pending_replica_is_never_used_as_a_fallback() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[2, 3, 6, 7], w=1)
    sent = [one for box in desk.out.peers.values() for one in box if isinstance(one, ReplicaWrite)]
    assert {one.fallback_for for one in sent} == {0}


# ---- choice of coordinator -----------------------------------------------------------------------


def test_write_is_forwarded_to_a_pending_replica_if_no_current_one_is_healthy() -> None:
    desk = writing(filling())
    assert desk.contacted(ClientWrite) == [2]
    assert writing(filling(), away=[2, 3, 4]).contacted(ClientWrite) == [5]


def test_write_is_deferred_one_turn_if_the_node_became_a_replica_in_this_turn() -> None:
    desk = Desk(settled(MINE))
    desk.begin()
    desk.replica.begin({}, frozenset(), WALL_MS)
    desk.desk.on_writes(-3, [put()])
    desk.end()
    assert desk.contacted(ClientWrite) == [ME]
    desk.begin().on_forward_reply(ME, PutResult(desk.last, b"", (ME, 3), 0))
    desk.end()
    assert desk.out.peers[3] == [PutResult(8, b"", (ME, 3), 0)]


def test_former_replica_refuses_a_forwarded_write_with_stale_epoch() -> None:
    desk = writing(settled(), origin=-6)
    [answer] = desk.out.peers[6]
    assert isinstance(answer, Failure)
    assert (answer.code, answer.outcome) == (ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED)


# ---- topology changes during a write -------------------------------------------------------------


def test_write_in_flight_adds_pending_replicas_and_keeps_its_acknowledgements() -> None:
    desk = writing(settled(MINE), w=3)
    desk.took(ME, 3)
    desk.follow(filling(MINE, MINE_NEW))
    assert desk.contacted(ReplicaWrite) == [4, 5]
    desk.took(4)
    assert desk.answers == []
    desk.took(5)
    assert desk.acked == (ME, 3, 4, 5)


def test_write_completes_when_the_transfer_ends_if_only_the_old_quorum_was_missing() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 5)
    assert desk.answers == []
    desk.follow(settled(MINE_NEW, 4, _5=2))
    assert desk.acked == (ME, 5)


def test_acknowledgement_is_discarded_when_its_replica_starts_a_new_term() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 5)
    again = replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),))
    desk.follow(again)
    assert desk.contacted(ReplicaWrite) == [3, 4, 5]
    desk.took(4)
    assert desk.answers == []
    desk.took(5)
    assert desk.acked == (ME, 4, 5)


def test_late_acknowledgement_from_an_earlier_term_does_not_count() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 4)
    earlier = desk.last
    desk.follow(replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),)))
    desk.took(5, number=earlier)
    assert desk.answers == []


def test_fallback_that_becomes_a_replica_is_sent_the_write_again_as_a_replica() -> None:
    desk = writing(settled(MINE), away=[3], w=3)
    [(fallback, message)] = [
        (node, one)
        for node, box in desk.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite) and one.fallback_for
    ]
    assert message.fallback_for == 3
    desk.took(fallback)
    desk.follow(filling(MINE, (ME, 3, fallback)))
    [own] = desk.out.peers[fallback]
    assert isinstance(own, ReplicaWrite)
    assert own.fallback_for == 0


def test_write_is_not_resent_if_a_new_epoch_keeps_its_replicas() -> None:
    desk = writing(settled(MINE))
    desk.follow(settled(MINE, 2))
    assert (desk.out.peers, desk.out.held_peers) == ({}, {})
    desk.took(ME, 3)
    assert desk.acked == (ME, 3)


def test_write_refused_for_a_stale_epoch_is_resent_once_per_epoch() -> None:
    desk = writing(settled(MINE))
    desk.took(ME)
    desk.follow(settled(MINE, 2))
    desk.took(3, status=Status.REFUSED_EPOCH)
    assert desk.contacted(ReplicaWrite) == [3, 4]
    desk.took(3, status=Status.REFUSED_EPOCH)
    assert 3 not in desk.contacted(ReplicaWrite)
    desk.took(4)
    assert desk.acked == (ME, 4)


def test_write_forwarded_under_an_older_topology_is_restarted() -> None:
    desk = writing(settled())
    refusal = Failure(desk.last, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
    desk.follow(settled((5, 6, 7), 2, _5=2, _6=2, _7=2))
    assert desk.answers == []
    desk.begin().on_forward_reply(2, refusal)
    desk.end()
    assert desk.answers == []
    assert desk.contacted(ClientWrite) == [5]


# ---- reads --------------------------------------------------------------------------------------

STATE = record(version("b1"))


def test_read_during_transfer_queries_only_the_preference_list_that_serves_reads() -> None:
    for cluster, row in ((filling(), OLD), (handed_over(), NEW)):
        desk = Desk(cluster)
        desk.get(r=3)
        assert desk.contacted(ReplicaRead) == sorted(row)


def test_pending_replicas_do_not_count_towards_the_read_quorum() -> None:
    desk = Desk(filling(), away=[2, 3])
    desk.get(keyspace=STRICT)
    [answer] = desk.answers
    assert isinstance(answer, Failure)


def test_session_read_queries_pending_replicas_if_current_ones_are_stale() -> None:
    desk = Desk(filling())
    desk.get(keyspace=STRICT, seen=context("b1"))
    desk.holds(2)
    desk.holds(3)
    assert desk.contacted(ReplicaRead) == [4, 5]
    desk.holds(4)
    desk.holds(5, STATE)
    for node in desk.contacted(ReplicaWrite):
        desk.took(node)
    [answer] = desk.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_votes_of_current_and_pending_replicas_count() -> None:
    rivals = version("b1", ms=1), version("c1", ms=2)
    votes = ((2, "b1"), (3, "c1"), (5, "b1"))
    desk = Desk(filling())
    desk.get(keyspace=STRICT)
    for node in OLD:
        desk.holds(node, record(*rivals, votes=votes))
    [answer] = desk.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_read_restarts_when_reads_switch_to_the_new_replicas() -> None:
    desk = Desk(filling())
    desk.get(r=3)
    earlier = desk.last
    for node in (2, 3):
        desk.holds(node, STATE)
    desk.follow(handed_over())
    assert desk.contacted(ReplicaRead) == sorted(NEW)
    assert desk.last > earlier
    for node in NEW:
        desk.holds(node, STATE)
    [answer] = desk.answers
    assert isinstance(answer, GetResult)


def test_read_restarts_if_its_repair_is_refused_for_a_stale_epoch() -> None:
    desk = Desk(settled())
    desk.get()
    desk.holds(2)
    desk.holds(3, STATE)
    assert desk.contacted(ReplicaWrite) == [2]
    desk.follow(settled(OLD, 2))
    desk.took(2, status=Status.REFUSED_EPOCH)
    assert desk.answers == []
    assert desk.contacted(ReplicaRead) == [2, 3]


def test_read_refused_for_a_stale_epoch_is_resent() -> None:
    desk = Desk(settled())
    desk.get()
    desk.follow(settled(OLD, 2))
    assert desk.out.peers == {}
    desk.holds(2, status=Status.REFUSED_EPOCH)
    assert desk.answers == []
    assert desk.contacted(ReplicaRead) == [2, 3]

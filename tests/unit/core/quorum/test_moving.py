"""Operations on a key whose copies move: who is asked, who counts, and what becomes of them when
the topology changes on their way.

Node 1 coordinates; rows are given by hand. What others answer is handed in, under the number of the
latest question.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.messages import (
    ClientPut,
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
"""4 makes room for 5."""


def settled(row: Sequence[NodeNumber] = OLD, epoch: int = 1, **terms: int) -> Topology:
    """Return a topology; `_5=2`: node 5 has held its copy since epoch 2."""
    since = tuple(OwnerTerm(0, int(name[1:]), began) for name, began in sorted(terms.items()))
    return replace(BORN, epoch=epoch, owner_numbers=(tuple(row),), terms=since)


def filling(old: Sequence[NodeNumber] = OLD, new: Sequence[NodeNumber] = NEW) -> Topology:
    """Return epoch 2, in which newcomers are written to and not read."""
    fresh = {f"_{node}": 2 for node in new if node not in old}
    moves = (Transfer(0, tuple(new), TransferStage.FILLING, 2),)
    return replace(settled(old, 2, **fresh), transfers=moves)


def handed_over() -> Topology:
    """Return epoch 3, in which the new row is read and both are written."""
    moves = (Transfer(0, OLD, TransferStage.HANDING_OVER, 3),)
    return replace(settled(NEW, 3, _5=2), transfers=moves)


class Desk:
    """Node 1, each call one turn of it."""

    def __init__(self, cluster: Topology, *, away: Sequence[NodeNumber] = ()) -> None:
        self.replica = Replica(ME, 1, cluster, HybridClock(max_skew_ms=60_000), NodeClock())
        self.hints = Hints(bytes_max=1 << 20)
        stand_in = Fallback(self.replica, self.hints)
        self.desk = Coordinator(
            self.replica, stand_in, Limits(), cluster_key=CLUSTER_KEY, first_id=100
        )
        self.last = 0
        """The latest question's number."""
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
        self.begin().on_put(origin, put(**changes))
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

    def asked(self, kind: type) -> list[NodeNumber]:
        """Return whom this turn asked."""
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
    """Return a desk whose node holds the key too, with a write under way."""
    desk = Desk(cluster, away=away)
    desk.put(**changes)
    return desk


MINE, MINE_NEW = (ME, 3, 4), (ME, 3, 5)

# ---- writes by rows -----------------------------------------------------------------------------


def test_a_write_goes_to_all_who_hold_the_key_in_either_row() -> None:
    assert writing(filling(MINE, MINE_NEW)).asked(ReplicaWrite) == [3, 4, 5]


@pytest.mark.parametrize("enough", [(ME, 3), (ME, 4, 5), (3, 4, 5)])
def test_w_of_each_row_are_enough_whoever_they_are(enough: tuple[NodeNumber, ...]) -> None:
    desk = writing(filling(MINE, MINE_NEW))
    for node in enough:
        assert desk.answers == []
        desk.took(node)
    assert desk.acked == enough


@pytest.mark.parametrize("few", [(ME, 4), (3, 4), (ME, 5), (4, 5)])
def test_w_of_one_row_are_not(few: tuple[NodeNumber, ...]) -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(*few)
    assert desk.answers == []


def test_one_of_four_that_is_away_holds_nobody_up() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3], keyspace=STRICT)
    desk.took(ME, 4, 5)
    assert desk.acked == (ME, 4, 5)


def test_a_write_that_one_row_cannot_take_is_refused_before_any_effect() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3, 5], keyspace=STRICT)
    [answer] = desk.answers
    assert isinstance(answer, Failure)
    assert (answer.outcome, answer.message) == (
        Outcome.NOT_APPLIED,
        "write quorum not met: 1 of 2 required replicas are reachable",
    )


def test_a_write_is_uncertain_once_one_row_is_out_of_reach() -> None:
    desk = writing(filling(MINE, MINE_NEW), keyspace=STRICT)
    desk.took(3, status=Status.REFUSED_SKEW)
    assert desk.answers == []
    desk.took(5, status=Status.REFUSED_SKEW)
    [answer] = desk.answers
    assert isinstance(answer, Failure)
    assert answer.outcome is Outcome.UNCERTAIN


def test_a_stand_in_fills_the_slot_of_its_owner_in_both_rows() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[3, 4, 5])
    stand_ins = {
        one.stand_in_for: node
        for node, box in desk.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite)
    }
    assert set(stand_ins.values()) == {2, 6, 7}
    desk.took(ME, stand_ins[3])
    assert desk.acked == (ME, stand_ins[3])


def test_where_few_may_stand_in_they_do_for_who_is_in_both_rows() -> None:
    desk = writing(filling((ME, 4, 3), (ME, 5, 3)), away=[2, 3, 4, 5, 6])
    [message] = [one for one in desk.out.peers[7] if isinstance(one, ReplicaWrite)]
    assert message.stand_in_for == 3


def test_who_is_in_either_row_stands_in_for_nobody() -> None:
    desk = writing(filling(MINE, MINE_NEW), away=[2, 3, 6, 7], w=1)
    sent = [one for box in desk.out.peers.values() for one in box if isinstance(one, ReplicaWrite)]
    assert {one.stand_in_for for one in sent} == {0}


# ---- who coordinates ----------------------------------------------------------------------------


def test_a_newcomer_coordinates_where_no_owner_that_is_read_is_healthy() -> None:
    desk = writing(filling())
    assert desk.asked(ClientPut) == [2]
    assert writing(filling(), away=[2, 3, 4]).asked(ClientPut) == [5]


def test_a_write_whose_key_came_here_in_this_very_turn_is_begun_in_the_next() -> None:
    desk = Desk(settled(MINE))
    desk.begin()
    desk.replica.begin({}, frozenset(), WALL_MS)
    desk.desk.on_put(-3, put())
    desk.end()
    assert desk.asked(ClientPut) == [ME]
    desk.begin().on_forward_reply(ME, PutResult(desk.last, b"", (ME, 3), 0))
    desk.end()
    assert desk.out.peers[3] == [PutResult(8, b"", (ME, 3), 0)]


def test_who_holds_the_key_no_more_says_that_others_do() -> None:
    desk = writing(settled(), origin=-6)
    [answer] = desk.out.peers[6]
    assert isinstance(answer, Failure)
    assert (answer.code, answer.outcome) == (ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED)


# ---- writes that follow -------------------------------------------------------------------------


def test_a_write_asks_newcomers_too_and_keeps_what_it_has() -> None:
    desk = writing(settled(MINE), w=3)
    desk.took(ME, 3)
    desk.follow(filling(MINE, MINE_NEW))
    assert desk.asked(ReplicaWrite) == [4, 5]
    desk.took(4)
    assert desk.answers == []
    desk.took(5)
    assert desk.acked == (ME, 3, 4, 5)


def test_a_write_is_done_at_once_where_the_other_row_was_all_that_it_lacked() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 5)
    assert desk.answers == []
    desk.follow(settled(MINE_NEW, 4, _5=2))
    assert desk.acked == (ME, 5)


def test_an_acknowledgement_counts_for_nothing_beyond_its_term() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 5)
    again = replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),))
    desk.follow(again)
    assert desk.asked(ReplicaWrite) == [3, 4, 5]
    desk.took(4)
    assert desk.answers == []
    desk.took(5)
    assert desk.acked == (ME, 4, 5)


def test_what_was_acknowledged_in_an_earlier_term_counts_for_nothing_when_it_comes_late() -> None:
    desk = writing(filling(MINE, MINE_NEW))
    desk.took(ME, 4)
    earlier = desk.last
    desk.follow(replace(filling(MINE, MINE_NEW), epoch=4, terms=(OwnerTerm(0, 5, 4),)))
    desk.took(5, number=earlier)
    assert desk.answers == []


def test_a_stand_in_that_holds_the_key_now_is_asked_for_itself() -> None:
    desk = writing(settled(MINE), away=[3], w=3)
    [(stand_in, message)] = [
        (node, one)
        for node, box in desk.out.peers.items()
        for one in box
        if isinstance(one, ReplicaWrite) and one.stand_in_for
    ]
    assert message.stand_in_for == 3
    desk.took(stand_in)
    desk.follow(filling(MINE, (ME, 3, stand_in)))
    [own] = desk.out.peers[stand_in]
    assert isinstance(own, ReplicaWrite)
    assert own.stand_in_for == 0


def test_a_write_that_others_hold_as_before_is_left_alone() -> None:
    desk = writing(settled(MINE))
    desk.follow(settled(MINE, 2))
    assert (desk.out.peers, desk.out.held_peers) == ({}, {})
    desk.took(ME, 3)
    assert desk.acked == (ME, 3)


def test_a_question_that_was_too_old_is_put_again_and_once_for_each_epoch() -> None:
    desk = writing(settled(MINE))
    desk.took(ME)
    desk.follow(settled(MINE, 2))
    desk.took(3, status=Status.REFUSED_EPOCH)
    assert desk.asked(ReplicaWrite) == [3, 4]
    desk.took(3, status=Status.REFUSED_EPOCH)
    assert 3 not in desk.asked(ReplicaWrite)
    desk.took(4)
    assert desk.acked == (ME, 4)


def test_a_write_that_was_sent_on_by_an_older_topology_is_begun_anew() -> None:
    desk = writing(settled())
    refusal = Failure(desk.last, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
    desk.follow(settled((5, 6, 7), 2, _5=2, _6=2, _7=2))
    assert desk.answers == []
    desk.begin().on_forward_reply(2, refusal)
    desk.end()
    assert desk.answers == []
    assert desk.asked(ClientPut) == [5]


# ---- reads --------------------------------------------------------------------------------------

STATE = record(version("b1"))


def test_a_read_asks_r_of_the_row_that_is_read_and_no_newcomer() -> None:
    for cluster, row in ((filling(), OLD), (handed_over(), NEW)):
        desk = Desk(cluster)
        desk.get(r=3)
        assert desk.asked(ReplicaRead) == sorted(row)


def test_a_read_for_which_too_few_of_that_row_are_there_fails_whoever_else_holds_the_key() -> None:
    desk = Desk(filling(), away=[2, 3])
    desk.get(keyspace=STRICT)
    [answer] = desk.answers
    assert isinstance(answer, Failure)


def test_a_session_that_owners_do_not_satisfy_asks_the_other_row() -> None:
    desk = Desk(filling())
    desk.get(keyspace=STRICT, seen=context("b1"))
    desk.holds(2)
    desk.holds(3)
    assert desk.asked(ReplicaRead) == [4, 5]
    desk.holds(4)
    desk.holds(5, STATE)
    for node in desk.asked(ReplicaWrite):
        desk.took(node)
    [answer] = desk.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_votes_of_both_rows_count() -> None:
    rivals = version("b1", ms=1), version("c1", ms=2)
    votes = ((2, "b1"), (3, "c1"), (5, "b1"))
    desk = Desk(filling())
    desk.get(keyspace=STRICT)
    for node in OLD:
        desk.holds(node, record(*rivals, votes=votes))
    [answer] = desk.answers
    assert isinstance(answer, GetResult)
    assert answer.value == b"b1"


def test_a_read_begins_anew_when_another_row_is_read() -> None:
    desk = Desk(filling())
    desk.get(r=3)
    earlier = desk.last
    for node in (2, 3):
        desk.holds(node, STATE)
    desk.follow(handed_over())
    assert desk.asked(ReplicaRead) == sorted(NEW)
    assert desk.last > earlier
    for node in NEW:
        desk.holds(node, STATE)
    [answer] = desk.answers
    assert isinstance(answer, GetResult)


def test_a_read_whose_repair_was_refused_for_its_epoch_begins_anew() -> None:
    desk = Desk(settled())
    desk.get()
    desk.holds(2)
    desk.holds(3, STATE)
    assert desk.asked(ReplicaWrite) == [2]
    desk.follow(settled(OLD, 2))
    desk.took(2, status=Status.REFUSED_EPOCH)
    assert desk.answers == []
    assert desk.asked(ReplicaRead) == [2, 3]


def test_a_read_that_was_asked_by_an_older_topology_is_asked_again() -> None:
    desk = Desk(settled())
    desk.get()
    desk.follow(settled(OLD, 2))
    assert desk.out.peers == {}
    desk.holds(2, status=Status.REFUSED_EPOCH)
    assert desk.answers == []
    assert desk.asked(ReplicaRead) == [2, 3]

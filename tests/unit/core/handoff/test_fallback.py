"""The stand-in's part: what it keeps, answers and applies for owners of keys that it does not own.

Node 1 of five stands in, for a key of which it owns nothing; its actor is `a`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.batch import Family
from kvnode.core.constants import CONTEXT_ENTRIES_MAX, SIBLINGS_MAX
from kvnode.core.handoff import fallback as stand_in
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints, HintsFull, decode_hint, hint_key, split_hint_key
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages import (
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.local_write import LocalWrite
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import RecordLimitExceeded, Replica, UnreadableRecord
from kvnode.core.ring.topology import Transfer, TransferStage
from kvnode.core.versions.dvvset import EMPTY, Context, Record, covers
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, decode, encode
from tests.unit.core.builders import (
    NOW,
    SECOND_US,
    WALL_MS,
    at,
    cart,
    context,
    dot,
    lives_of_carts,
    names,
    owned_by,
    put,
    record,
    replica_write,
    stamp,
    tombstone,
    topology,
    version,
)

ME = 1
CLUSTER = topology(5)
THEIRS = owned_by(CLUSTER, ME, is_owner=False)
MINE = owned_by(CLUSTER, ME, is_owner=True)
ROOMY = 1 << 20


def a(name: str, value: bytes | None = None, ms: int = 0, **more: Any) -> Any:
    """Return a version of the key that others own."""
    return version(name, value, ms, key=THEIRS, **more)


class FallbackRig:
    """A stand-in with a store under it, one call a turn."""

    def __init__(self, *, bytes_max: int = ROOMY) -> None:
        clock = HybridClock(max_skew_ms=60_000)
        self.replica = Replica(ME, 1, CLUSTER, clock, NodeClock())
        self.hints = Hints(bytes_max=bytes_max)
        self.stand_in = Fallback(self.replica, self.hints)
        self.store: dict[bytes, bytes] = {}
        self.unreadable: set[bytes] = set()
        self.changes: list[tuple[Family, bytes, bytes | None]] = []
        self.owners = tuple(self.stand_in.owners_of(THEIRS))

    def begin(self) -> None:
        names_of = self.stand_in.names_of(THEIRS)
        found = {name: self.store.get(name) for name in names_of if name not in self.unreadable}
        self.replica.begin({}, frozenset(), WALL_MS)
        self.hints.begin(found, self.unreadable, self.replica.batch, WALL_MS)

    def end(self) -> None:
        self.changes = list(self.replica.end().changes)
        for family, name, value in self.changes:
            if family is Family.HINTS and value is not None:
                self.store[name] = value

    def write(
        self, state: Record, written: str | None = None, *, slot: int = 0, **changes: Any
    ) -> ReplicaWriteReply:
        now = changes.pop("now", NOW)
        fields = {"key": THEIRS, "stand_in_for": self.owners[slot]} | changes
        request = replica_write(state, written, **({"record": encode(THEIRS, state)} | fields))
        self.begin()
        reply = self.stand_in.on_write(request, now)
        self.end()
        return reply

    def coordinate(self, name: str, ms: int = 0, *, slot: int = 0, **changes: Any) -> LocalWrite:
        self.begin()
        request = put(name, ms=ms, key=THEIRS, **changes)
        local = self.stand_in.coordinate(request, self.owners[slot])
        self.end()
        return local

    def read(self, now: Any = NOW) -> ReplicaReadReply:
        self.begin()
        reply = self.stand_in.on_read(ReplicaRead(5, THEIRS, at(SECOND_US), b"", True), now)
        self.end()
        return reply

    def kept(self, slot: int = 0) -> Record:
        data = self.store.get(hint_key(self.owners[slot], THEIRS))
        return decode(THEIRS, decode_hint(data).record) if data else EMPTY

    def hand_over(self, slot: int = 0) -> Record:
        """The owner has taken what is kept for it."""
        state, name = self.kept(slot), hint_key(self.owners[slot], THEIRS)
        self.begin()
        self.hints.note_sent(name, 9)
        self.hints.on_delivered(name, 9)
        self.end()
        del self.store[name]
        return state


# ---- for whom -----------------------------------------------------------------------------------


def test_it_stands_in_for_the_keys_owners_under_a_name_for_each() -> None:
    fallback = FallbackRig()
    assert ME not in fallback.owners
    names_of = fallback.stand_in.names_of(THEIRS)
    assert [split_hint_key(name) for name in names_of] == [(o, THEIRS) for o in fallback.owners]


def test_a_keyspace_that_is_unknown_here_has_no_owners() -> None:
    assert FallbackRig().stand_in.owners_of(encode_key("unheard-of", b"k")) == ()


# ---- writes of coordinators ---------------------------------------------------------------------


def test_a_write_is_kept_for_its_owner_as_it_came_and_casts_no_vote_of_its_own() -> None:
    fallback = FallbackRig()
    state = record(a("b1"), votes=((2, "b1"),))
    assert fallback.write(state, "b1") == ReplicaWriteReply(3, Status.DONE, Encoded(b""))
    assert fallback.kept() == state
    assert fallback.kept(1) == EMPTY


def test_what_it_keeps_changes_no_record_and_no_floor() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    fallback.coordinate("mine", ms=5)
    assert {family for family, _, _ in fallback.changes} == {Family.HINTS}
    partition = partition_of_key(THEIRS, CLUSTER.partition_bits)
    seen = [fallback.replica.floors.has_seen(partition, dot(name)) for name in ("a1", "b1")]
    assert seen == [False, False]


def test_it_keeps_w_of_the_keyspace_for_the_day_when_the_hint_is_too_old() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    assert decode_hint(fallback.store[hint_key(fallback.owners[0], THEIRS)]).w == 2


def test_a_plain_put_supersedes_what_is_older_here_and_the_answer_says_so() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1")
    reply = fallback.write(record(a("c1", ms=2)), "c1")
    assert names(fallback.kept()) == ["c1"]
    assert decode(THEIRS, reply.record) == record(a("c1", ms=2), seen=context("b1", "c1"))


def test_an_older_put_stands_beside_a_newer_one() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=9)), "b1")
    fallback.write(record(a("c1", ms=2)), "c1")
    assert names(fallback.kept()) == ["b1", "c1"]


def test_a_repair_supersedes_nothing_by_its_stamp() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1")
    fallback.write(record(a("c1", ms=2)))
    assert names(fallback.kept()) == ["b1", "c1"]


def test_what_is_kept_for_one_owner_does_not_touch_what_is_kept_for_another() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1", slot=0)
    fallback.write(record(a("c1", ms=2)), "c1", slot=1)
    assert (names(fallback.kept(0)), names(fallback.kept(1))) == (["b1"], ["c1"])


def test_what_it_keeps_moves_its_clock() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=40)), "b1")
    assert fallback.replica.clock.read(WALL_MS) >= stamp(40)


# ---- refusals -----------------------------------------------------------------------------------


def refused(fallback: FallbackRig, reply: ReplicaWriteReply) -> Status:
    assert (reply.record, fallback.store) == (b"", {})
    return reply.status


def test_a_late_write_is_refused() -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", now=at(SECOND_US + 1))
    assert refused(fallback, reply) is Status.REFUSED_LATE


def test_a_write_that_does_not_fit_is_refused() -> None:
    fallback = FallbackRig(bytes_max=10)
    assert refused(fallback, fallback.write(record(a("b1")), "b1")) is Status.REFUSED_FULL


def test_a_node_without_space_takes_no_hints_but_deletes() -> None:
    fallback = FallbackRig()
    fallback.replica.refuses = Status.REFUSED_FULL
    assert refused(fallback, fallback.write(record(a("b1")), "b1")) is Status.REFUSED_FULL
    gone = record(tombstone("b2", key=THEIRS))
    assert fallback.write(gone, "b2").status is Status.DONE


def test_a_write_stamped_too_far_ahead_is_refused() -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1", ms=60_001)), "b1")
    assert refused(fallback, reply) is Status.REFUSED_SKEW


@pytest.mark.parametrize(
    "changes",
    [{"record": b"\x01\x02"}, {"version": 4}],
    ids=["damaged", "index"],
)
def test_a_write_that_makes_no_sense_is_refused_and_told(changes: dict[str, Any]) -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", **changes)
    assert refused(fallback, reply) is Status.REFUSED_INVALID
    assert fallback.replica.alarms[0].startswith("refused to store a hint from another node: ")


@pytest.mark.parametrize("owner", [99, ME])
def test_a_write_for_who_owns_nothing_of_the_key_is_refused_as_one_of_another_epoch(
    owner: int,
) -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", stand_in_for=owner)
    assert refused(fallback, reply) is Status.REFUSED_EPOCH
    assert fallback.replica.alarms == []


def test_something_may_be_kept_for_whoever_holds_the_key_in_either_row() -> None:
    fallback = FallbackRig()
    partition, row = partition_of_key(THEIRS, CLUSTER.partition_bits), fallback.owners
    fresh = next(node for node in range(2, 7) if node not in row)
    moves = (Transfer(partition, (*row[1:], fresh), TransferStage.FILLING),)
    fallback.replica.follow(replace(CLUSTER, epoch=2, transfers=moves))
    assert fallback.stand_in.owners_of(THEIRS) == (*row, fresh)


def test_one_dot_with_two_payloads_is_refused_and_told() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    reply = fallback.write(record(a("b1", b"other")), "b1")
    assert reply.status is Status.REFUSED_INVALID
    assert fallback.replica.alarms[0].endswith("Dot(actor=2, counter=1) has two different payloads")
    assert fallback.kept() == record(a("b1"))


def test_one_sibling_too_many_is_refused() -> None:
    fallback = FallbackRig()
    fallback.write(record(*(a(f"b{n}", ms=9) for n in range(1, SIBLINGS_MAX + 1))))
    before = dict(fallback.store)
    assert fallback.write(record(a("c1")), "c1").status is Status.REFUSED_INVALID
    with pytest.raises(RecordLimitExceeded):
        fallback.coordinate("mine")
    assert fallback.store == before


@pytest.mark.parametrize("how", ["read failed", "damaged"])
def test_what_cannot_be_read_is_an_abstention(how: str) -> None:
    fallback = FallbackRig()
    name = hint_key(fallback.owners[0], THEIRS)
    if how == "damaged":
        fallback.store[name] = b"\x01garbage"
    else:
        fallback.unreadable.add(name)
    before = dict(fallback.store)
    assert fallback.write(record(a("b1")), "b1").status is Status.ABSTAINED
    assert fallback.read() == ReplicaReadReply(5, Status.ABSTAINED, Encoded(b""), False)
    with pytest.raises(UnreadableRecord):
        fallback.coordinate("mine")
    assert fallback.store == before


# ---- reads --------------------------------------------------------------------------------------


def test_a_read_is_answered_with_all_that_is_kept_for_any_owner() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=2)), "b1", slot=0)
    fallback.write(record(a("c1", ms=2)), "c1", slot=2)
    reply = fallback.read()
    assert (reply.status, reply.covers) == (Status.DONE, False)
    assert names(decode(THEIRS, reply.record)) == ["b1", "c1"]


def test_that_nothing_is_kept_is_an_empty_answer() -> None:
    assert FallbackRig().read() == ReplicaReadReply(5, Status.DONE, Encoded(b""), False)


def test_a_late_read_is_refused() -> None:
    assert FallbackRig().read(at(SECOND_US + 1)).status is Status.REFUSED_LATE


def test_what_is_kept_is_dirty_until_the_log_is_durable() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    written = fallback.replica.turn
    fallback.stand_in.on_synced(written - 1)
    assert fallback.stand_in.is_dirty(THEIRS)
    fallback.stand_in.on_synced(written)
    assert not fallback.stand_in.is_dirty(THEIRS)


# ---- writes of its own --------------------------------------------------------------------------


def test_a_clients_write_is_applied_under_a_dot_of_its_own_without_a_vote() -> None:
    fallback = FallbackRig()
    local = fallback.coordinate("one", value=b"v", ms=3)
    assert (local.version.dot, local.version.value) == (dot("a1"), b"v")
    assert local.record.votes == ()
    assert decode(THEIRS, local.encoded) == local.record == fallback.kept()
    assert local.record.versions[local.at] == local.version


def test_a_plain_put_supersedes_what_is_kept_under_a_stamp_that_no_write_may_have() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=59_000)))
    fallback.write(record(a("c1", ms=70_000)), kind=WriteKind.REPAIR)
    assert names(fallback.coordinate("put").record) == ["a1", "b1"]


def test_its_dots_rise_and_none_is_spent_on_a_write_that_does_not_fit() -> None:
    fallback = FallbackRig()
    assert fallback.coordinate("one").version.dot == dot("a1")
    with pytest.raises(HintsFull):
        fallback.coordinate("large", ms=1, value=b"v" * ROOMY)
    assert fallback.coordinate("two", ms=2).version.dot == dot("a2")


def test_a_retry_of_what_is_kept_keeps_its_dot() -> None:
    fallback = FallbackRig()
    first = fallback.coordinate("one")
    fallback.write(record(a("b1", ms=-1)), "b1")
    fallback.coordinate("two", ms=-2)
    again = fallback.coordinate("one")
    assert again.version == first.version
    assert again.record.versions[again.at] == first.version
    assert fallback.coordinate("three", ms=1).version.dot == dot("a3")


def test_a_turn_that_did_not_fetch_the_entry_cannot_coordinate() -> None:
    fallback = FallbackRig()
    fallback.begin()
    assert fallback.stand_in.can_coordinate(fallback.owners[0], THEIRS)
    assert not fallback.stand_in.can_coordinate(fallback.owners[0], MINE)


def test_an_explicit_put_after_a_handover_does_not_bury_what_was_handed_over() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one")
    handed = fallback.hand_over()
    local = fallback.coordinate("two", ms=9, is_explicit=True)
    assert local.record.context == Context({}, frozenset((dot("a2"),)))
    assert not covers(local.record.context, handed.versions[0].dot)


def test_an_older_put_after_a_handover_does_not_bury_what_was_handed_over() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one", ms=5)
    fallback.hand_over()
    for ms in (4, 5):
        local = fallback.coordinate(f"older{ms}", ms=ms)
        assert not covers(local.record.context, dot("a1"))


def test_a_newer_plain_put_after_a_handover_supersedes_what_was_handed_over() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one", ms=5)
    fallback.hand_over()
    assert fallback.coordinate("two", ms=6).record.context == context("a2")


def test_what_was_handed_over_long_ago_and_was_the_newest_is_not_buried_either() -> None:
    fallback = FallbackRig()
    fallback.coordinate("newest", ms=9)
    fallback.hand_over()
    fallback.coordinate("older", ms=1)
    fallback.hand_over()
    assert not covers(fallback.coordinate("between", ms=5).record.context, dot("a1"))


def test_an_explicit_put_supersedes_what_its_context_covers() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one")
    local = fallback.coordinate("two", is_explicit=True, seen=context("a1"))
    assert names(local.record) == ["a2"]
    assert covers(local.record.context, dot("a1"))


def test_many_explicit_puts_each_after_the_one_before_fill_no_context() -> None:
    """A key that somebody updates in a loop while all of its owners are cut off."""
    fallback, seen = FallbackRig(), context()
    for number in range(CONTEXT_ENTRIES_MAX + 10):
        local = fallback.coordinate(f"put {number}", is_explicit=True, seen=seen)
        seen = local.record.context
        if number % 100 == 50:
            fallback.hand_over()
    assert seen == context(f"a{CONTEXT_ENTRIES_MAX + 10}")
    assert len(local.record.versions) == 1


def test_past_its_bound_it_remembers_the_latest_and_buries_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stand_in, "OWN_WRITES_MAX", 0)
    fallback = FallbackRig()
    fallback.coordinate("one", ms=1)
    fallback.hand_over()
    assert fallback.coordinate("two", ms=9).record.context == context(single=("a2",))


def test_nothing_is_kept_nor_told_of_a_keyspace_that_is_no_more() -> None:
    made, dropped, _ = lives_of_carts(5)
    name = next(each for number in range(99) if is_theirs(each := cart(made, b"%d" % number)))
    state = record(version("b1", key=name))
    fallback = FallbackRig()
    fallback.replica.follow(made)
    slot = fallback.stand_in.owners_of(name)[0]
    asked = replica_write(state, "b1", key=name, record=encode(name, state), stand_in_for=slot)
    for known, kept in ((made, 1), (dropped, 0)):
        fallback.replica.follow(known)
        fallback.begin()
        assert fallback.stand_in.on_write(asked, NOW).status is Status.DONE
        read = fallback.stand_in.on_read(ReplicaRead(5, name, at(SECOND_US), b""), NOW)
        assert bool(read.record) is bool(kept)
        fallback.end()
        assert len([each for each in fallback.changes if each[0] is Family.HINTS]) == kept
    assert slot in fallback.stand_in.owners_of(name)  # what was kept before still has to go


def is_theirs(key: StorageKey) -> bool:
    owners = CLUSTER.owner_numbers[partition_of_key(key, CLUSTER.partition_bits)]
    return ME not in owners

"""Tests for how a fallback node handles reads and writes of keys that it does not replicate.

Node 1 of five is the fallback. Its actor is `a`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import CONTEXT_ENTRIES_MAX, SIBLINGS_MAX
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages.events import (
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica import fallback as fallback_module
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import Hints, HintsFull, decode_hint, hint_key, split_hint_key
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
    Written,
    at,
    cart,
    context,
    decoded,
    dot,
    generations_of_carts,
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
    """Return a version of the key that only other nodes replicate."""
    return version(name, value, ms, key=THEIRS, **more)


class FallbackRig:
    """A fallback node with an in-memory store. Each call is one turn."""

    def __init__(self, *, bytes_max: int = ROOMY) -> None:
        clock = HybridClock(max_skew_ms=60_000)
        self.replica = Replica(ME, 1, CLUSTER, clock, NodeClock())
        self.hints = Hints(bytes_max=bytes_max)
        self.node = Fallback(self.replica, self.hints)
        self.store: dict[bytes, bytes] = {}
        self.unreadable: set[bytes] = set()
        self.changes: list[tuple[Family, bytes, bytes | None]] = []
        self.owners = tuple(self.node.owners_of(THEIRS))

    def begin(self) -> None:
        names_of = self.node.names_of(THEIRS)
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
        fields = {"key": THEIRS, "fallback_for": self.owners[slot]} | changes
        request = replica_write(state, written, **({"record": encode(THEIRS, state)} | fields))
        self.begin()
        reply = self.node.on_write(request, now)
        self.end()
        return reply

    def coordinate(self, name: str, ms: int = 0, *, slot: int = 0, **changes: Any) -> Written:
        self.begin()
        request = put(name, ms=ms, key=THEIRS, **changes)
        local = decoded(self.node.coordinate(request, self.owners[slot]), request.key)
        self.end()
        return local

    def read(self, now: Any = NOW) -> ReplicaReadReply:
        self.begin()
        reply = self.node.on_read(ReplicaRead(5, THEIRS, at(SECOND_US), b"", True), now)
        self.end()
        return reply

    def kept(self, slot: int = 0) -> Record:
        data = self.store.get(hint_key(self.owners[slot], THEIRS))
        return decode(THEIRS, decode_hint(data).record) if data else EMPTY

    def hand_over(self, slot: int = 0) -> Record:
        """Simulate a successful delivery of the hint, and return its record."""
        state, name = self.kept(slot), hint_key(self.owners[slot], THEIRS)
        self.begin()
        self.hints.note_sent(name, 9)
        self.hints.on_delivered(name, 9)
        self.end()
        del self.store[name]
        return state


# ---- target replicas -----------------------------------------------------------------------------


def test_fallback_has_one_hint_key_per_replica() -> None:
    fallback = FallbackRig()
    assert ME not in fallback.owners
    names_of = fallback.node.names_of(THEIRS)
    assert [split_hint_key(name) for name in names_of] == [(o, THEIRS) for o in fallback.owners]


def test_unknown_keyspace_has_no_replicas() -> None:
    assert FallbackRig().node.owners_of(encode_key("unheard-of", b"k")) == ()


# ---- writes from other coordinators --------------------------------------------------------------


def test_write_is_stored_unchanged_as_a_hint_without_a_vote_of_the_fallback() -> None:
    fallback = FallbackRig()
    state = record(a("b1"), votes=((2, "b1"),))
    assert fallback.write(state, "b1") == ReplicaWriteReply(3, Status.DONE, Encoded(b""))
    assert fallback.kept() == state
    assert fallback.kept(1) == EMPTY


def test_storing_hints_changes_neither_records_nor_the_node_clock() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    fallback.coordinate("mine", ms=5)
    assert {family for family, _, _ in fallback.changes} == {Family.HINTS}
    partition = partition_of_key(THEIRS, CLUSTER.partition_bits)
    seen = [fallback.replica.node_clock.has_seen(partition, dot(name)) for name in ("a1", "b1")]
    assert seen == [False, False]


def test_hint_stores_the_keyspaces_w_for_the_expiry_check() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    assert decode_hint(fallback.store[hint_key(fallback.owners[0], THEIRS)]).w == 2


def test_plain_put_supersedes_an_older_hinted_version_and_the_reply_shows_it() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1")
    reply = fallback.write(record(a("c1", ms=2)), "c1")
    assert names(fallback.kept()) == ["c1"]
    assert decode(THEIRS, reply.record) == record(a("c1", ms=2), seen=context("b1", "c1"))


def test_older_put_becomes_a_sibling_of_a_newer_hinted_one() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=9)), "b1")
    fallback.write(record(a("c1", ms=2)), "c1")
    assert names(fallback.kept()) == ["b1", "c1"]


def test_repair_does_not_supersede_by_timestamp() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1")
    fallback.write(record(a("c1", ms=2)))
    assert names(fallback.kept()) == ["b1", "c1"]


def test_hints_for_different_replicas_are_independent() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=1)), "b1", slot=0)
    fallback.write(record(a("c1", ms=2)), "c1", slot=1)
    assert (names(fallback.kept(0)), names(fallback.kept(1))) == (["b1"], ["c1"])


def test_storing_a_hint_advances_the_hybrid_clock() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=40)), "b1")
    assert fallback.replica.clock.read(WALL_MS) >= stamp(40)


# ---- refusals -----------------------------------------------------------------------------------


def refused(fallback: FallbackRig, reply: ReplicaWriteReply) -> Status:
    assert (reply.record, fallback.store) == (b"", {})
    return reply.status


def test_write_past_its_deadline_is_refused() -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", now=at(SECOND_US + 1))
    assert refused(fallback, reply) is Status.REFUSED_LATE


def test_write_that_exceeds_the_hint_space_is_refused() -> None:
    fallback = FallbackRig(bytes_max=10)
    assert refused(fallback, fallback.write(record(a("b1")), "b1")) is Status.REFUSED_FULL


def test_node_with_a_full_disk_accepts_only_hinted_deletes() -> None:
    fallback = FallbackRig()
    fallback.replica.refuses = Status.REFUSED_FULL
    assert refused(fallback, fallback.write(record(a("b1")), "b1")) is Status.REFUSED_FULL
    gone = record(tombstone("b2", key=THEIRS))
    assert fallback.write(gone, "b2").status is Status.DONE


def test_write_with_a_timestamp_too_far_ahead_is_refused() -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1", ms=60_001)), "b1")
    assert refused(fallback, reply) is Status.REFUSED_SKEW


@pytest.mark.parametrize(
    "changes",
    [{"record": b"\x01\x02"}, {"version": 4}],
    ids=["damaged", "index"],
)
def test_malformed_write_is_refused_with_an_alarm(changes: dict[str, Any]) -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", **changes)
    assert refused(fallback, reply) is Status.REFUSED_INVALID
    assert fallback.replica.alarms[0].startswith("refused to store a hint from another node: ")


@pytest.mark.parametrize("owner", [99, ME])
def test_hint_for_a_non_replica_is_refused_as_an_epoch_mismatch(
    owner: int,
) -> None:
    fallback = FallbackRig()
    reply = fallback.write(record(a("b1")), "b1", fallback_for=owner)
    assert refused(fallback, reply) is Status.REFUSED_EPOCH
    assert fallback.replica.alarms == []


def test_hints_can_target_current_and_pending_replicas() -> None:
    fallback = FallbackRig()
    partition, row = partition_of_key(THEIRS, CLUSTER.partition_bits), fallback.owners
    fresh = next(node for node in range(2, 7) if node not in row)
    moves = (Transfer(partition, (*row[1:], fresh), TransferStage.FILLING),)
    fallback.replica.follow(replace(CLUSTER, epoch=2, transfers=moves))
    assert fallback.node.owners_of(THEIRS) == (*row, fresh)


def test_dot_with_two_payloads_is_refused_with_an_alarm() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    reply = fallback.write(record(a("b1", b"other")), "b1")
    assert reply.status is Status.REFUSED_INVALID
    assert fallback.replica.alarms[0].endswith("Dot(actor=2, counter=1)) have different contents")
    assert fallback.kept() == record(a("b1"))


def test_write_beyond_the_sibling_limit_is_refused() -> None:
    fallback = FallbackRig()
    fallback.write(record(*(a(f"b{n}", ms=9) for n in range(1, SIBLINGS_MAX + 1))))
    before = dict(fallback.store)
    assert fallback.write(record(a("c1")), "c1").status is Status.REFUSED_INVALID
    with pytest.raises(RecordLimitExceeded):
        fallback.coordinate("mine")
    assert fallback.store == before


@pytest.mark.parametrize("how", ["read failed", "damaged"])
def test_fallback_abstains_if_the_hint_is_unreadable(how: str) -> None:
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


def test_read_returns_the_merged_hints_for_all_replicas() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=2)), "b1", slot=0)
    fallback.write(record(a("c1", ms=2)), "c1", slot=2)
    reply = fallback.read()
    assert (reply.status, reply.covers) == (Status.DONE, False)
    assert names(decode(THEIRS, reply.record)) == ["b1", "c1"]


def test_read_without_hints_returns_an_empty_response() -> None:
    assert FallbackRig().read() == ReplicaReadReply(5, Status.DONE, Encoded(b""), False)


def test_read_past_its_deadline_is_refused() -> None:
    assert FallbackRig().read(at(SECOND_US + 1)).status is Status.REFUSED_LATE


def test_hinted_key_is_dirty_until_the_wal_is_synced() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1")), "b1")
    written = fallback.replica.turn
    fallback.node.on_synced(written - 1)
    assert fallback.node.is_dirty(THEIRS)
    fallback.node.on_synced(written)
    assert not fallback.node.is_dirty(THEIRS)


# ---- writes that the fallback coordinates --------------------------------------------------------


def test_client_write_gets_a_dot_of_the_fallback_and_no_vote() -> None:
    fallback = FallbackRig()
    local = fallback.coordinate("one", value=b"v", ms=3)
    assert (local.version.dot, local.version.value) == (dot("a1"), b"v")
    assert local.record.votes == ()
    assert decode(THEIRS, local.encoded) == local.record == fallback.kept()
    assert local.record.versions[local.at] == local.version


def test_plain_put_supersedes_a_hinted_version_with_an_impossible_timestamp() -> None:
    fallback = FallbackRig()
    fallback.write(record(a("b1", ms=59_000)))
    fallback.write(record(a("c1", ms=70_000)), kind=WriteKind.REPAIR)
    assert names(fallback.coordinate("put").record) == ["a1", "b1"]


def test_dots_increase_and_a_refused_write_does_not_use_one() -> None:
    fallback = FallbackRig()
    assert fallback.coordinate("one").version.dot == dot("a1")
    with pytest.raises(HintsFull):
        fallback.coordinate("large", ms=1, value=b"v" * ROOMY)
    assert fallback.coordinate("two", ms=2).version.dot == dot("a2")


def test_retry_of_a_hinted_write_keeps_its_dot() -> None:
    fallback = FallbackRig()
    first = fallback.coordinate("one")
    fallback.write(record(a("b1", ms=-1)), "b1")
    fallback.coordinate("two", ms=-2)
    again = fallback.coordinate("one")
    assert again.version == first.version
    assert again.record.versions[again.at] == first.version
    assert fallback.coordinate("three", ms=1).version.dot == dot("a3")


def test_fallback_cannot_coordinate_unless_the_turn_fetched_the_hint() -> None:
    fallback = FallbackRig()
    fallback.begin()
    assert fallback.node.can_coordinate(fallback.owners[0], THEIRS)
    assert not fallback.node.can_coordinate(fallback.owners[0], MINE)


def test_explicit_put_after_handoff_does_not_supersede_the_delivered_version() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one")
    handed = fallback.hand_over()
    local = fallback.coordinate("two", ms=9, is_explicit=True)
    assert local.record.context == Context({}, frozenset((dot("a2"),)))
    assert not covers(local.record.context, handed.versions[0].dot)


def test_older_put_after_handoff_does_not_supersede_the_delivered_version() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one", ms=5)
    fallback.hand_over()
    for ms in (4, 5):
        local = fallback.coordinate(f"older{ms}", ms=ms)
        assert not covers(local.record.context, dot("a1"))


def test_newer_plain_put_after_handoff_supersedes_the_delivered_version() -> None:
    fallback = FallbackRig()
    fallback.coordinate("one", ms=5)
    fallback.hand_over()
    assert fallback.coordinate("two", ms=6).record.context == context("a2")


def test_put_does_not_supersede_a_newer_version_from_an_earlier_handoff() -> None:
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


def test_long_chain_of_explicit_puts_does_not_grow_the_context() -> None:
    """A client updates a key in a loop while all its replicas are unreachable."""
    fallback, seen = FallbackRig(), context()
    for number in range(CONTEXT_ENTRIES_MAX + 10):
        local = fallback.coordinate(f"put {number}", is_explicit=True, seen=seen)
        seen = local.record.context
        if number % 100 == 50:
            fallback.hand_over()
    assert seen == context(f"a{CONTEXT_ENTRIES_MAX + 10}")
    assert len(local.record.versions) == 1


def test_put_supersedes_no_delivered_version_once_the_write_history_overflows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fallback_module, "OWN_WRITES_MAX", 0)
    fallback = FallbackRig()
    fallback.coordinate("one", ms=1)
    fallback.hand_over()
    assert fallback.coordinate("two", ms=9).record.context == context(single=("a2",))


def test_put_does_not_supersede_a_newer_version_that_the_fallback_has_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fallback = FallbackRig()
    with monkeypatch.context() as patch:
        patch.setattr(fallback_module, "OWN_WRITES_MAX", 0)
        fallback.coordinate("newest", ms=9)
    fallback.hand_over()
    fallback.coordinate("older", ms=1)
    assert not covers(fallback.coordinate("between", ms=5).record.context, dot("a1"))
    assert fallback.coordinate("later", ms=10).record.context == context("a4")


def test_fallback_neither_stores_nor_returns_data_of_a_dropped_keyspace() -> None:
    made, dropped, _ = generations_of_carts(5)
    name = next(each for number in range(99) if is_theirs(each := cart(made, b"%d" % number)))
    state = record(version("b1", key=name))
    fallback = FallbackRig()
    fallback.replica.follow(made)
    slot = fallback.node.owners_of(name)[0]
    request = replica_write(state, "b1", key=name, record=encode(name, state), fallback_for=slot)
    for known, kept in ((made, 1), (dropped, 0)):
        fallback.replica.follow(known)
        fallback.begin()
        assert fallback.node.on_write(request, NOW).status is Status.DONE
        read = fallback.node.on_read(ReplicaRead(5, name, at(SECOND_US), b""), NOW)
        assert bool(read.record) is bool(kept)
        fallback.end()
        assert len([each for each in fallback.changes if each[0] is Family.HINTS]) == kept
    assert slot in fallback.node.owners_of(name)  # Older hints still need a target.


def is_theirs(key: StorageKey) -> bool:
    owners = CLUSTER.owner_numbers[partition_of_key(key, CLUSTER.partition_bits)]
    return ME not in owners

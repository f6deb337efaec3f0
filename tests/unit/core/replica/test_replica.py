"""Tests for one replica: the writes it accepts, refuses and votes for, and its read responses."""

from __future__ import annotations

import itertools
import struct

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import CONTEXT_ENTRIES_MAX, SIBLINGS_MAX
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import ReplicaRead, ReplicaWriteReply, Status, WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import RecordLimitExceeded, Replica, UnreadableRecord
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import EMPTY, Record, Version, Vote, is_same_state, with_vote
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.merge import accept, sync
from kvnode.core.versions.merge import put as put_
from kvnode.core.versions.record import Encoded, decode, encode, metadata_of
from tests.support.core.replica import ACTOR_A, LAZY_KEY, ME, PARTITION, ReplicaRig
from tests.unit.core.builders import (
    KEY,
    NOW,
    SECOND_US,
    WALL_MS,
    at,
    cart,
    context,
    dot,
    generations_of_carts,
    names,
    put,
    record,
    replica_write,
    stamp,
    tombstone,
    topology,
    version,
    write_id,
)


@pytest.mark.slow
def test_key_can_be_written_across_any_number_of_incarnations() -> None:
    owner = ReplicaRig()
    for life in range(1, CONTEXT_ENTRIES_MAX + 20):
        replica = Replica(ME, life, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        owner = ReplicaRig(replica, owner.store)
        local = owner.coordinate(f"put {life}", ms=life)
        assert names(owner.held()) == names(local.record)
        assert len(local.record.versions) == 1
    assert len(owner.held().context.vector) == CONTEXT_ENTRIES_MAX


# ---- coordinating -------------------------------------------------------------------------------


def test_coordinated_write_gets_the_next_dot_and_the_local_vote() -> None:
    owner = ReplicaRig()
    first = owner.coordinate("one")
    assert first.version.dot == dot("a1")
    assert owner.held().votes == (Vote(ME, dot("a1")),)
    assert owner.coordinate("two", ms=1).version.dot == dot("a2")
    assert names(owner.held()) == ["a2"]


def test_coordinated_write_carries_the_fields_of_the_request() -> None:
    local = ReplicaRig().coordinate(value=b"x", ms=4, expires_ms=77, is_explicit=True)
    written = local.version
    assert (written.timestamp, written.expires_ms) == (stamp(4), 77)
    assert (written.value, written.is_tombstone, written.is_explicit) == (b"x", False, True)
    assert written.write_id == write_id("put")
    assert ReplicaRig().coordinate(is_delete=True).version.is_tombstone


def test_plain_put_supersedes_a_version_beyond_the_allowed_clock_skew() -> None:
    """That version came from a wrong clock, and would otherwise win until its time arrives."""
    owner = ReplicaRig().holding(record(version("b1", ms=60_001)))
    assert names(owner.coordinate().record) == ["a1"]
    owner = ReplicaRig().holding(record(version("b1", ms=60_000)))
    assert names(owner.coordinate().record) == ["a1", "b1"]


def test_explicit_put_keeps_an_unseen_version_regardless_of_its_timestamp() -> None:
    owner = ReplicaRig().holding(record(version("b1", ms=60_001)))
    assert names(owner.coordinate(is_explicit=True).record) == ["a1", "b1"]


def test_local_write_returns_the_index_of_its_version() -> None:
    owner = ReplicaRig().holding(record(version("b1", ms=9)))
    local = owner.coordinate()
    assert names(local.record) == ["a1", "b1"]
    assert local.record.versions[local.at] == local.version
    assert decode(KEY, local.encoded) == local.record


def test_dot_counters_are_per_partition() -> None:
    owner = ReplicaRig()
    owner.coordinate("one")
    other = owner.coordinate("two", key=LAZY_KEY)
    bits = topology().partition_bits
    assert partition_of_key(LAZY_KEY, bits) != PARTITION
    assert other.version.dot == dot("a1")


def test_a_retry_finds_its_earlier_attempt_and_makes_no_second_version() -> None:
    owner = ReplicaRig().holding(record(version("b1", write_id=write_id("put"))))
    local = owner.coordinate("put")
    assert local.version.dot == dot("b1")
    assert names(owner.held()) == ["b1"]
    assert owner.held().votes == (Vote(ME, dot("b1")),)


def test_no_vote_is_cast_at_or_after_the_deadline() -> None:
    owner = ReplicaRig()
    owner.coordinate(now=at(10), deadline_us=at(10))
    assert owner.held().votes == ()


def test_coordinated_write_to_an_unreadable_record_changes_nothing() -> None:
    owner = ReplicaRig()
    owner.unreadable.add(KEY)
    owner.begin()
    with pytest.raises(UnreadableRecord):
        owner.replica.coordinate(put(), NOW)
    assert not owner.replica.end()


def test_coordinated_write_to_a_damaged_record_fails_with_an_alarm() -> None:
    owner = ReplicaRig()
    owner.store[KEY] = b"\x01garbage"
    owner.begin()
    with pytest.raises(UnreadableRecord):
        owner.replica.coordinate(put(), NOW)
    assert not owner.replica.end()
    assert owner.replica.alarms == ["a local record is damaged: record of 8 bytes is cut short"]


def crowd(count: int = SIBLINGS_MAX) -> Record:
    return record(*(version(f"b{n}", ms=100, is_explicit=True) for n in range(1, count + 1)))


def test_write_beyond_the_sibling_limit_is_refused_without_using_a_dot() -> None:
    owner = ReplicaRig().holding(crowd())
    owner.begin()
    with pytest.raises(RecordLimitExceeded, match="129 siblings, 2 context entries"):
        owner.replica.coordinate(put(is_explicit=True), NOW)
    assert not owner.replica.end()
    assert owner.coordinate("later", ms=101, seen=context(f"b{SIBLINGS_MAX}")).version.dot == (
        dot("a1")
    )


# ---- writes from other nodes ---------------------------------------------------------------------


def test_replicated_write_is_stored_voted_for_and_acknowledged_without_a_record() -> None:
    owner = ReplicaRig()
    reply = owner.write(record(version("b1"), votes=((2, "b1"),)), "b1")
    assert reply == ReplicaWriteReply(3, Status.DONE, Encoded(b""))
    assert owner.held().votes == (Vote(ME, dot("b1")), Vote(2, dot("b1")))


def test_write_supersedes_an_older_local_version_and_the_reply_shows_it() -> None:
    owner = ReplicaRig().holding(record(version("c1", ms=1)))
    reply = owner.write(record(version("b1", ms=2)), "b1")
    assert names(owner.held()) == ["b1"]
    assert decode(KEY, reply.record).context == context("b1", "c1")


def test_local_sibling_is_returned_in_the_reply() -> None:
    owner = ReplicaRig().holding(record(version("c1", ms=9)))
    reply = owner.write(record(version("b1", ms=2)), "b1")
    assert names(decode(KEY, reply.record)) == ["b1", "c1"]


def test_a_repair_merges_and_casts_no_vote() -> None:
    owner = ReplicaRig().holding(record(version("c1", ms=1)))
    reply = owner.write(record(version("b1", ms=2), votes=((2, "b1"),)))
    assert names(owner.held()) == ["b1", "c1"]
    assert owner.held().votes == (Vote(2, dot("b1")),)
    assert decode(KEY, reply.record) == owner.held()


def test_delayed_repair_does_not_supersede_a_later_version() -> None:
    newer = record(version("b2", ms=5), seen=context("b2"))
    owner = ReplicaRig().holding(newer)
    assert owner.write(record(version("b1", ms=1))).status is Status.DONE
    assert owner.held() == newer


def test_locally_superseded_write_is_acknowledged_without_a_vote() -> None:
    owner = ReplicaRig().holding(record(version("c1"), seen=context("b3", "c1")))
    reply = owner.write(record(version("b2", ms=9)), "b2")
    assert reply.status is Status.DONE
    assert owner.held().votes == ()
    assert names(owner.held()) == ["c1"]


def test_the_same_write_again_changes_nothing() -> None:
    owner = ReplicaRig()
    owner.write(record(version("b1")), "b1")
    before = owner.held()
    assert owner.write(record(version("b1")), "b1").status is Status.DONE
    assert owner.held() == before


@pytest.mark.parametrize("written", ["b1", None], ids=["write", "repair"])
def test_write_or_repair_past_its_deadline_is_refused(written: str | None) -> None:
    owner = ReplicaRig()
    reply = owner.write(record(version("b1")), written, now=at(SECOND_US + 1))
    assert reply == ReplicaWriteReply(3, Status.REFUSED_LATE, Encoded(b""))
    assert not owner.batch


def test_replica_abstains_from_a_write_to_an_unreadable_record() -> None:
    owner = ReplicaRig()
    owner.unreadable.add(KEY)
    assert owner.write(record(version("b1")), "b1").status is Status.ABSTAINED
    assert not owner.batch


@pytest.mark.parametrize("written", ["b1", None], ids=["write", "repair"])
def test_write_or_repair_never_overwrites_a_damaged_record(written: str | None) -> None:
    owner = ReplicaRig()
    owner.store[KEY] = encode(KEY, record(version("c1")))[:-1] + b"#"
    assert owner.write(record(version("b1")), written).status is Status.ABSTAINED
    assert not owner.batch
    assert owner.replica.alarms[0].startswith("a local record is damaged: ")


def test_a_damaged_record_of_another_node_is_refused_with_an_alarm() -> None:
    owner = ReplicaRig()
    reply = owner.write(record(version("b1")), "b1", record=Encoded(b"\x01\x02"))
    assert reply.status is Status.REFUSED_INVALID
    assert not owner.batch
    assert owner.replica.alarms == [
        "refused a record from another node: record of 2 bytes is cut short"
    ]


def test_a_record_of_another_key_is_refused() -> None:
    foreign = encode(LAZY_KEY, record(version("b1", key=LAZY_KEY)))
    assert (
        ReplicaRig().write(record(version("b1")), record=foreign).status is Status.REFUSED_INVALID
    )


def test_write_with_an_invalid_version_index_is_refused() -> None:
    owner = ReplicaRig()
    assert owner.write(record(version("b1")), "b1", version=1).status is Status.REFUSED_INVALID
    assert not owner.batch


def test_write_with_siblings_and_an_invalid_version_index_is_refused() -> None:
    owner = ReplicaRig()
    siblings = record(version("b1"), version("c1"))
    assert owner.write(siblings, "c1", version=2).status is Status.REFUSED_INVALID
    assert not owner.batch


def test_one_dot_with_two_payloads_is_refused_with_an_alarm() -> None:
    owner = ReplicaRig().holding(record(version("b1", b"x")))
    assert owner.write(record(version("b1", b"y")), "b1").status is Status.REFUSED_INVALID
    assert owner.held() == record(version("b1", b"x"))
    assert owner.replica.alarms == [
        (
            "this node and another replica disagree on the contents of a write: "
            "version Dot(actor=2, counter=1) has two different payloads"
        )
    ]


def test_overruled_replica_takes_the_payload_keeps_its_votes_and_raises_an_alarm() -> None:
    owner = ReplicaRig().holding(record(version("b1", b"x"), votes=((1, "b1"),)))
    overruling = record(version("b1", b"y"))
    assert owner.write(overruling, None, kind=WriteKind.OVERRULE).status is Status.DONE
    assert owner.held() == record(version("b1", b"y"), votes=((1, "b1"),))
    assert owner.replica.alarms == [
        (
            "this node and another replica disagree on the contents of a write: "
            "version Dot(actor=2, counter=1) has two different payloads"
        )
    ]


def test_a_record_that_would_grow_too_large_is_refused_with_an_alarm() -> None:
    owner = ReplicaRig().holding(crowd())
    reply = owner.write(record(version("c1", ms=200, is_explicit=True)), "c1")
    assert reply.status is Status.REFUSED_INVALID
    assert owner.replica.alarms[0].startswith("refused a record from another node: 129 siblings")


def test_refused_write_is_not_added_to_the_node_clock() -> None:
    owner = ReplicaRig().holding(crowd())
    refused = record(version("c1", ms=200, is_explicit=True))
    owner.write(refused, "c1")
    assert not owner.replica.node_clock.has_seen(PARTITION, dot("c1"))
    owner.holding(record(seen=crowd().context))
    assert owner.write(refused).status is Status.DONE
    assert names(owner.held()) == ["c1"]


# ---- the fast path matches the general path ------------------------------------------------------

STATES = [
    EMPTY,
    record(seen=context("b1")),
    record(seen=context("b3")),
    record(version("b1", ms=5)),
    record(version("e1", ms=5, is_explicit=True), votes=((3, "e1"),)),
    record(version("c2", ms=3), seen=context("b1", "c2"), votes=((2, "c2"), (3, "c2"))),
    record(version("b2", ms=7), seen=context("b2", single=("c9",))),
    record(version("c9", ms=4, write_id=write_id("b1")), seen=context("b2", "c9")),
    record(tombstone("d1", ms=6), seen=context("b1", "c2", "d1"), votes=((1, "d1"),)),
    record(version("b1", ms=5), version("c1", ms=6), votes=((2, "b1"), (3, "c1"))),
]


@pytest.mark.parametrize("theirs", [state for state in STATES if state.versions], ids=names)
def test_replicated_write_equals_accept_plus_vote_for_any_stored_state(theirs: Record) -> None:
    for mine, written in itertools.product(STATES, names(theirs)):
        owner = ReplicaRig().holding(mine) if mine != EMPTY else ReplicaRig()
        reply = owner.write(theirs, written)
        accepted = drop_duplicates(accept(mine, theirs, dot(written)), mine, theirs)
        expected = with_vote(accepted, Vote(ME, dot(written)))
        held = expected if expected.versions else EMPTY
        assert (reply.status, owner.held()) == (Status.DONE, held), mine
        assert owner.store.get(KEY) == (encode(KEY, expected) if expected.versions else None)
        brought_back = decode(KEY, reply.record) if reply.record else None
        assert brought_back == (None if is_same_state(expected, theirs) else expected)
        assert all(owner.replica.node_clock.has_seen(PARTITION, v.dot) for v in theirs.versions)


@pytest.mark.parametrize("mine", STATES, ids=names)
def test_coordinated_write_equals_put_plus_vote_for_any_stored_state(mine: Record) -> None:
    wishes = itertools.product((0, 5, 9), (context(), context("b1"), context("c9")), (True, False))
    for ms, seen, is_explicit in wishes:
        owner = ReplicaRig().holding(mine) if mine != EMPTY else ReplicaRig()
        local = owner.coordinate(ms=ms, seen=seen, is_explicit=is_explicit)
        version_ = local.version
        expected = with_vote(put_(mine, version_, seen=seen), Vote(ME, version_.dot))
        assert version_.dot == dot("a1")
        assert (owner.held(), local.record) == (expected, expected)
        assert local.encoded == owner.store[KEY] == encode(KEY, expected)


# ---- clocks and space ---------------------------------------------------------------------------


@pytest.mark.parametrize("beside", [(), (version("c1"),)], ids=["alone", "among siblings"])
def test_replica_refuses_a_client_write_with_a_timestamp_too_far_ahead(
    beside: tuple[Version, ...],
) -> None:
    owner = ReplicaRig()
    reply = owner.write(record(version("b1", ms=60_001), *beside), "b1")
    assert reply.status is Status.REFUSED_SKEW
    assert not owner.batch


def test_repair_with_a_far_future_timestamp_is_merged_without_advancing_the_clock() -> None:
    owner = ReplicaRig()
    assert owner.write(record(version("b1", ms=10_000_000))).status is Status.DONE
    assert owner.replica.clock.last < stamp(1)


def test_hybrid_clock_advances_to_written_timestamps() -> None:
    owner = ReplicaRig()
    owner.write(record(version("b1", ms=50)), "b1")
    assert owner.replica.clock.last == stamp(50)
    owner.coordinate(ms=70)
    assert owner.replica.clock.last == stamp(70)


@pytest.mark.parametrize("written", ["b1", None], ids=["write", "repair"])
def test_writes_are_refused_when_the_disk_is_full(written: str | None) -> None:
    owner = ReplicaRig()
    owner.replica.refuses = Status.REFUSED_FULL
    assert owner.write(record(version("b1")), written).status is Status.REFUSED_FULL
    assert not owner.batch


def test_deletes_are_accepted_when_the_disk_is_full() -> None:
    owner = ReplicaRig().holding(record(version("b1", ms=1)))
    owner.replica.refuses = Status.REFUSED_FULL
    assert owner.write(record(tombstone("c1", ms=2)), "c1").status is Status.DONE
    assert names(owner.held()) == ["c1"]


@pytest.mark.parametrize("kind", [WriteKind.REPAIR, WriteKind.HANDOFF])
@pytest.mark.parametrize(
    ("state", "is_taken"),
    [
        (record(tombstone("c1", ms=2), seen=context("b1", "c1")), True),
        (Record(context("b1", "c1"), (), ()), True),
        (record(tombstone("c1", ms=2), version("d1"), seen=context("b1", "c1", "d1")), False),
    ],
    ids=["a delete", "a reaped delete", "a delete beside a value"],
)
def test_repaired_and_hinted_deletes_are_accepted_when_the_disk_is_full(
    kind: WriteKind, state: Record, is_taken: bool
) -> None:
    """Otherwise the deleted values would keep filling the disk."""
    owner = ReplicaRig().holding(record(version("b1", ms=1)))
    owner.replica.refuses = Status.REFUSED_FULL
    status = owner.write(state, kind=kind).status
    assert status is (Status.DONE if is_taken else Status.REFUSED_FULL)
    assert (names(owner.held()) == ["b1"]) is not is_taken


def test_deletes_are_refused_when_the_disk_reserve_is_exhausted() -> None:
    owner = ReplicaRig()
    owner.replica.refuses, owner.replica.has_reserve = Status.REFUSED_FULL, False
    assert owner.write(record(tombstone("c1")), "c1").status is Status.REFUSED_FULL
    assert not owner.batch


def test_deletes_are_refused_under_overload() -> None:
    owner = ReplicaRig()
    owner.replica.refuses = Status.REFUSED_LOAD
    assert owner.write(record(tombstone("c1")), "c1").status is Status.REFUSED_LOAD


# ---- node clock ----------------------------------------------------------------------------------


def test_stored_dots_are_saved_to_the_node_clock_in_the_same_batch() -> None:
    owner = ReplicaRig()
    owner.write(record(version("b1"), version("c4", ms=9)), "b1")
    node_clock = owner.replica.node_clock
    assert node_clock.has_seen(PARTITION, dot("b1"))
    assert node_clock.has_seen(PARTITION, dot("c4"))
    assert len(owner.changed(Family.FLOORS)) == 2
    assert len(owner.changed(Family.RECORDS)) == 1


@pytest.mark.parametrize("written", ["b1", None], ids=["write", "repair"])
def test_dot_that_was_seen_but_is_no_longer_stored_is_treated_as_superseded(
    written: str | None,
) -> None:
    owner = ReplicaRig()
    owner.replica.node_clock.add(PARTITION, dot("b1"))
    reply = owner.write(record(version("b1")), written)
    assert reply.status is Status.DONE
    assert decode(KEY, reply.record) == Record(context("b1"), (), ())
    assert owner.held() == EMPTY


def test_own_dot_received_from_a_peer_is_never_issued_again() -> None:
    owner = ReplicaRig()
    owner.write(record(version("a7")))
    assert owner.coordinate("put", ms=1).version.dot == dot("a8")


# ---- reading ------------------------------------------------------------------------------------


def test_a_read_gives_the_bytes_as_they_are_stored() -> None:
    owner = ReplicaRig().holding(record(version("b1")))
    reply = owner.read()
    assert (reply.id, reply.status, reply.record) == (5, Status.DONE, owner.store[KEY])


def test_read_of_an_absent_key_returns_an_empty_record() -> None:
    assert ReplicaRig().read() == (5, Status.DONE, b"", False, b"", False, False)


def test_a_read_sees_what_the_turn_has_written() -> None:
    owner = ReplicaRig()
    owner.begin()
    local = owner.replica.coordinate(put(), NOW)
    reply = owner.replica.on_read(ReplicaRead(5, KEY, at(1), b""), NOW)
    assert reply.record == local.encoded


def test_read_returns_only_metadata_if_the_request_allows_it() -> None:
    state = record(version("b1"), version("c1"))
    owner = ReplicaRig().holding(state)
    owner.begin()
    request = ReplicaRead(5, KEY, at(1), b"", metadata_only=True)
    assert owner.replica.on_read(request, NOW).record == metadata_of(encode(KEY, state))


def test_fetched_record_takes_precedence_over_its_head() -> None:
    state = record(version("b2"))
    owner = ReplicaRig().holding(state)
    owner.begin()
    owner.replica.offer_heads({KEY: encode(KEY, record(version("b1")))})
    assert owner.replica.metadata(KEY) == metadata_of(encode(KEY, state))


@pytest.mark.parametrize("damage", ["unreadable", "flipped", "cut"])
def test_read_of_an_unreadable_record_abstains_instead_of_returning_absent(damage: str) -> None:
    owner = ReplicaRig().holding(record(version("b1")))
    if damage == "unreadable":
        owner.unreadable.add(KEY)
    else:
        owner.store[KEY] = owner.store[KEY][:-1] + (b"#" if damage == "flipped" else b"")
    assert owner.read() == (5, Status.ABSTAINED, b"", False, b"", False, False)
    assert len(owner.replica.alarms) == (damage != "unreadable")


def test_read_past_its_deadline_is_refused() -> None:
    assert ReplicaRig().read(now=at(SECOND_US + 1)).status is Status.REFUSED_LATE


def test_unproven_replica_returns_its_record_with_unproven_status() -> None:
    owner = ReplicaRig().holding(record(version("b1")))
    owner.replica.mark_unproven(owner.replica.proofs.owned())
    reply = owner.read()
    assert (reply.status, reply.record) == (Status.UNPROVEN, owner.store[KEY])


@pytest.mark.parametrize(("counter", "covers"), [(1, True), (2, False)])
def test_replica_covers_a_watermark_that_its_node_clock_has_passed(
    counter: int, covers: bool
) -> None:
    owner = ReplicaRig()
    owner.write(record(version("b1")), "b1")
    assert owner.read(watermark=struct.pack("<QQ", 2, counter)).covers is covers


def test_dots_superseded_before_they_arrived_also_raise_the_floor() -> None:
    # Otherwise no floor could ever pass them once all node clocks that had them were dropped.
    owner = ReplicaRig()
    owner.write(record(version("b1")), "b1")
    seen = context("b1", single=("b2", "b3"))
    owner.write(Record(seen, (version("b4"),), ()))
    assert owner.read(watermark=struct.pack("<QQ", 2, 4)).covers


def test_read_without_a_watermark_does_not_report_it_as_covered() -> None:
    assert ReplicaRig().read().covers is False


# ---- durability ---------------------------------------------------------------------------------


def test_written_key_is_dirty_until_its_turn_is_synced() -> None:
    owner = ReplicaRig()
    owner.coordinate("one")
    assert owner.replica.is_dirty(KEY)
    owner.replica.on_synced(0)
    assert owner.replica.is_dirty(KEY)
    owner.replica.on_synced(1)
    assert not owner.replica.is_dirty(KEY)


def test_a_later_write_keeps_a_key_dirty_past_an_earlier_sync() -> None:
    owner = ReplicaRig()
    owner.coordinate("one")
    owner.coordinate("two", ms=1)
    owner.replica.on_synced(1)
    assert owner.replica.is_dirty(KEY)
    owner.replica.on_synced(2)
    assert not owner.replica.is_dirty(KEY)


def test_write_to_a_periodic_keyspace_does_not_wait_for_the_wal_sync() -> None:
    owner = ReplicaRig()
    owner.coordinate(key=LAZY_KEY)
    assert not owner.replica.is_dirty(LAZY_KEY)


def test_write_to_an_unknown_keyspace_waits_for_the_wal_sync() -> None:
    owner, strange = ReplicaRig(), encode_key("unheard-of", b"k")
    owner.replica.begin({strange: None}, set(), WALL_MS)
    state = encode(strange, record(version("b1", key=strange)))
    owner.replica.on_write(replica_write(EMPTY, key=strange, record=state), NOW)
    assert owner.replica.is_dirty(strange)


# ---- the index of open conflicts ----------------------------------------------------------------


def test_a_key_enters_and_leaves_the_index_of_conflicts_with_its_siblings() -> None:
    owner = ReplicaRig()
    owner.write(record(version("b1", ms=1)), "b1")
    assert owner.changed(Family.CONFLICTS) == []
    owner.write(record(version("c1", ms=1)), "c1")
    assert owner.changed(Family.CONFLICTS) == [(KEY, b"")]
    owner.coordinate(ms=2)
    assert owner.changed(Family.CONFLICTS) == [(KEY, None)]
    owner.coordinate("again", ms=3)
    assert owner.changed(Family.CONFLICTS) == []


def test_has_fetched_reports_which_keys_the_turn_loaded() -> None:
    owner = ReplicaRig()
    owner.unreadable.add(LAZY_KEY)
    owner.begin()
    fetched = owner.replica.has_fetched
    assert [fetched(key) for key in (KEY, LAZY_KEY, encode_key("default", b"x"))] == [
        True, True, False,
    ]  # fmt: skip


def test_repair_stores_the_merge_of_both_records() -> None:
    mine, theirs = record(version("b1"), votes=((2, "b1"),)), record(version("c1"))
    owner = ReplicaRig().holding(mine)
    owner.write(theirs)
    assert owner.held() == sync(mine, theirs)


# ---- dropped keyspaces ---------------------------------------------------------------------------


def test_write_to_a_dropped_keyspace_is_acknowledged_but_not_stored() -> None:
    made, dropped, _ = generations_of_carts()
    key = cart(made)
    state = record(version("b1", key=key), version("c1", key=key))
    owner = ReplicaRig(Replica(ME, ACTOR_A, made, HybridClock(max_skew_ms=60_000), NodeClock()))
    owner.keys = (key,)
    owner.holding(record(version("b1", key=key)), key)
    owner.replica.follow(dropped)
    before = dict(owner.store)
    for kind, written in ((WriteKind.REPAIR, None), (WriteKind.HANDOFF, None), (None, "c1")):
        more = {} if kind is None else {"kind": kind}
        reply = owner.write(state, written, key=key, record=encode(key, state), **more)
        assert reply.status is Status.DONE
    owner.coordinate(key=key)
    assert owner.store == before
    assert not [each for each in owner.batch.changes if each[0] is not Family.FLOORS]
    assert not owner.batch.ranges
    partition = owner.replica.trees.partition_of(key)
    # Otherwise the dot would be a permanent gap.
    assert owner.replica.node_clock.has_seen(partition, dot("c1"))
    assert owner.replica.is_dirty(key)  # The sender discards its copy on acknowledgement.
    assert owner.read(key).record == b""
    assert owner.read(key).status is Status.DONE


def test_recreated_keyspace_does_not_see_the_data_of_its_earlier_generation() -> None:
    made, _, again = generations_of_carts()
    owner = ReplicaRig(Replica(ME, ACTOR_A, made, HybridClock(max_skew_ms=60_000), NodeClock()))
    owner.keys = cart(made), cart(again)
    owner.coordinate(key=cart(made), value=b"old")
    owner.replica.follow(again)
    assert owner.read(cart(again)).record == b""
    owner.coordinate("other", key=cart(again), value=b"new")
    (held,) = decode(cart(again), owner.read(cart(again)).record).versions
    assert held.value == b"new"

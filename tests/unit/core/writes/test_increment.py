"""Tests for writes to counters on their coordinator, against a real replica."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.dvvset import EMPTY, Dot
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    WriterTotal,
    merge,
)
from kvnode.core.writes.counters import restart_id
from kvnode.core.writes.operation import Change, InvalidWrite, RemoteRecord
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.increments import ALONE, WRITER, CounterReplica, increment, read
from tests.unit.core.builders import KEY, WALL_MS, names, put, record, tombstone


def test_increments_add_up_and_a_repeated_attempt_changes_nothing() -> None:
    owner = CounterReplica()
    owner.take(increment(1, 5))
    once = owner.take(increment(2, 7))
    assert owner.take(increment(2, 7)) == owner.take(increment(1, 5)) == once
    assert names(once) == ["a2"]
    assert owner.shows() == b"7"


def test_increment_continues_from_a_number_stored_by_a_put() -> None:
    owner = CounterReplica()
    owner.take(put(value=b"100"))
    owner.take(increment(1, 5))
    assert owner.shows() == b"105"


def test_increment_of_a_non_integer_value_fails_and_leaves_it_unchanged() -> None:
    owner = CounterReplica()
    owner.take(put(value=b"text"))
    with pytest.raises(InvalidWrite, match="not an integer"):
        owner.take(increment(1, 5))
    assert owner.shows() == b"text"


def test_put_over_a_counter_reads_other_replicas_first_and_resets_their_increments() -> None:
    owner = CounterReplica()
    owner.take(increment(1, 5))
    assert owner.take(put(value=b"0", ms=1)) is None
    elsewhere = CounterState().add(WRITER + 1, WriterTotal(1, 20))
    owner.take(put(value=b"0", ms=1, remote=read(elsewhere)))
    assert owner.shows() == b"0"
    owner.take(increment(2, 6))
    assert owner.shows() == b"1"


def test_late_attempt_of_a_put_keeps_later_increments() -> None:
    owner = CounterReplica()
    owner.take(increment(1, 5))
    reset = put(value=b"0", ms=1, remote=ALONE)
    owner.take(reset)
    owner.take(increment(2, 6))
    owner.take(reset)
    assert owner.shows() == b"1"


def test_only_the_first_increment_of_a_window_sets_its_expiry() -> None:
    owner = CounterReplica()
    assert owner.take(increment(1, 1, expires_ms=WALL_MS + 60)) is None
    owner.take(increment(1, 1, expires_ms=WALL_MS + 60, remote=ALONE))
    owner.take(increment(2, 2, expires_ms=WALL_MS + 90))
    assert (owner.shows(), owner.shows(WALL_MS + 59)) == (b"2", b"2")
    assert owner.shows(WALL_MS + 60) is None


def test_increments_of_a_window_that_expired_on_another_replica_are_not_counted() -> None:
    over = (
        CounterState()
        .put(CounterBase(1, bytes(16), None, WALL_MS - 1))
        .add(WRITER + 1, WriterTotal(1, 20))
    )
    owner = CounterReplica()
    owner.take(increment(1, 1, expires_ms=WALL_MS + 60, remote=read(over)))
    assert owner.shows() == b"1"


def test_increment_with_a_ttl_restarts_a_deleted_counter() -> None:
    owner = CounterReplica()
    owner.take(increment(1, 5))
    owner.take(put(is_delete=True, value=b"", ms=1, remote=ALONE))
    assert owner.shows() is None
    owner.take(increment(2, 6, expires_ms=WALL_MS + 60, remote=ALONE))
    assert (owner.shows(), owner.shows(WALL_MS + 60)) == (b"1", None)


def test_expired_counter_restarts_at_zero() -> None:
    owner = CounterReplica()
    owner.take(increment(1, 5, expires_ms=WALL_MS - 1, remote=ALONE))
    assert owner.shows() is None
    assert owner.take(increment(2, 7)) is None
    owner.take(increment(2, 7, remote=ALONE, expires_ms=WALL_MS + 9))
    assert owner.shows() == b"2"


def test_writer_id_is_refused_from_its_end_on() -> None:
    old = first_writer_id(WALL_MS + 1) - 1
    assert CounterReplica().take(increment(1, 5, writer=old + 1))
    with pytest.raises(InvalidWrite, match="has expired"):
        CounterReplica().take(increment(1, 5, writer=old))


def test_increment_result_has_the_value_and_reveals_a_reused_writer_id() -> None:
    known = CounterState().add(WRITER, WriterTotal(3, 9)).add(WRITER + 1, WriterTotal(1, 1))
    state = read(known).record
    change = Change(state, state.versions[0])
    current, reused = (
        write.operation.outcome(write, change, [state], WALL_MS)
        for write in (increment(3, 9), increment(2, 8))
    )
    assert (current.latest, current.number) == (0, b"10")
    assert reused.latest == 3


@pytest.mark.parametrize(
    "earlier",
    [
        [increment(1, 5, WRITER + 1)],
        [put(value=b"5", expires_ms=2**64 - 1)],
        [put(value=b"5", ms=50)],  # from a clock that is ahead of the increment's
        [
            increment(1, 9, WRITER + 1, expires_ms=WALL_MS - 1, remote=ALONE),
            increment(2, 14, WRITER + 1, remote=ALONE),
        ],
    ],
    ids=["counted", "never-on-an-old-node", "put", "restarted-after-expiry"],
)
def test_an_increment_with_a_ttl_gives_one_to_a_counter_without_expiry(earlier) -> None:
    owner = CounterReplica()
    for request in earlier:
        owner.take(request)
    owner.take(increment(1, 1, expires_ms=WALL_MS + 100, remote=ALONE))
    owner.take(increment(2, 2, expires_ms=WALL_MS + 900))
    assert (owner.shows(WALL_MS + 99), owner.shows(WALL_MS + 100)) == (b"7", None)


def test_an_increment_keeps_an_expiry_that_only_other_replicas_know() -> None:
    owner = CounterReplica()
    held = COUNTER.state_of(owner.take(increment(1, 5)).versions)
    request = increment(2, 6, expires_ms=WALL_MS + 900, ms=5)
    assert owner.take(request) is None
    owner.take(request._replace(remote=read(held.touch(1, WALL_MS + 100))))
    assert (owner.shows(WALL_MS + 99), owner.shows(WALL_MS + 100)) == (b"6", None)


def test_a_late_attempt_of_an_increment_does_not_restore_a_removed_expiry() -> None:
    owner = CounterReplica()
    request = increment(1, 5, expires_ms=WALL_MS + 100, remote=ALONE)
    owner.take(request)
    owner.take(put(value=b"8", ms=1, remote=ALONE))
    owner.take(request)
    assert owner.shows(WALL_MS + 100) == b"8"


def test_increment_result_includes_the_increment_after_an_expiry_or_a_concurrent_reset() -> None:
    write = increment(1, 9)
    count = CounterState().add(WRITER, WriterTotal(1, 9)).touch(1, WALL_MS + 1)
    state = read(count).record
    change = Change(state, state.versions[0])
    assert write.operation.outcome(write, change, [state], WALL_MS + 1).number == b"9"
    reset = read(count.put(CounterBase(2, bytes(16), None))).record
    assert write.operation.outcome(write, change, [state, reset], WALL_MS).number == b"9"


def test_the_restart_of_a_field_resets_a_counter_that_its_coordinator_has_missed() -> None:
    key = encode_key("default", b"hash") + MEMBER_MARK + b"hfield"
    restart = put(is_delete=True, ms=5, key=key, write_id=restart_id(7))
    operation, missed = restart.operation, CounterState().add(WRITER, WriterTotal(1, 40))
    assert operation.successor(restart, None, Dot(1, 1), 0) is None
    assert operation.should_read(restart, EMPTY, WALL_MS)
    assert not operation.should_read(restart._replace(key=KEY), EMPTY, WALL_MS)
    owner = CounterReplica()
    owner.replica.begin({key: None}, frozenset(), WALL_MS)
    change = operation.apply(restart._replace(remote=read(missed)), EMPTY, owner.replica.site(key))
    assert merge(COUNTER.state_of(change.record.versions), missed).value(WALL_MS) is None


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("delete_id", [bytes(16), restart_id(7)], ids=["delete", "restart"])
def test_a_field_begins_to_count_at_its_increment_and_not_at_an_old_tombstone(delete_id, is_local):
    """The hash may have been deleted since, and the replicas that were read may have purged it."""
    key = encode_key("default", b"hash") + MEMBER_MARK + b"hfield"
    deleted = record(tombstone("b1", ms=1, key=key, write_id=delete_id))
    remote = RemoteRecord(EMPTY if is_local else deleted, True)
    write, owner = increment(1, 5, key=key, ms=9, remote=remote), CounterReplica()
    owner.replica.begin({key: None}, frozenset(), WALL_MS)
    change = write.operation.apply(write, deleted if is_local else EMPTY, owner.replica.site(key))
    assert change.version.timestamp == write.timestamp
    assert COUNTER.state_of(change.record.versions).value(WALL_MS) == b"5"


def test_a_deleted_count_of_a_field_begins_anew_at_its_increment_on_every_node():
    """The header may have been purged, so that the command knows no watermark."""
    key = encode_key("default", b"hash") + MEMBER_MARK + b"hfield"

    def applied(write, state):
        owner = CounterReplica()
        owner.replica.begin({key: None}, frozenset(), WALL_MS)
        write = write._replace(remote=RemoteRecord(state, True))
        return write.operation.apply(write, state, owner.replica.site(key))

    counted = applied(increment(1, 1, key=key, ms=1), EMPTY).record
    deleted = applied(put(is_delete=True, key=key, ms=2), counted).record
    writes = [increment(1, 5 * n, key=key, ms=8 + n, writer=WRITER + n) for n in (1, 2)]
    changes = [applied(write, deleted) for write in writes]
    assert [each.version.timestamp for each in changes] == [each.timestamp for each in writes]
    states = [COUNTER.state_of(each.record.versions) for each in changes]
    assert merge(*states).value(WALL_MS) == b"15"

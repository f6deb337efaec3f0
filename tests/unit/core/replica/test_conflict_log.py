"""Tests for the format of conflict log entries, and for the log's counts and size limit."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import LOGGED_NAMES_MAX
from kvnode.core.keys import encode_key
from kvnode.core.replica.conflict_log import (
    ConflictLog,
    ConflictLogEntry,
    DamagedEntry,
    decode_entry,
    encode_entry,
    end_before,
    entry_of,
)
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.dvvset import Record, check
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, WALL_MS, dot, record, stamp, tombstone, version

LOST = version("a1", b"lost", ms=1, expires_ms=WALL_MS + 9)
STATE = record(LOST, version("b1", ms=2), votes=((1, "a1"), (2, "b1"), (3, "b1")))


def entry(
    state: Record = STATE, loser: str = "a1", winner: str = "b1", ms: int = 0
) -> ConflictLogEntry:
    return entry_of(
        state,
        KEY,
        time_ms=WALL_MS + ms,
        winner=dot(winner),
        loser=dot(loser),
        rule="most votes: 2 to 1",
    )


def sizes(pairs: list[tuple[bytes, bytes]]) -> int:
    return sum(len(name) + len(value) for name, value in pairs)


def test_entry_holds_the_whole_loser_with_its_votes_and_names_the_winner() -> None:
    kept = entry()
    check(kept.loser)
    assert kept.loser.versions == (LOST,)
    assert [vote.owner for vote in kept.loser.votes] == [1]
    assert (kept.winner, kept.winner_timestamp) == (dot("b1"), stamp(2))


@pytest.mark.parametrize("loser", [LOST, tombstone("a1"), version("a1", b"")])
def test_decoding_inverts_encoding(loser: object) -> None:
    state = record(loser, version("b1", ms=2))  # type: ignore[arg-type]
    assert decode_entry(*encode_entry(entry(state))) == entry(state)


def test_entry_keys_sort_by_time() -> None:
    older, newer = encode_entry(entry(ms=-1))[0], encode_entry(entry(ms=0))[0]
    assert older < end_before(WALL_MS) <= newer


def test_two_losers_of_one_conflict_have_different_entry_keys() -> None:
    state = record(LOST, version("b1", ms=2), version("c1", ms=1))
    assert encode_entry(entry(state, "a1"))[0] != encode_entry(entry(state, "c1"))[0]


def test_corrupt_truncated_or_unknown_format_entry_is_refused() -> None:
    name, value = encode_entry(entry())
    start = value.index(b"1") + 1  # the end of the rule, which is only for display
    for at in [0, *range(start, len(value))]:
        broken = value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]
        with pytest.raises(DamagedEntry):
            decode_entry(name, broken)
    for length in range(len(value)):
        with pytest.raises(DamagedEntry):
            decode_entry(name, value[:length])
    for length in range(len(name)):
        with pytest.raises(DamagedEntry):
            decode_entry(name[:length], value)


def test_an_entry_under_another_key_is_refused() -> None:
    name, value = encode_entry(entry())
    other = encode_key("default", b"q")
    with pytest.raises(DamagedEntry):
        decode_entry(name.replace(KEY, other), value)


def test_counts_match_a_recount() -> None:
    log, batch = ConflictLog(bytes_max=1 << 20), WriteBatch()
    assert log.add(batch, [entry(), entry(ms=1)])
    log.note_open(1, KEY)
    pairs = [(name, value or b"") for family, name, value in batch.changes]
    assert {family for family, _, _ in batch.changes} == {Family.CONFLICT_LOG}
    fresh = ConflictLog(bytes_max=1 << 20)
    fresh.load(1, pairs)
    assert (log.open, log.entries, log.bytes) == (fresh.open, fresh.entries, fresh.bytes)
    assert (log.open, log.entries, log.bytes) == (1, 2, sizes(pairs))


def test_entry_logged_twice_is_stored_once() -> None:
    log, batch = ConflictLog(bytes_max=1 << 20), WriteBatch()
    assert log.add(batch, [entry(), entry()])
    assert log.add(batch, [entry()])
    assert log.entries == len(batch) == 1


def test_entry_logged_again_after_a_restart_is_stored_once() -> None:
    log, batch = ConflictLog(bytes_max=1 << 20), WriteBatch()
    log.load(0, [encode_entry(entry())])
    assert log.add(batch, [entry()])
    assert (log.entries, len(batch)) == (1, 0)


def test_cache_of_recent_entries_is_bounded() -> None:
    log = ConflictLog(bytes_max=1 << 30)
    for ms in range(LOGGED_NAMES_MAX + 5):
        log.add(WriteBatch(), [entry(ms=ms)])
    assert len(log._recent) == LOGGED_NAMES_MAX


def test_a_full_log_takes_all_losers_of_a_conflict_or_none() -> None:
    size = sizes([encode_entry(entry())])
    log, batch = ConflictLog(bytes_max=2 * size - 1), WriteBatch()
    assert not log.add(batch, [entry(), entry(ms=1)])
    assert (log.entries, log.bytes, len(batch)) == (0, 0, 0)
    assert log.add(batch, [entry()])
    assert not log.add(batch, [entry(ms=1)])


def test_purging_frees_space_in_the_log() -> None:
    log, batch = ConflictLog(bytes_max=sizes([encode_entry(entry())])), WriteBatch()
    assert log.add(batch, [entry()])
    assert log.purge(batch, [encode_entry(entry())], end=end_before(WALL_MS + 1)) == 1
    assert batch.changes[-1] == (Family.CONFLICT_LOG, encode_entry(entry())[0], None)
    assert (log.entries, log.bytes) == (0, 0)
    assert log.add(batch, [entry(ms=1)])


def test_unexpired_entries_are_purged_oldest_first_only_while_space_is_short() -> None:
    entries = [entry(ms=ms) for ms in range(8)]
    pairs = [encode_entry(each) for each in entries]
    log, batch = ConflictLog(bytes_max=sizes(pairs)), WriteBatch()
    assert log.add(batch, entries)
    assert log.purge(batch, pairs, end=b"") == 2
    assert not log.is_nearly_full
    assert [name for _, name, value in batch.changes if value is None] == [pairs[0][0], pairs[1][0]]
    assert log.purge(batch, pairs[2:], end=end_before(WALL_MS + 4)) == 2


@pytest.mark.parametrize("count", [0, 2])
def test_entry_without_exactly_one_version_is_refused(count: int) -> None:
    name, value = encode_entry(entry())
    head = value.removesuffix(encode(KEY, entry().loser))
    assert decode_entry(name, value) == entry()
    losers = record(*(version(f"{actor}1") for actor in "ab"[:count]))
    with pytest.raises(DamagedEntry, match=f"{count} versions"):
        decode_entry(name, head + encode(KEY, losers))


def test_conflicts_among_the_members_of_a_typed_key_are_neither_logged_nor_reported() -> None:
    member = encode_key("default", b"k", MEMBER_MARK + b"hfield")
    log, batch = ConflictLog(bytes_max=0), WriteBatch()

    assert log.add(batch, [entry()._replace(key=member)])
    log.note_open(1, member)
    log.note_open(1, KEY)

    assert (batch.changes, log.entries, log.open, log.reported_open) == ([], 0, 2, 1)

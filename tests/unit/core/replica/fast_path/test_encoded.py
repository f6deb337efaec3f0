"""Tests for editing encoded single-version records, and for declining all other records."""

from __future__ import annotations

import pytest

from kvnode.core.replica.fast_path.encoded import apply_at_coordinator, apply_at_replica, read
from kvnode.core.versions.dvvset import EMPTY, Dot, Record, Vote, with_vote
from kvnode.core.versions.layout import TOMBSTONE
from kvnode.core.versions.record import decode, encode
from tests.unit.core.builders import KEY, context, put, record, tombstone, version

LONE = [
    record(version("a1")),
    record(version("a1", b"", extension=b"ext", expires_ms=5), seen=context("a4", "b2")),
    record(tombstone("c3", ms=8), votes=((1, "c3"), (4, "c3"))),
]
OTHERS = [
    EMPTY,
    record(version("a1"), version("b1")),
    record(version("a1", type_tag=1)),
    record(version("a1"), seen=context("a1", single=("b1",))),
]


@pytest.mark.parametrize("state", LONE)
def test_single_version_record_is_read_the_same_as_by_decode(state: Record) -> None:
    [held] = state.versions
    lone = read(KEY, encode(KEY, state))
    assert lone is not None
    pairs = iter(lone.pairs)
    assert dict(zip(pairs, pairs, strict=True)) == state.context.vector
    assert (lone.dot, lone.timestamp, lone.write_id) == (held.dot, held.timestamp, held.write_id)
    assert bool(lone.flags & TOMBSTONE) is held.is_tombstone
    assert lone.is_lasting is not (held.is_tombstone or held.expires_ms > 0)


@pytest.mark.parametrize("state", OTHERS)
def test_records_that_are_not_plain_single_versions_take_the_general_path(state: Record) -> None:
    data = encode(KEY, state)
    assert read(KEY, data) is None
    assert apply_at_replica(KEY, None, data, 1) is None
    assert apply_at_coordinator(put(ms=9), data, Dot(9, 1), 1) is None


@pytest.mark.parametrize("state", LONE)
def test_any_flipped_bit_or_truncation_is_detected(state: Record) -> None:
    data = encode(KEY, state)
    flipped = [
        data[:place] + bytes((data[place] ^ 1 << bit,)) + data[place + 1 :]
        for place in range(len(data))
        for bit in range(8)
    ]
    for bad in [*flipped, *(data[:end] for end in range(len(data))), data + b"#"]:
        assert read(KEY, bad) is None


@pytest.mark.parametrize("state", LONE)
@pytest.mark.parametrize("owner", [0, 1, 2, 9, 0xFFFF_FFFF])
def test_vote_added_to_encoded_bytes_matches_the_general_path(state: Record, owner: int) -> None:
    kept = apply_at_replica(KEY, None, encode(KEY, state), owner)
    assert kept is not None
    assert kept.record == encode(KEY, with_vote(state, Vote(owner, state.versions[0].dot)))


def test_write_whose_context_does_not_cover_the_stored_one_takes_the_general_path() -> None:
    held = encode(KEY, record(version("a1"), seen=context("a1", "b2")))
    for seen in (context("a2"), context("a2", "b1"), context("a2", "c9")):
        assert apply_at_replica(KEY, held, encode(KEY, record(version("a2"), seen=seen)), 1) is None
    newer = encode(KEY, record(version("a2"), seen=context("a2", "b2", "c1")))
    assert apply_at_replica(KEY, held, newer, 1) is not None


def test_fast_put_replaces_only_an_older_or_covered_version() -> None:
    held = encode(KEY, record(version("b1", ms=5)))
    for one in (put(ms=5), put(ms=9, is_explicit=True), put("b1", ms=9)):
        assert apply_at_coordinator(one, held, Dot(1, 1), 1) is None
    for one in (
        put(ms=6),
        put(ms=1, seen=context("b1")),
        put(is_explicit=True, seen=context("b1")),
    ):
        kept = apply_at_coordinator(one, held, Dot(1, 1), 1)
        assert kept is not None
        state = decode(KEY, kept.record)
        assert state.context == context("a1", "b1")
        assert state.votes == (Vote(1, Dot(1, 1)),)

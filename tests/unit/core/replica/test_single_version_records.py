"""Tests for the writes that the fast path applies, and for those it declines."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import Status
from kvnode.core.versions.dvvset import EMPTY, Dot, Record, Vote
from kvnode.core.versions.record import decode, encode
from kvnode.core.writes.operation import RemoteRecord
from tests.support.core.fast_writes import fast_accept, fast_write
from tests.support.core.replica import ReplicaRig
from tests.unit.core.builders import (
    KEY,
    NOW,
    SECOND_US,
    at,
    context,
    put,
    record,
    tombstone,
    version,
)

SINGLE = [
    record(version("a1")),
    record(version("a1", b"", extension=b"ext", expires_ms=5), seen=context("a4", "b2")),
    record(tombstone("c3", ms=8), votes=((3, "c3"), (4, "c3"))),
]
OTHERS = [
    EMPTY,
    record(version("a1"), version("b1")),
    record(version("a1"), seen=context("a1", single=("b1",))),
]


@pytest.mark.parametrize("state", OTHERS)
def test_fast_path_declines_records_with_siblings_or_single_dots(state: Record) -> None:
    data = encode(KEY, state)
    assert fast_accept(KEY, None, data, 1) is None
    assert fast_write(put(ms=9), data, Dot(9, 1), 1) is None


@pytest.mark.parametrize("state", SINGLE)
def test_fast_path_declines_a_record_with_any_flipped_bit_or_truncation(state: Record) -> None:
    data = encode(KEY, state)
    flipped = [
        data[:place] + bytes((data[place] ^ 1 << bit,)) + data[place + 1 :]
        for place in range(len(data))
        for bit in range(8)
    ]
    for bad in [*flipped, *(data[:end] for end in range(len(data))), data + b"#"]:
        assert fast_accept(KEY, None, bad, 1) is None


@pytest.mark.parametrize("state", SINGLE)
@pytest.mark.parametrize("voter", [0, 1, 2, 9, 0xFFFF_FFFF])
def test_fast_path_adds_the_replicas_vote_in_order(state: Record, voter: int) -> None:
    data = fast_accept(KEY, None, encode(KEY, state), voter)
    assert Vote(voter, state.versions[0].dot) in decode(KEY, data).votes


def test_fast_path_declines_a_write_whose_context_does_not_cover_the_stored_one() -> None:
    stored = encode(KEY, record(version("a1"), seen=context("a1", "b2")))
    for seen in (context("a2"), context("a2", "b1"), context("a2", "c9")):
        assert fast_accept(KEY, stored, encode(KEY, record(version("a2"), seen=seen)), 1) is None
    newer = encode(KEY, record(version("a2"), seen=context("a2", "b2", "c1")))
    assert fast_accept(KEY, stored, newer, 1) is not None


@pytest.mark.parametrize("tags", [(1, 0), (0, 1), (9, 9)])
def test_fast_path_declines_to_replace_a_version_of_another_or_an_unknown_type(tags) -> None:
    stored = encode(KEY, record(version("a1", type_tag=tags[0])))
    sent = encode(KEY, record(version("a2", type_tag=tags[1])))
    assert fast_accept(KEY, stored, sent, 1) is None
    assert not tags[0] or fast_write(put(ms=9), stored, Dot(9, 1), 1) is None


def test_fast_path_declines_a_put_that_leaves_a_sibling_or_is_a_retry() -> None:
    stored = encode(KEY, record(version("b1", ms=5)))
    for write in (put(ms=5), put(ms=9, is_explicit=True), put("b1", ms=9)):
        assert fast_write(write, stored, Dot(1, 1), 1) is None


@pytest.mark.parametrize(
    "write",
    [
        put(ms=6),
        put(ms=6, is_delete=True),
        put(ms=1, seen=context("b1")),
        put(is_explicit=True, seen=context("b1")),
    ],
)
def test_fast_path_applies_a_put_that_replaces_the_stored_version(write) -> None:
    stored = encode(KEY, record(version("b1", ms=5)))
    state = decode(KEY, fast_write(write, stored, Dot(1, 1), 1))
    assert state.context == context("a1", "b1")
    assert state.votes == (Vote(1, Dot(1, 1)),)


def test_put_on_the_fast_path_updates_the_node_clock_and_the_hash_tree() -> None:
    owner = ReplicaRig()
    owner.begin()
    assert owner.replica.coordinate(put(), NOW).change is None
    partition = owner.replica.trees.partition_of(KEY)
    assert owner.replica.node_clock.has_seen(partition, Dot(1, 1))
    assert owner.replica.trees.root(partition, 3) != 0
    assert owner.replica.is_dirty(KEY)


def test_late_write_and_full_disk_are_left_to_the_general_path() -> None:
    owner = ReplicaRig()
    owner.begin()
    late = owner.replica.coordinate(put(), at(5 * SECOND_US))
    assert late.change.record.votes == ()
    owner.replica.refuses = Status.REFUSED_FULL
    delete = put("next", ms=1, is_delete=True)._replace(remote=RemoteRecord(EMPTY, True))
    assert owner.replica.coordinate(delete, NOW).change is not None


def test_fast_path_lists_the_replaced_writes_of_many_clients_as_the_general_path_does(rng) -> None:
    stored, applied = None, 0
    for counter in range(1, 2_000):
        client, number = b"client-%d" % rng.randrange(7), counter // 3 + rng.randrange(4)
        write = put(
            ms=counter - rng.randrange(3),
            write_id=client + number.to_bytes(8),
            is_explicit=rng.random() < 0.5,
            is_delete=rng.random() < 0.1,
            seen=decode(KEY, stored).context if stored and rng.random() < 0.7 else context(),
        )
        if (written := fast_write(write, stored, Dot(1 + counter % 3, counter), 1)) is not None:
            stored, applied = written, applied + 1
    assert 1_000 < applied < 1_900

"""Tests that very large collections are compared by their chunk digests."""

from __future__ import annotations

import pytest

from kvnode.core.antientropy import range_cursor
from kvnode.core.antientropy.exchange import PAGE
from kvnode.core.antientropy.responder import ExchangeResponder
from kvnode.core.antientropy.streaming import SLICE
from kvnode.core.background_messages import KeysRequest, KeysResponse
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages import PeerMessage
from kvnode.core.replica import chunk_digests
from kvnode.core.settings import Limits
from tests.support.sides import BITS, Side, Sides, three_owners
from tests.unit.core.antientropy.test_exchange import SWEEP_S, assert_equal, fill, of

ROOM = encode_key("default", b"room")
ENTRIES = [encode_key("default", b"room", b"%05d" % number) for number in range(6_000)]


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_digests, "RUN", 128)
    monkeypatch.setattr(range_cursor, "FEW", 2)


def pair() -> tuple[Sides, Side, Side]:
    sides = Sides(three_owners(nodes=2), Limits(exchange_keys_per_s=100_000))
    sides.link(1, 2)
    return sides, sides[1], sides[2]


def listed(sides: Sides) -> list[StorageKey]:
    """Return a list that collects the keys of all later key listings."""
    reported: list[StorageKey] = []

    def note(source: int, target: int, message: PeerMessage) -> bool:
        if isinstance(message, KeysResponse) and message.covered and source != target:
            reported.extend(message.keys)
        return False

    sides.lost = note
    return reported


def test_one_difference_in_a_large_collection_lists_few_keys() -> None:
    sides, one, two = pair()
    fill(ENTRIES, one, two)
    two.hold(ENTRIES[4_321], of(ENTRIES[4_321], "b1"))
    reported = listed(sides)
    sides.run(SWEEP_S)
    assert_equal(one, two)
    assert len(reported) < 1_500
    assert one.schedule.progress.narrowed == 1
    # The chunk digests now exist, and writes keep them up to date.
    reported.clear()
    two.hold(ENTRIES[4_321], of(ENTRIES[4_321], "b2"))
    sides.run(SWEEP_S)
    assert_equal(one, two)
    assert len(reported) < 1_500


@pytest.mark.slow
def test_missing_collection_entries_are_found_at_any_position() -> None:
    sides, one, two = pair()
    for at, key in enumerate(ENTRIES):
        for side in (one, two):
            if side is one or at % 1_000 or at in (0, 3_000):
                side.hold(key, of(key, f"a{at + 1}"))
    sides.run(3 * SWEEP_S)
    assert_equal(one, two)


def test_peer_without_chunk_digests_is_compared_by_listing_all_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sides, one, two = pair()
    fill(ENTRIES[:2_000], one, two)
    two.hold(ENTRIES[1_234], of(ENTRIES[1_234], "b1"))

    def first(_: ExchangeResponder, request: KeysRequest) -> KeysResponse:
        """Respond with a single key, as a 0.1 node does."""
        key = min(two.records)
        return KeysResponse(request.id, True, (key,), (1,), is_last=False, covered=key)

    monkeypatch.setattr(ExchangeResponder, "_sums", first)
    sides.run(2 * SWEEP_S)
    assert_equal(one, two)


def test_a_collection_is_repaired_even_if_its_digests_never_become_available(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sides, one, two = pair()
    behind = [encode_key("default", b"%d" % number) for number in range(200)]
    fill(ENTRIES, one, two)
    for side in (one, two):
        monkeypatch.setattr(type(side), "sum_up", lambda _: None)
    for key in (ENTRIES[4_321], *behind):
        two.hold(key, of(key, "b1"))
    sides.run(4 * SWEEP_S)
    assert_equal(one, two)
    assert one.schedule.progress.narrowed == 0


def test_interrupted_streaming_of_a_collection_resumes_as_streaming() -> None:
    sides, one, two = pair()
    fill(ENTRIES[: 5 * SLICE], one, two)
    one.lose(partition_of_key(ROOM, BITS))
    sides.lost = lambda *_: one.schedule.exchanges.copies.records >= 2 * SLICE
    sides.run(4)
    assert len(one.records) == 2 * SLICE
    sides.lost = lambda *_: False
    sides.part(1, 2)
    sides.link(1, 2)
    sides.run(SWEEP_S)
    assert_equal(one, two)
    assert one.proofs.is_whole
    # Only the page in which streaming had stopped is repaired key by key.
    assert one.schedule.progress.repaired < PAGE

"""Tests for how much a scan page requests at a time, and where it ends."""

from __future__ import annotations

import pytest

from kvnode.core.constants import PAGE_BYTES, PAGE_KEYS, PAGE_US, SLICE_KEYS, SLICES_AT_ONCE
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import ErrorCode, Failure, Instant, Outcome, Status
from kvnode.core.messages.scans import ClientList, KeyRange, ListedKey, ScanDetail, SliceResponse
from kvnode.core.requests.key_ranges import entries_of, keys_of
from kvnode.core.requests.scan.page import PagePart, ScanPage
from kvnode.core.ring.quorums import Quorum
from tests.unit.core.builders import DEFAULT, NOW, SECOND_US, at

BITS = 8
EVERY = keys_of(DEFAULT)


def page(span: KeyRange = EVERY, **changes: object) -> ScanPage:
    request = ClientList(7, DEFAULT, span, ScanDetail.KEYS, 2, PAGE_KEYS, at(5 * SECOND_US))
    return ScanPage(4, request._replace(**changes), NOW)  # type: ignore[arg-type]


def take(
    made: ScanPage,
    *rows: ListedKey,
    examined: int = 0,
    place: bytes = b"",
    why: Failure | None = None,
    now: Instant = NOW,
) -> None:
    """Run the next step, in which every part returns these rows."""
    made.parts = [
        PagePart(partition, span, [Quorum((1, 2, 3), 2)])
        for partition, span in made.next_parts(BITS)
    ]
    for part in made.parts:
        response = SliceResponse(1, Status.DONE, (), (), (), (), b"", examined)
        part.responses, part.place, part.failure = {1: response}, place, why
        part.examined = examined
        part.rows = {row.key: row for row in rows}
    made.take_step(made.parts, now)


def rows(count: int, *, size: int = 0) -> list[ListedKey]:
    keys = sorted(encode_key("default", b"%d" % number) for number in range(count))
    return [ListedKey(key, bytes(size)) for key in keys]


def test_sparse_partitions_are_scanned_many_at_a_time() -> None:
    made, widths = page(), []
    while not made.is_over(NOW):
        widths.append(made.width)
        take(made)
    assert widths == [1, 16, SLICES_AT_ONCE, SLICES_AT_ONCE, SLICES_AT_ONCE, SLICES_AT_ONCE]
    assert made.result().place == b""


def test_scan_width_adapts_to_the_size_of_the_partitions() -> None:
    made = page()
    take(made, examined=SLICE_KEYS // 8)
    assert made.width == 4
    take(made, examined=SLICE_KEYS // 8)
    assert made.width == 7
    assert made.width * made.keys_each <= 2 * SLICE_KEYS
    take(made, examined=SLICE_KEYS, place=b"\x20" * 9)
    assert (made.width, made.place) == (1, b"\x20" * 9)


@pytest.mark.parametrize("limit", [1, 5])
def test_a_page_ends_at_its_limit_and_the_next_begins_there(limit: int) -> None:
    made = page(limit=limit)
    some = rows(9)
    take(made, *some)
    assert made.is_over(NOW)
    assert [row.key for row in made.result().listed] == [row.key for row in some[:limit]]
    assert made.result().place == some[limit].key


def test_a_page_ends_once_it_holds_enough_bytes() -> None:
    made = page(what=ScanDetail.ITEMS)
    take(made, *rows(9, size=PAGE_BYTES // 2))
    assert made.result().total == 2


def test_page_ends_at_its_time_limit_even_if_it_is_empty() -> None:
    made = page()
    take(made)
    assert not made.is_over(NOW)
    assert made.is_over(Instant(NOW + PAGE_US))
    assert made.result().place


def test_count_ignores_the_page_limit() -> None:
    made = page(what=ScanDetail.COUNT, limit=1)
    take(made, *rows(9))
    assert not made.is_over(NOW)
    assert made.count == 9


def test_failure_ends_the_page_before_the_failed_key() -> None:
    made, some = page(), rows(3)
    made.parts = [part] = [
        PagePart(p, span, [Quorum((1, 2), 2)]) for p, span in made.next_parts(BITS)
    ]
    part.responses = {1: SliceResponse(1, Status.DONE, (), (), (), (), b"")}
    part.rows = dict.fromkeys([row.key for row in some])
    part.rows[some[0].key] = some[0]
    why = Failure(1, ErrorCode.CORRUPT_DATA, Outcome.NONE, "damaged", 0, ())
    assert not part.is_done
    part.end_before(StorageKey(some[1].key), why)
    assert part.is_done
    made.take_step(made.parts, NOW)
    assert made.failure is why
    assert made.result().place == some[1].key


def test_small_collection_range_requests_only_its_limit() -> None:
    made = page(entries_of(DEFAULT, b"room"), limit=50)
    assert made.is_small
    assert made.keys_each == 50
    assert len(made.next_parts(BITS)) == 1
    assert not page(entries_of(DEFAULT, b"room")).is_small


def test_a_page_on_a_slow_node_has_time_for_its_next_step() -> None:
    made = page()
    take(made, now=at(PAGE_US // 2))
    assert at(2 * PAGE_US) < made.ends_at < made.request.deadline_us


def test_a_page_that_has_advanced_still_waits_for_a_latch() -> None:
    made = page()
    take(made)
    made.await_latch()
    assert made.ends_at == page().ends_at

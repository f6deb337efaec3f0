"""Replicas omit a collection's tombstones, and its entries under the scan's watermark."""

from __future__ import annotations

import itertools

import pytest

from kvnode.core.constants import SLICE_KEYS
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaRead
from kvnode.core.messages.scans import ScanDetail, SliceRequest, SliceResponse
from kvnode.core.requests.key_ranges import entries_of
from kvnode.core.requests.scan import slices
from kvnode.core.versions.record import encode, is_removed
from tests.support.core.scans import scan_all, scan_cluster, store
from tests.unit.core.builders import DEFAULT, KEY, record, stamp, tombstone, version

WATERMARK = stamp(5)
SPAN = entries_of(DEFAULT, b"room")._replace(watermark=WATERMARK)


def entry(number: int):
    return encode_key("default", b"room", b"%05d" % number)


def test_a_record_with_siblings_is_removed_only_if_all_are_under_the_watermark():
    for first, second in itertools.product((4, 5, 6), repeat=2):
        data = encode(KEY, record(version("a1", ms=first), version("b1", ms=second)))
        assert is_removed(data, WATERMARK) == (max(first, second) <= 5)


@pytest.mark.parametrize("is_reverse", [False, True])
@pytest.mark.parametrize("limit", [10, SLICE_KEYS])
def test_removed_entries_are_not_sent_and_take_few_requests(monkeypatch, is_reverse, limit):
    monkeypatch.setattr(slices, "SLICE_OMITTED", 700)
    cluster, alive = scan_cluster(), [entry(3), entry(1_000), entry(1_998)]
    for number in range(2_000):
        key = entry(number)
        removed = tombstone("a1", 9, key=key) if number % 2 else version("a1", ms=5, key=key)
        store(cluster, key, record(version("a1", ms=6, key=key) if key in alive else removed))
    span = SPAN._replace(is_reverse=is_reverse)
    found = scan_all(cluster, span, what=ScanDetail.ITEMS, limit=limit)
    assert [row.key for row in found] == sorted(alive, reverse=is_reverse)
    assert {key for each in cluster.messages(SliceResponse) for key in each.keys} <= {*alive}
    assert len(cluster.messages(SliceRequest)) == 2 * 3


@pytest.mark.parametrize("stale", [1, 2])
@pytest.mark.parametrize("limit", [10, SLICE_KEYS])
def test_an_entry_that_only_one_replica_omits_is_decided_by_a_read(stale, limit):
    cluster, current = scan_cluster(), [each for each in (1, 2, 3) if each != stale]
    deleted, added = entry(1), entry(2)
    store(cluster, deleted, record(version("a1", ms=6, key=deleted)), stale)
    store(cluster, deleted, record(tombstone("a2", 7, key=deleted)), *current)
    store(cluster, added, record(version("b1", ms=4, key=added)), stale)
    store(cluster, added, record(version("b2", ms=7, key=added)), *current)
    found = scan_all(cluster, SPAN, what=ScanDetail.ITEMS, limit=limit)
    assert [(row.key, row.value) for row in found] == [(added, b"b2")]


@pytest.mark.parametrize("stale", [1, 2, 3])
@pytest.mark.parametrize("limit", [10, SLICE_KEYS])
@pytest.mark.parametrize("is_other_down", [False, True])
def test_a_replica_that_has_missed_many_writes_is_left_out_if_possible(stale, limit, is_other_down):
    cluster, current = scan_cluster(), [each for each in (1, 2, 3) if each != stale]
    deleted, added = [*map(entry, range(600))], [*map(entry, range(600, 605))]
    for number, key in enumerate(deleted, 1):
        store(cluster, key, record(version(f"a{number}", ms=6, key=key)), stale)
        store(cluster, key, record(tombstone(f"a{1_000 + number}", 7, key=key)), *current)
    for number, key in enumerate(added, 1):
        store(cluster, key, record(version(f"b{number}", ms=7, key=key)), *current)
    if is_other_down:
        cluster.stop(current[-1])
    found = scan_all(cluster, SPAN, what=ScanDetail.ITEMS, limit=limit)
    assert {row.key: row.value for row in found} == {x: b"b%d" % n for n, x in enumerate(added, 1)}
    assert (len(cluster.messages(ReplicaRead)) >= len(deleted)) == is_other_down


def test_a_page_reads_each_entry_if_no_replicas_agree():
    cluster, keys = scan_cluster(), [*map(entry, range(60))]
    for number, key in enumerate(keys):
        others = [each for each in (1, 2, 3) if each != 1 + number % 3]
        store(cluster, key, record(version(f"a{1 + number}", ms=6, key=key)), *others)
    assert [row.key for row in scan_all(cluster, SPAN)] == keys


def test_a_replica_that_omits_nothing_agrees_with_one_that_does(monkeypatch):
    cluster, slice_of, calls = scan_cluster(), slices.slice_of, itertools.count()

    def every_other_in_full(request, *arguments, **options):
        span = request.span._replace(watermark=None) if next(calls) % 2 else request.span
        return slice_of(request._replace(span=span), *arguments, **options)

    monkeypatch.setattr(slices, "slice_of", every_other_in_full)
    store(cluster, entry(1), record(tombstone("a1", 7, key=entry(1))))
    store(cluster, entry(2), record(version("a1", ms=7, key=entry(2))))
    for limit in (10, SLICE_KEYS):
        found = scan_all(cluster, SPAN._replace(watermark=0), limit=limit)
        assert [row.key for row in found] == [entry(2)]

"""Tests that a scan's cost, in requests and records read, is proportional to its result."""

from __future__ import annotations

import itertools

import pytest

from kvnode.core.constants import PAGE_READS, SLICE_STEP
from kvnode.core.keys import encode_key
from kvnode.core.messages.scans import ScanDetail, SliceRequest, SliceResponse
from kvnode.core.requests.key_ranges import all_entries_of, entries_of, keys_of
from tests.support.core.scans import scan_all, scan_cluster, scan_page, store
from tests.unit.core.builders import DEFAULT, record, tombstone, version

pytestmark = pytest.mark.slow

both_directions = pytest.mark.parametrize("is_reverse", [False, True])


def live(key):
    return record(version("a1", b"job", key=key))


def deleted(key):
    return record(tombstone("a2", key=key))


def expired(key):
    return record(version("a1", b"job", key=key, expires_ms=77))


def conflicting(key):
    return record(version("a1", b"x", key=key), version("b1", b"y", key=key))


def queue(states, *, is_reverse=False):
    """Return a cluster with one entry per state in scan order, the span, and the keys."""
    cluster = scan_cluster()
    keys = [encode_key("default", b"queue", b"%05d" % number) for number in range(len(states))]
    keys.sort(reverse=is_reverse)
    for key, state in zip(keys, states, strict=True):
        store(cluster, key, state(key))
    return cluster, entries_of(DEFAULT, b"queue", is_reverse=is_reverse), keys


def first_page(cluster, span, **changes):
    cluster.sent.clear()
    scan_page(cluster, span, **changes)
    return [row.key for row in cluster.pages.pop().listed]


def slices(cluster):
    return len({request.id for request in cluster.messages(SliceRequest)})


@both_directions
def test_a_limit_behind_4000_dead_entries_takes_few_slices(is_reverse):
    states = [live] * 199 + [deleted, expired] * 2_000 + [live] * 200
    cluster, span, keys = queue(states, is_reverse=is_reverse)
    for before, limit in ((0, 1), (0, 10), (0, 200), (9, 10), (199, 200)):
        first = keys[199 - before]
        rest = span._replace(end=first + b"\x00") if is_reverse else span._replace(start=first)
        found = first_page(cluster, rest, what=ScanDetail.ITEMS, limit=limit)
        assert found == (keys[199 - before : 199] + keys[4_199:])[:limit]
        assert slices(cluster) <= 6, (before, limit)


@both_directions
def test_a_limit_without_dead_entries_reads_only_that_many_records(is_reverse):
    cluster, span, keys = queue([live] * 100, is_reverse=is_reverse)
    assert first_page(cluster, span, limit=3) == keys[:3]
    assert [response.examined for response in cluster.messages(SliceResponse)] == [3, 3]


@both_directions
def test_small_pages_return_every_live_entry_once(is_reverse):
    states = [live if number % 37 < 2 or number > 380 else deleted for number in range(400)]
    cluster, span, keys = queue(states, is_reverse=is_reverse)
    expected = [key for key, state in zip(keys, states, strict=True) if state is live]
    for limit in (1, 2, 5):
        assert [row.key for row in scan_all(cluster, span, limit=limit)] == expected


def test_entries_beyond_the_limit_get_no_quorum_read():
    cluster, span, keys = queue([deleted] * 300 + [conflicting] * 1_000)
    assert first_page(cluster, span, limit=1) == [keys[300]]
    assert len(cluster.sent) < 12 * PAGE_READS


@both_directions
def test_deletes_that_one_replica_missed_take_few_slices(is_reverse):
    cluster, span, keys = queue([deleted] * 300 + [live] * 5, is_reverse=is_reverse)
    stale = 1
    for key in keys[:300]:
        store(cluster, key, live(key), stale)
    assert first_page(cluster, span, at=stale, limit=1) == [keys[300]]
    assert slices(cluster) <= 4


def test_a_limit_on_a_keyspace_of_tombstones_takes_about_as_many_slices_as_no_limit():
    cluster = scan_cluster()
    *gone, last = sorted(encode_key("default", b"%d" % number) for number in range(2_000))
    for key in gone:
        store(cluster, key, deleted(key))
    store(cluster, last, live(last))
    assert first_page(cluster, keys_of(DEFAULT)) == [last]
    unlimited = slices(cluster)
    assert first_page(cluster, keys_of(DEFAULT), limit=1) == [last]
    assert slices(cluster) <= unlimited + 4


def test_a_backup_seeks_past_a_large_collection_of_another_keyspace():
    cluster, key = scan_cluster(), encode_key("default", b"key")
    store(cluster, key, live(key))
    # The fake store leaves out the records of some tokens by itself, but not all of these.
    names = [b"a", b"b", b"c"]
    for name, number in itertools.product(names, range(2 * SLICE_STEP)):
        entry = encode_key("other", name, b"%d" % number)
        store(cluster, entry, live(entry))
    span = keys_of(DEFAULT, is_plain=False)
    assert first_page(cluster, span, what=ScanDetail.RECORDS) == [key]
    assert (
        1 < max(response.examined for response in cluster.messages(SliceResponse)) <= SLICE_STEP + 1
    )


def test_one_page_returns_the_entries_of_many_collections_and_no_plain_keys():
    cluster = scan_cluster()
    entries = sorted(encode_key("default", b"%d" % number, b"row") for number in range(300))
    for key in (*entries, *(encode_key("default", b"%d" % number) for number in range(300))):
        store(cluster, key, live(key))
    assert first_page(cluster, all_entries_of(DEFAULT), what=ScanDetail.ITEMS) == entries
    assert slices(cluster) == 16
    assert sum(len(response.records) for response in cluster.messages(SliceResponse)) == len(
        entries
    )

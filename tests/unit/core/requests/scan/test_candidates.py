"""A scan for candidates returns each key that has a value on any replica of its quorum."""

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaRead
from kvnode.core.requests.key_ranges import entries_of
from kvnode.core.requests.scan import page as pages
from kvnode.core.requests.scan import slices
from tests.support.core.scans import scan_all, scan_cluster, scan_page, store
from tests.unit.core.builders import DEFAULT, record, tombstone, version

SPAN = entries_of(DEFAULT, b"index")._replace(watermark=0)
REVERSE = SPAN._replace(is_reverse=True)


def entry(number):
    return encode_key("default", b"index", b"%05d" % number)


def add(cluster, number, *nodes, **fields):
    store(cluster, entry(number), record(version("a1", ms=6, key=entry(number), **fields)), *nodes)


def delete(cluster, number, *nodes):
    store(cluster, entry(number), record(tombstone("a2", 7, key=entry(number))), *nodes)


def candidates(cluster, span, **changes):
    return [row.key for row in scan_all(cluster, span, lists_candidates=True, **changes)]


@pytest.mark.parametrize("span", [SPAN, REVERSE])
@pytest.mark.parametrize("limit", [1, 10, 2_000])  # A large page compares digests first.
@pytest.mark.parametrize("lists_expired", [False, True])
def test_disputed_keys_are_candidates_without_a_read(span, limit, lists_expired):
    cluster = scan_cluster()
    cluster.stop(3)
    add(cluster, 1)
    add(cluster, 2, 1)
    add(cluster, 3, 2)
    add(cluster, 4)
    delete(cluster, 4, 1)
    delete(cluster, 5)
    add(cluster, 6, expires_ms=77)
    add(cluster, 7, 2, expires_ms=77)
    expected = [*map(entry, [1, 2, 3, 4, *[6, 7] * lists_expired])]
    found = candidates(cluster, span, limit=limit, lists_expired=lists_expired)
    assert found == sorted(expected, reverse=span.is_reverse)
    assert not cluster.messages(ReplicaRead)


@pytest.mark.parametrize("stale", [1, 2, 3])
def test_an_entry_is_a_candidate_after_a_stale_replica_was_left_out(stale):
    cluster, current = scan_cluster(), [each for each in (1, 2, 3) if each != stale]
    for number in range(100):
        add(cluster, number, stale)
        delete(cluster, number, *current)
    add(cluster, 100, current[0])
    add(cluster, 101, current[1])
    assert candidates(cluster, SPAN, at=stale) == [entry(100), entry(101)]
    assert not cluster.messages(ReplicaRead)


@pytest.mark.parametrize("end", ["bytes", "tombstones"])
def test_a_reverse_scan_finds_an_entry_that_is_replaced_between_two_pages(monkeypatch, end):
    """The first page returns entry 90, and must not pass the place of entry 10's replacement."""
    cluster = scan_cluster()
    for number in (10, 90):
        add(cluster, number)
    if end == "tombstones":
        monkeypatch.setattr(slices, "SLICE_OMITTED", 2)
        monkeypatch.setattr(pages, "PAGE_US", 1)
        for number in (11, 12):  # The withdrawn entries of writers that have lost a race.
            delete(cluster, number)
    else:
        monkeypatch.setattr(pages, "PAGE_BYTES", 1)
    cluster.hold(lambda *_: True)
    scan_page(cluster, REVERSE, lists_candidates=True, limit=10)
    cluster.now += 10
    cluster.release()
    first = cluster.pages.pop()
    assert [row.key for row in first.listed] == [entry(90)]
    add(cluster, 20)
    delete(cluster, 10)
    assert candidates(cluster, REVERSE.after(first.place)) == [entry(20)]

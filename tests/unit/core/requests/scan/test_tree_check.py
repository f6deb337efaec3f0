"""Tests that replicas confirm large slices from their hash trees, and miss no difference."""

from __future__ import annotations

import pytest

from kvnode.core.constants import SLICE_TREE_CHECK
from kvnode.core.keys import Partition, encode_key, partition_of_key
from kvnode.core.messages.scans import ScanDetail, SliceRequest, SliceResponse
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.versions.record import encode
from tests.support.core.scans import scan_all, scan_cluster, scan_page
from tests.unit.core.builders import DEFAULT, record, tombstone, version

pytestmark = pytest.mark.slow

_NAMED = (encode_key("default", b"%d" % number) for number in range(48 * SLICE_TREE_CHECK))
KEYS = sorted(key for key in _NAMED if partition_of_key(key, 4) in (0, 15))
EVERY = keys_of(DEFAULT)


def store(cluster, key, state, *numbers):
    """Store a record and add it to the hash trees, by default on all nodes."""
    data = encode(key, state)
    for number in numbers or cluster.hosts:
        cluster[number].replica.trees.note(key, cluster[number].stored().get(key), data)
        cluster[number].stored()[key] = data


def filled(without=None):
    cluster = scan_cluster()
    for key in KEYS:
        if key != without:
            store(cluster, key, record(version("a1", key=key)))
    return cluster


def confirmed_by_trees(cluster):
    """Return how many slices were confirmed from the trees, and how many could have been."""
    wanted = {request.id: request.xor for request in cluster.messages(SliceRequest) if request.xor}
    responses = cluster.messages(SliceResponse)
    return sum(wanted.get(each.id) == each.digest for each in responses), len(wanted)


def listed(cluster, span=EVERY, **changes):
    return [row.key for row in scan_all(cluster, span, **changes)]


@pytest.mark.parametrize("what", [ScanDetail.KEYS, ScanDetail.ITEMS, ScanDetail.RECORDS])
@pytest.mark.parametrize("limit", [300, 2_048])
def test_equal_replicas_confirm_every_large_slice_from_their_trees(what, limit):
    cluster = filled()
    assert listed(cluster, EVERY.after(KEYS[3]), what=what, limit=limit) == KEYS[3:]
    confirmed, large = confirmed_by_trees(cluster)
    assert confirmed == large > 0


def test_records_that_a_filter_rejects_do_not_prevent_the_confirmation():
    cluster = filled()
    found = listed(cluster, keys_of(DEFAULT, prefix=b"7"))
    assert found == [key for key in KEYS if key[8:].startswith(b"default\0\x017")]
    confirmed, large = confirmed_by_trees(cluster)
    assert confirmed == large > 0


# The first key lies in the edge of a slice, and the others in whole leaves.
@pytest.mark.parametrize("at", [3, 400, len(KEYS) - 1])
def test_a_write_or_delete_that_the_reading_replica_missed_is_found(at):
    key, span = KEYS[at], EVERY.after(KEYS[3])
    cluster = filled(without=key)
    store(cluster, key, record(version("a1", key=key)), 2, 3)
    assert listed(cluster, span) == KEYS[3:]
    cluster = filled()
    store(cluster, key, record(tombstone("a2", key=key)), 2, 3)
    assert listed(cluster, span) == [each for each in KEYS[3:] if each != key]


def test_a_tree_that_is_being_rebuilt_confirms_nothing():
    cluster = filled()
    for number in (2, 3):
        for partition in (0, 15):
            cluster[number].replica.trees.mark_unknown(Partition(partition))
    assert listed(cluster) == KEYS
    assert confirmed_by_trees(cluster)[0] == 0


def test_a_confirmation_waits_until_the_records_are_durable():
    cluster = filled(without=KEYS[100])
    for number in (2, 3):
        cluster.hold_sync(number)
    cluster.put(KEYS[100], b"v", to=1, w=1)
    cluster.deliver()
    scan_page(cluster, EVERY)
    assert not cluster.pages
    for number in (2, 3):
        cluster.sync(number)
    cluster.deliver()
    assert KEYS[100] in [row.key for row in cluster.pages.pop().listed]
    assert confirmed_by_trees(cluster)[0] > 0


def test_a_count_leaves_out_deleted_and_expired_keys_and_ends_at_its_stop():
    cluster = filled()
    store(cluster, KEYS[5], record(tombstone("a2", key=KEYS[5])))
    store(cluster, KEYS[6], record(version("a2", key=KEYS[6], expires_ms=77)))
    scan_page(cluster, EVERY, what=ScanDetail.COUNT, stop=KEYS[1_000][:8])
    page = cluster.pages.pop()
    assert (page.total, page.place) == (998, KEYS[1_000][:8])

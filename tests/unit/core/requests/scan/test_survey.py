"""Tests that a scan skips the partitions that a read quorum has reported empty, and no others."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.scans import SliceRequest, SliceResponse
from kvnode.core.requests.key_ranges import keys_of
from tests.support.core.scans import request_page, scan_all, scan_cluster, store
from tests.unit.core.builders import DEFAULT, record, topology, version

EVERY = keys_of(DEFAULT)
KEYS = sorted(encode_key("default", b"%d" % number) for number in range(12))


def filled(nodes, keys=KEYS):
    cluster = scan_cluster(topology(nodes, partitions=256))
    for key in keys:
        store(cluster, key, record(version("a1", key=key)))
    return cluster


def owners(cluster, key):
    return cluster.topology.owner_numbers[cluster[1].replica.trees.partition_of(key)][:3]


def partitions_read(cluster):
    return {each.partition for each in cluster.messages(SliceRequest) if not each.is_survey}


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_small_keyspace_is_scanned_without_reading_most_partitions(nodes):
    cluster = filled(nodes)
    assert [row.key for row in scan_all(cluster, EVERY)] == KEYS
    assert len(partitions_read(cluster)) <= len(KEYS) + 8


def test_a_large_keyspace_is_not_surveyed():
    keys = sorted(encode_key("default", b"%d" % number) for number in range(2_000))
    cluster = filled(3, keys)
    assert [row.key for row in scan_all(cluster, EVERY)] == keys
    assert not any(each.is_survey for each in cluster.messages(SliceRequest))


def test_a_large_collection_hides_no_later_key():
    entries = [encode_key("default", b"room", b"%d" % number) for number in range(600)]
    cluster = filled(3, [*KEYS, *entries])
    assert [row.key for row in scan_all(cluster, EVERY)] == KEYS
    assert len(partitions_read(cluster)) < 256 // 4


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("lacking", range(3))
def test_a_key_that_one_replica_lacks_is_found(nodes, lacking):
    cluster = filled(nodes, ())
    for key in KEYS:
        holders = [each for at, each in enumerate(owners(cluster, key)) if at != lacking]
        store(cluster, key, record(version("a1", key=key)), *holders)
    assert [row.key for row in scan_all(cluster, EVERY)] == KEYS


def test_a_replica_that_is_catching_up_reports_nothing_as_empty():
    cluster = filled(3, ())
    for key in KEYS:
        store(cluster, key, record(version("a1", key=key)), 2)
    cluster[3].replica.proofs.mark_unproven(range(256))
    cluster.hold(lambda sender, _, message: sender == 2 and getattr(message, "empty", ()))
    assert [row.key for row in scan_all(cluster, EVERY)] == KEYS


def test_a_page_does_not_wait_for_the_survey():
    cluster = filled(3)
    cluster.hold(lambda _, __, message: isinstance(message, SliceResponse) and message.empty)
    request_page(cluster, EVERY)
    cluster.deliver()
    assert [row.key for row in cluster.pages.pop().listed] == KEYS
    assert len(partitions_read(cluster)) == 256

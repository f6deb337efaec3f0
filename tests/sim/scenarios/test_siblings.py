"""Siblings as the application receives them, through the real client codec."""

from __future__ import annotations

import pytest

from kvclient._calls import responses
from kvclient.errors import MultipleValues
from kvclient.results import Record
from kvnode.core.settings import Limits
from tests.sim.checks.checker import OK, Read
from tests.sim.scenarios.clusters import KEY, SIBLINGS, cluster_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

SECOND_US = 1_000_000
LATER_US = 10_000
"""A delay after which any client's timestamp is newer."""


def two_who_have_read(cluster: Cluster) -> list[tuple[Client, Read]]:
    """Return two clients, each with its read of the key."""
    assert Client(cluster, 0).put(KEY, b"base").outcome == OK
    clients = Client(cluster, 1), Client(cluster, 2)
    return [(client, client.get(KEY, r=3)) for client in clients]


def got(client: Client) -> bytes | tuple[bytes, ...] | None:
    """Return the result of `Client.get`, or the values of the MultipleValues that it raises."""
    assert client.get(KEY, r=3).outcome == OK
    assert client.answered is not None
    try:
        return responses.value_of(client.answered)
    except MultipleValues as several:
        return several.values


def record_of(client: Client) -> Record:
    """Return what `Client.get_record` returns."""
    assert client.get(KEY, r=3).outcome == OK
    assert client.answered is not None
    record = responses.record_of(client.answered)
    assert record is not None
    return record


def test_merging_large_siblings_loses_no_value(seed: int) -> None:
    """Regression: one sibling was returned as empty, and the merged value then replaced it."""
    cluster = cluster_of(seed, keyspace=SIBLINGS, limits=Limits(explain_bytes=1 << 10))
    written = {b"a" * 1_000, b"b" * 1_000}
    for (client, before), value in zip(two_who_have_read(cluster), sorted(written), strict=True):
        assert client.put(KEY, value, context=before).outcome == OK
    merger = Client(cluster, 3)
    found = got(merger)
    assert isinstance(found, tuple)
    assert set(found) == written
    merged = b"".join(found)
    assert merger.put(KEY, merged, context=merger.get(KEY)).outcome == OK
    assert got(Client(cluster, 4)) == merged


def test_sibling_whose_large_value_is_omitted_is_still_listed(seed: int) -> None:
    """Regression: the sibling was treated as empty, and its write as lost."""
    cluster = cluster_of(seed, limits=Limits(explain_bytes=1 << 10))
    written = b"a" * 1_000, b"b" * 1_000
    for (client, before), value in zip(two_who_have_read(cluster), written, strict=True):
        assert client.put(KEY, value, context=before).outcome == OK
    reader = Client(cluster, 3)
    assert reader.get(KEY, r=3).values == {*written}
    assert reader.answered is not None
    detail = reader.answered.detail
    assert detail is not None
    assert sorted(one.left_out for one in detail.siblings) == [False, True]


def test_newer_concurrent_delete_does_not_hide_a_sibling_value(seed: int) -> None:
    """Regression: `get` returned None, so a cart with an acknowledged item looked empty."""
    cluster = cluster_of(seed, keyspace=SIBLINGS)
    (writer, before), (deleter, also_before) = two_who_have_read(cluster)
    assert writer.put(KEY, b"shoes", context=before).outcome == OK
    cluster.run(LATER_US)
    assert deleter.put(KEY, None, context=also_before).outcome == OK
    reader = Client(cluster, 3)
    assert got(reader) == b"shoes"
    record = record_of(reader)
    assert record.value == b"shoes"
    assert {(one.value, one.is_tombstone) for one in record.siblings} == {
        (b"shoes", False), (None, True),
    }  # fmt: skip


@pytest.mark.slow
def test_expired_sibling_is_not_returned_for_merging(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=SIBLINGS)
    (one, before), (other, also_before) = two_who_have_read(cluster)
    assert one.put(KEY, b"kept", context=before).outcome == OK
    cluster.run(LATER_US)
    assert other.put(KEY, b"gone soon", context=also_before, ttl_ms=10_000).outcome == OK
    reader = Client(cluster, 3)
    assert got(reader) == (b"gone soon", b"kept")
    cluster.run(11 * SECOND_US)
    assert got(reader) == b"kept"
    assert {one.value for one in record_of(reader).siblings} == {b"kept", None}

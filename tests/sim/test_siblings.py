"""Where clients merge: what they are given of concurrent versions, through the real codec."""

from __future__ import annotations

from kvclient._calls import responses
from kvclient.errors import MultipleValues
from kvclient.results import Record
from kvnode.core.settings import Limits
from tests.sim.checks import OK, Read
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.test_cluster import KEY, SIBLINGS, cluster_of

SECOND_US = 1_000_000
LATER_US = 10_000
"""After so long a stamp is newer, whoever gives it."""


def two_who_have_read(cluster: Cluster) -> list[tuple[Client, Read]]:
    """Return two clients, each with what it has read of the key."""
    assert Client(cluster, 0).put(KEY, b"base").outcome == OK
    clients = Client(cluster, 1), Client(cluster, 2)
    return [(client, client.get(KEY, r=3)) for client in clients]


def got(client: Client) -> bytes | tuple[bytes, ...] | None:
    """Return what `Client.get` returns, or the values that it raises."""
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


def test_merging_large_values_loses_none(seed: int) -> None:
    """One was told as empty, and the merged value replaced it for good."""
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


def test_a_rival_whose_value_is_left_out_is_told_of_all_the_same(seed: int) -> None:
    """It was taken for an empty one, and what was written for lost."""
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


def test_a_newer_delete_beside_a_value_does_not_hide_it(seed: int) -> None:
    """`get` returned None, and a cart with an acknowledged item looked empty."""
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


def test_a_sibling_that_has_expired_is_not_merged(seed: int) -> None:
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

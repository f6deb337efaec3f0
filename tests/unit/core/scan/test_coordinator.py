"""Tests that a scan returns each key on r replicas once, and replaces or names missing nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.background_messages import BackgroundResponses, KeysResponse
from kvnode.core.batch import Family
from kvnode.core.constants import PAGE_KEYS_BUSY, PAGE_REST_TIMES, PAGES_MAX, SLICE_BUSY, SLICE_KEYS
from kvnode.core.key_ranges import all_entries_of, entries_of, keys_of
from kvnode.core.keys import StorageKey, decode_key, encode_key, partition_of_key
from kvnode.core.messages import ClientOps, ErrorCode, Failure, ReplicaRead, SessionId
from kvnode.core.request_ids import CLIENT_SCAN_TAG, TAG_MASK
from kvnode.core.ring.changes import DropKeyspace, changed
from kvnode.core.scan_messages import ListedKey, ListResult, ScanDetail, SliceRequest, SliceResponse
from kvnode.core.versions.record import decode, encode
from tests.support.scan_cluster import ScanCluster
from tests.unit.core.builders import DEFAULT, SIBLINGS, get, record, tombstone, topology, version

EVERY = keys_of(DEFAULT)
KEYS = [encode_key("default", b"%d" % number) for number in range(300)]


def cores(count: int = 3) -> ScanCluster:
    """Return a cluster in which every replica has all its keys."""
    made = ScanCluster(topology(count))
    for key in KEYS:
        made.store(key, record(version("a1", key=key)))
    return made


def names(listed: list[ListedKey]) -> list[bytes]:
    return [decode_key(row.key).partition_part for row in listed]


def reads(cluster: ScanCluster) -> list[StorageKey]:
    """Return the keys that needed an individual quorum read."""
    return [message.key for _, _, message in cluster.sent if isinstance(message, ReplicaRead)]


def failure(cluster: ScanCluster) -> Failure:
    [answer] = cluster.answers
    assert isinstance(answer, Failure), answer
    return answer


@pytest.mark.parametrize("limit", [1, 7, 4_096])
def test_scan_returns_every_key_once_in_storage_order(limit: int) -> None:
    cluster = cores()
    assert [row.key for row in cluster.listed(EVERY, limit=limit)] == sorted(KEYS)
    assert reads(cluster) == []


def test_an_empty_keyspace_is_listed_in_few_steps() -> None:
    cluster = ScanCluster(replace_partitions(1_024))
    assert cluster.listed(EVERY) == []
    requested = [
        message for _, to, message in cluster.sent if isinstance(message, SliceRequest) and to > 0
    ]
    assert len(requested) == 2 * 1_024
    assert all(request.id & TAG_MASK == CLIENT_SCAN_TAG for request in requested)


def replace_partitions(partitions: int):  # type: ignore[no-untyped-def]
    made = topology()
    rows = made.owner_numbers[:1] * partitions
    return replace(made, partitions=partitions, owner_numbers=rows)


@pytest.mark.parametrize("what", [ScanDetail.KEYS, ScanDetail.ITEMS, ScanDetail.RECORDS])
@pytest.mark.parametrize("is_old", [False, True])
def test_one_replica_sends_the_data_and_the_others_confirm_it(
    what: ScanDetail, is_old: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_old:  # An old node always sends the full response.
        monkeypatch.setattr("kvnode.core.scan.slices._digest_only", lambda reported: reported)
    cluster = cores()
    listed = cluster.listed(EVERY, what=what)
    assert [row.key for row in listed] == sorted(KEYS)
    responses = [response for _, _, response in cluster.sent if isinstance(response, SliceResponse)]
    assert sum(len(response.keys) for response in responses) == (2 if is_old else 1) * len(KEYS)
    assert sum(len(response.records) for response in responses) == (
        what is not ScanDetail.KEYS
    ) * len(KEYS)
    assert reads(cluster) == []


def test_scan_returns_contexts_only_on_request() -> None:
    cluster = cores()
    for is_bare in (False, True):
        items = cluster.listed(EVERY, what=ScanDetail.ITEMS, is_bare=is_bare)
        assert {bool(row.context) for row in items} == {not is_bare}


def test_duplicate_response_does_not_count_for_another_replica() -> None:
    cluster = cores()
    cluster.store(KEYS[0], record(version("a2", b"new", 5, key=KEYS[0])), 2, 3)
    cluster.is_doubling = True
    found = {row.key: row.value for row in cluster.listed(EVERY, what=ScanDetail.ITEMS)}
    assert found == {key: b"new" if key == KEYS[0] else b"a1" for key in KEYS}


@pytest.mark.parametrize("holders", [(1, 2), (1, 3), (2, 3)])
def test_key_on_w_replicas_is_returned_through_any_coordinator(holders: tuple[int, int]) -> None:
    cluster = ScanCluster(topology())
    for number, key in enumerate(KEYS[:5], 1):
        cluster.store(key, record(version(f"a{number}", key=key)), *holders)
    for node in (1, 2, 3):
        assert len(cluster.listed(EVERY, at=node)) == 5


def test_key_on_which_replicas_differ_is_resolved_as_by_a_get() -> None:
    cluster = ScanCluster(topology())
    old, gone, new = KEYS[:3]
    cluster.store(old, record(version("a1", key=old)), 1)
    cluster.store(old, record(version("a2", b"new", 5, key=old)), 2, 3)
    cluster.store(gone, record(version("a3", key=gone)), 1)
    cluster.store(gone, record(tombstone("a4", 5, key=gone)), 2, 3)
    cluster.store(new, record(version("a1", key=new)))
    items = cluster.listed(EVERY, what=ScanDetail.ITEMS)
    assert {row.key: row.value for row in items} == {old: b"new", new: b"a1"}
    assert {*reads(cluster)} == {old, gone}


def test_concurrent_values_are_decided_by_votes_or_left_to_the_reader() -> None:
    cluster = ScanCluster(topology())
    voted, left = KEYS[0], encode_key("siblings", b"k")
    for key in (voted, left):
        rivals = version("a1", b"a", key=key), version("b1", b"b", key=key)
        cluster.store(key, record(*rivals, votes=((1, "a1"), (2, "a1"), (3, "b1"))))
    [row] = cluster.listed(EVERY, what=ScanDetail.ITEMS)
    assert (row.value, row.confidence) == (b"a", 1)
    [row] = cluster.listed(keys_of(SIBLINGS), what=ScanDetail.ITEMS, keyspace=SIBLINGS)
    assert row.confidence == 4


def test_scan_omits_deleted_and_expired_keys() -> None:
    cluster = ScanCluster(topology())
    cluster.store(KEYS[0], record(tombstone("a1", key=KEYS[0])))
    cluster.store(KEYS[1], record(version("a1", key=KEYS[1], expires_ms=5)))
    cluster.store(KEYS[2], record(version("a1", key=KEYS[2], expires_ms=1 << 50)))
    assert [row.key for row in cluster.listed(EVERY)] == [KEYS[2]]
    assert reads(cluster) == []


def test_scan_of_collections_omits_plain_keys() -> None:
    cluster = cores()
    cluster.store(KEYS[0], record(version("a2", b"new", 5, key=KEYS[0])), 2, 3)
    entry = encode_key("default", b"room", b"entry")
    cluster.store(entry, record(version("a1", key=entry)))
    assert cluster.listed(all_entries_of(DEFAULT), what=ScanDetail.COLLECTIONS) == [
        ListedKey(entry)
    ]
    assert reads(cluster) == []


def test_count_returns_no_keys() -> None:
    cluster = cores()
    cluster.page(EVERY, what=ScanDetail.COUNT)
    assert cluster.answers == [ListResult(7, (), 300, b"")]


def test_scan_uses_other_replicas_for_a_down_or_suspect_one() -> None:
    cluster = cores(5)
    cluster.deaf.add(3)
    cluster.page(EVERY)
    assert cluster.answers == []
    cluster.silence(3)
    [page] = cluster.answers
    assert isinstance(page, ListResult)
    assert len(page.listed) == 300
    cluster.deaf.clear()
    cluster.lose(2)
    assert len(cluster.listed(EVERY)) == 300


def test_suspect_data_replica_does_not_cause_individual_reads() -> None:
    cluster = cores(5)
    cluster.deaf.add(3)
    cluster.page(EVERY, what=ScanDetail.ITEMS)
    cluster.silence(3)
    [page] = cluster.answers
    assert isinstance(page, ListResult)
    assert {row.value for row in page.listed} == {b"a1"}
    assert len(page.listed) == 300
    assert reads(cluster) == []


def test_scan_returns_available_keys_then_fails_naming_the_missing_nodes() -> None:
    cluster = cores(5)
    cluster.lose(4, 5)
    cluster.page(EVERY)
    [page] = cluster.answers
    if isinstance(page, ListResult):
        assert page.place
        cluster.answers.clear()
        cluster.page(EVERY._replace(start=page.place))
    found = failure(cluster)
    assert found.code is ErrorCode.UNAVAILABLE
    assert {reply.node for reply in found.replies if reply.answer == "unreached"} == {4, 5}
    assert found.message == "read quorum not met: 1 of 2 required replicas are reachable"


def test_unproven_replica_does_not_count_towards_r() -> None:
    cluster = cores()
    cluster.nodes[2].replica.proofs.mark_unproven(range(16))  # type: ignore[arg-type]
    assert len(cluster.listed(EVERY)) == 300
    cluster.nodes[3].replica.proofs.mark_unproven(range(16))  # type: ignore[arg-type]
    cluster.page(EVERY)
    assert {"unproven", "listed"} == {reply.answer for reply in failure(cluster).replies}


def test_node_of_an_older_version_is_recognised_by_its_response_and_reported() -> None:
    cluster = cores()
    cluster.deaf |= {2, 3}
    cluster.page(EVERY)
    for _ in range(2):
        requested = [
            (to, request)
            for _, to, request in cluster.sent
            if to != 1 and isinstance(request, SliceRequest)
        ]
        for node, request in requested:
            keys = KeysResponse(
                request.id, is_known=True, keys=(), hashes=(), is_last=True, covered=b""
            )
            cluster.enqueue(1, BackgroundResponses(node, (keys,)))
        cluster.run()
    assert "older version" in failure(cluster).message


def test_entries_come_in_order_from_either_end() -> None:
    cluster = ScanCluster(topology())
    entries = [b"%03d" % number for number in range(300)]
    for entry in entries:
        key = encode_key("default", b"room", entry)
        cluster.store(key, record(version("a1", key=key)))
    for other in (b"roo", b"room", b"rooms"):
        key = encode_key("default", other)
        cluster.store(key, record(version("a1", key=key)))

    def reported(limit: int = 4_096, **requested: object) -> list[bytes]:
        span = entries_of(DEFAULT, b"room", **requested)  # type: ignore[arg-type]
        cluster.page(span, limit=limit)
        page = cluster.answers.pop()
        assert isinstance(page, ListResult)
        return [decode_key(row.key).sort_part for row in page.listed]

    assert reported() == entries
    assert reported(is_reverse=True) == entries[::-1]
    assert reported(start=b"1", end=b"2") == entries[100:200]
    assert reported(start=b"1", end=b"2", is_reverse=True, limit=50) == entries[199:149:-1]
    assert reported(prefix=b"29") == entries[290:]
    assert reported(start=b"2", end=b"1") == []
    for limit in (3, 128):
        span = entries_of(DEFAULT, b"room", is_reverse=True)
        assert [decode_key(r.key).sort_part for r in cluster.listed(span, limit=limit)] == entries[
            ::-1
        ]
    assert sorted(names(cluster.listed(EVERY))) == [b"roo", b"room", b"rooms"]


def test_record_scan_returns_the_merge_of_the_replicas() -> None:
    cluster = ScanCluster(topology())
    key, gone = KEYS[:2]
    cluster.store(key, record(version("a1", key=key), votes=((1, "a1"),)), 1)
    cluster.store(key, record(version("b1", key=key), votes=((2, "b1"),)), 2, 3)
    cluster.store(gone, record(tombstone("a1", key=gone)))
    span = keys_of(DEFAULT, is_plain=False)
    records = {
        row.key: decode(row.key, row.value) for row in cluster.listed(span, what=ScanDetail.RECORDS)
    }
    assert records[gone] == record(tombstone("a1", key=gone))
    assert [each.value for each in records[key].versions] == [b"a1", b"b1"]
    assert len(records[key].votes) == 2


def test_damaged_record_is_returned_from_another_replica() -> None:
    cluster = cores()
    for key in KEYS:  # Damage only the value: damage elsewhere would change the fingerprint.
        data = encode(key, record(version("a1", key=key)))
        cluster.stores[1].apply([(Family.RECORDS, key, data[:-1] + b"?")])
    span = keys_of(DEFAULT, is_plain=False)
    found = cluster.listed(span, what=ScanDetail.RECORDS)
    assert {row.value[-2:] for row in found} == {b"a1"}
    assert len(found) == 300


def test_scan_reads_little_more_than_it_returns() -> None:
    cluster = ScanCluster(topology())
    for number in range(6_000):
        key = encode_key("default", b"%d" % number)
        cluster.store(key, record(version("a1", key=key)))
    assert len(cluster.listed(EVERY, what=ScanDetail.ITEMS)) == 6_000
    examined = sum(
        message.examined for _, _, message in cluster.sent if isinstance(message, SliceResponse)
    )
    assert 12_000 <= examined < 13_500


def test_page_follows_a_topology_change_and_fails_if_its_keyspace_is_dropped() -> None:
    cluster = cores()
    cluster.deaf.add(2)
    cluster.page(EVERY, r=3)
    assert cluster.answers == []
    cluster.deaf.clear()
    cluster.follow(replace(cluster.topology, epoch=cluster.topology.epoch + 1))
    cluster.run()
    [page] = cluster.answers
    assert isinstance(page, ListResult)
    assert len(page.listed) == 300
    cluster.answers.clear()
    cluster.page(keys_of(SIBLINGS), keyspace=SIBLINGS, run=False)
    cluster.follow(changed(cluster.topology, [DropKeyspace("siblings")], b"drop"))
    cluster.run()
    assert failure(cluster).code is ErrorCode.UNKNOWN_KEYSPACE


def test_a_page_is_answered_before_its_deadline() -> None:
    cluster = cores()
    cluster.deaf |= {2, 3}
    cluster.page(EVERY)
    cluster.run(after_us=4_400_000)
    assert cluster.answers == []
    assert cluster.nodes[1].next_wake() == cluster.now + 100_000
    cluster.run(after_us=100_000)
    assert failure(cluster).code is ErrorCode.TIMEOUT


def test_too_many_concurrent_pages_are_refused_with_a_retry_delay() -> None:
    cluster = cores()
    cluster.deaf |= {2, 3}
    for _ in range(PAGES_MAX):
        cluster.page(EVERY)
    cluster.page(EVERY)
    assert failure(cluster).code is ErrorCode.OVERLOADED
    assert failure(cluster).retry_after_ms > 0


def test_under_client_load_long_scans_are_throttled_but_short_ranges_are_not() -> None:
    cluster = cores()
    key = KEYS[0]
    owners = cluster.topology.current_replicas(partition_of_key(key, 4), 3)
    asker = owners[0]

    def serve() -> None:
        cluster.enqueue(asker, ClientOps(SessionId(9), (get(key=key),), ()))

    serve()
    cluster.page(EVERY, at=asker, run=False)
    cluster._turn(asker)
    cluster.now += 1_000  # type: ignore[assignment]
    cluster.run()
    assert cluster.answers == []
    cluster.page(entries_of(DEFAULT, b"room"), at=asker, limit=50)
    assert cluster.answers == [ListResult(7, (), 0, b"")]
    cluster.answers.clear()
    cluster.page(EVERY, at=asker)  # queued behind the first
    wake = cluster.nodes[asker].pages.next_wake()
    assert wake is not None
    assert wake > cluster.now
    for _ in range(20):
        cluster.run(after_us=1_000)
    assert len(cluster.answers) == 2


def test_throttle_pause_comes_before_the_page_is_returned() -> None:
    cluster = ScanCluster(topology())
    for number in range(SLICE_BUSY + 50):
        key = encode_key("default", b"room", b"%03d" % number)
        cluster.store(key, record(version("a1", key=key)))
    cluster.enqueue(1, ClientOps(SessionId(9), (get(key=KEYS[0]),), ()))
    cluster.run()
    cluster.page(entries_of(DEFAULT, b"room"), run=False)
    cluster._turn(1)
    cluster.run(after_us=1_000)
    assert cluster.answers == []
    cluster.run(after_us=1_000 * PAGE_REST_TIMES)
    [page] = cluster.answers
    assert isinstance(page, ListResult)
    assert len(page.listed) == SLICE_BUSY


def test_under_client_load_slices_are_smaller() -> None:
    def most(cluster: ScanCluster) -> int:
        cluster.page(EVERY)
        requests = [request for _, _, request in cluster.sent if isinstance(request, SliceRequest)]
        return max(request.limit for request in requests if not request.is_digest_only)

    assert most(cores()) == SLICE_KEYS
    cluster = cores()
    cluster.enqueue(1, ClientOps(SessionId(9), (get(key=KEYS[0]),), ()))
    cluster.run()
    assert most(cluster) == SLICE_BUSY
    [page] = cluster.answers
    assert isinstance(page, ListResult)
    assert PAGE_KEYS_BUSY <= len(page.listed) < PAGE_KEYS_BUSY + SLICE_BUSY

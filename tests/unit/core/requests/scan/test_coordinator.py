"""Tests that a scan returns each key on r replicas once, and replaces or names missing nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.request_ids import CLIENT_SCAN_TAG, TAG_MASK
from kvnode.core.constants import PAGE_KEYS_BUSY, PAGE_REST_TIMES, PAGES_MAX, SLICE_BUSY, SLICE_KEYS
from kvnode.core.keys import StorageKey, decode_key, encode_key, partition_of_key
from kvnode.core.messages.events import (
    ClientOps,
    ErrorCode,
    Failure,
    PeerSuspect,
    ReplicaRead,
    SessionId,
)
from kvnode.core.messages.scans import (
    ListedKey,
    ListResult,
    ScanDetail,
    SliceRequest,
    SliceResponse,
)
from kvnode.core.requests.key_ranges import all_entries_of, entries_of, keys_of
from kvnode.core.requests.scan import coordinator
from kvnode.core.ring.changes import DropKeyspace, changed
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.record import decode
from kvnode.core.versions.saved import saved, saved_versions
from kvproto.formats.mergeable import mergeable_id
from kvproto.policy.stragglers import CONCLUSIVE
from tests.support.core.cluster import Cluster
from tests.support.core.scans import request_page, scan_all, scan_cluster, scan_page, store
from tests.unit.core.builders import (
    DEFAULT,
    NEWEST,
    SIBLINGS,
    get,
    record,
    tombstone,
    topology,
    version,
)

EVERY = keys_of(DEFAULT)
KEYS = [encode_key("default", b"%d" % number) for number in range(300)]


def cores(count: int = 3) -> Cluster:
    """Return a cluster in which every replica has all its keys."""
    made = scan_cluster(count)
    for key in KEYS:
        store(made, key, record(version("a1", key=key)))
    return made


def stall(cluster: Cluster, *numbers: int) -> None:
    """Delay all messages to these nodes, without their peers noticing."""
    cluster.hold(lambda _sender, receiver, _message: receiver in numbers)


def suspect(cluster: Cluster, number: int) -> None:
    for other in cluster.hosts.keys() - {number}:
        cluster.turn(other, PeerSuspect(number))
    cluster.deliver()


def names(listed: list[ListedKey]) -> list[bytes]:
    return [decode_key(row.key).partition_part for row in listed]


def reads(cluster: Cluster) -> list[StorageKey]:
    """Return the keys that needed an individual quorum read."""
    return [message.key for _, _, message in cluster.sent if isinstance(message, ReplicaRead)]


def failure(cluster: Cluster) -> Failure:
    [answer] = cluster.pages
    assert isinstance(answer, Failure), answer
    return answer


@pytest.mark.parametrize("limit", [1, 7, 4_096])
def test_scan_returns_every_key_once_in_storage_order(limit: int) -> None:
    cluster = cores()
    assert [row.key for row in scan_all(cluster, EVERY, limit=limit)] == sorted(KEYS)
    assert reads(cluster) == []


@pytest.mark.slow
def test_an_empty_keyspace_is_listed_in_few_steps() -> None:
    cluster = scan_cluster(replace_partitions(1_024))
    assert scan_all(cluster, EVERY) == []
    requested = [
        message for _, to, message in cluster.sent if isinstance(message, SliceRequest) and to > 0
    ]
    assert len(requested) < 50
    assert all(request.id & TAG_MASK == CLIENT_SCAN_TAG for request in requested)


def replace_partitions(partitions: int):  # type: ignore[no-untyped-def]
    made = topology()
    rows = made.owner_numbers[:1] * partitions
    return replace(made, partitions=partitions, owner_numbers=rows)


@pytest.mark.parametrize("what", [ScanDetail.KEYS, ScanDetail.ITEMS, ScanDetail.RECORDS])
def test_one_replica_sends_the_data_and_the_others_confirm_it(what: ScanDetail) -> None:
    cluster = cores()
    listed = scan_all(cluster, EVERY, what=what)
    assert [row.key for row in listed] == sorted(KEYS)
    responses = [response for _, _, response in cluster.sent if isinstance(response, SliceResponse)]
    assert sum(len(response.keys) for response in responses) == len(KEYS)
    assert sum(len(response.records) for response in responses) == (
        what is not ScanDetail.KEYS
    ) * len(KEYS)
    assert reads(cluster) == []


def test_scan_returns_contexts_only_on_request() -> None:
    cluster = cores()
    for is_bare in (False, True):
        items = scan_all(cluster, EVERY, what=ScanDetail.ITEMS, is_bare=is_bare)
        assert {bool(row.context) for row in items} == {not is_bare}


def test_duplicate_response_does_not_count_for_another_replica() -> None:
    cluster = cores()
    store(cluster, KEYS[0], record(version("a2", b"new", 5, key=KEYS[0])), 2, 3)
    cluster.drops = cluster.receive  # This delivers a copy of each message, and drops none.
    found = {row.key: row.value for row in scan_all(cluster, EVERY, what=ScanDetail.ITEMS)}
    assert found == {key: b"new" if key == KEYS[0] else b"a1" for key in KEYS}


@pytest.mark.parametrize("holders", [(1, 2), (1, 3), (2, 3)])
def test_key_on_w_replicas_is_returned_through_any_coordinator(holders: tuple[int, int]) -> None:
    cluster = scan_cluster()
    for number, key in enumerate(KEYS[:5], 1):
        store(cluster, key, record(version(f"a{number}", key=key)), *holders)
    for node in (1, 2, 3):
        assert len(scan_all(cluster, EVERY, at=node)) == 5


def test_key_on_which_replicas_differ_is_resolved_as_by_a_get() -> None:
    cluster = scan_cluster()
    old, gone, new = KEYS[:3]
    store(cluster, old, record(version("a1", key=old)), 1)
    store(cluster, old, record(version("a2", b"new", 5, key=old)), 2, 3)
    store(cluster, gone, record(version("a3", key=gone)), 1)
    store(cluster, gone, record(tombstone("a4", 5, key=gone)), 2, 3)
    store(cluster, new, record(version("a1", key=new)))
    items = scan_all(cluster, EVERY, what=ScanDetail.ITEMS)
    assert {row.key: row.value for row in items} == {old: b"new", new: b"a1"}
    assert {*reads(cluster)} == {old, gone}


def test_concurrent_values_are_decided_by_votes_or_left_to_the_reader() -> None:
    cluster = scan_cluster()
    voted, left = KEYS[0], encode_key("siblings", b"k")
    for key in (voted, left):
        rivals = version("a1", b"a", key=key), version("b1", b"b", key=key)
        store(cluster, key, record(*rivals, votes=((1, "a1"), (2, "a1"), (3, "b1"))))
    [row] = scan_all(cluster, EVERY, what=ScanDetail.ITEMS)
    assert (row.value, row.confidence) == (b"a", 1)
    [row] = scan_all(cluster, keys_of(SIBLINGS), what=ScanDetail.ITEMS, keyspace=SIBLINGS)
    assert row.confidence == 4


@pytest.mark.parametrize("keyspace", [DEFAULT, NEWEST, SIBLINGS])
@pytest.mark.parametrize("what", [ScanDetail.KEYS, ScanDetail.ITEMS])
def test_only_a_newer_ordinary_delete_hides_an_update_from_a_scan(keyspace, what):
    cluster = scan_cluster()
    deletes = {
        b"newer": {"ms": 3},
        b"older": {"ms": 1},
        b"update": {"ms": 3, "is_explicit": True, "write_id": mergeable_id(b"d" * 16)},
    }
    for name, how in deletes.items():
        key = encode_key(keyspace.name, name)
        change = version("a1", key=key, ms=2, is_explicit=True, write_id=mergeable_id(bytes(16)))
        votes = ((1, "b1"), (2, "b1"))
        store(cluster, key, record(change, tombstone("b1", key=key, **how), votes=votes))
    rows = scan_all(cluster, keys_of(keyspace), what=what, keyspace=keyspace)
    assert {row.key for row in rows} == {
        encode_key(keyspace.name, x) for x in (b"older", b"update")
    }


@pytest.mark.parametrize("older", [version, tombstone])
def test_a_scan_of_records_collects_the_votes_of_all_replicas(older):
    cluster, key = scan_cluster(), KEYS[0]
    winner, loser = older("a1", key=key, ms=1), version("b1", key=key, ms=2)
    for node, vote in ((1, "b1"), (2, "a1"), (3, "a1")):
        store(cluster, key, record(winner, loser, votes=((node, vote),)), node)
    [row] = scan_all(cluster, EVERY, what=ScanDetail.RECORDS)
    by_age = saved_versions(saved(DEFAULT, key, row.value, row.timestamp))
    assert [each.write_id for each in by_age] == [loser.write_id, winner.write_id]


def test_scan_omits_deleted_and_expired_keys() -> None:
    cluster = scan_cluster()
    store(cluster, KEYS[0], record(tombstone("a1", key=KEYS[0])))
    store(cluster, KEYS[1], record(version("a1", key=KEYS[1], expires_ms=5)))
    store(cluster, KEYS[2], record(version("a1", key=KEYS[2], expires_ms=1 << 50)))
    assert [row.key for row in scan_all(cluster, EVERY)] == [KEYS[2]]
    assert reads(cluster) == []


def test_scan_of_collections_omits_plain_keys() -> None:
    cluster = cores()
    store(cluster, KEYS[0], record(version("a2", b"new", 5, key=KEYS[0])), 2, 3)
    entry = encode_key("default", b"room", b"entry")
    store(cluster, entry, record(version("a1", key=entry)))
    assert scan_all(cluster, all_entries_of(DEFAULT), what=ScanDetail.COLLECTIONS) == [
        ListedKey(entry)
    ]
    assert reads(cluster) == []


def test_count_returns_no_keys() -> None:
    cluster = cores()
    scan_page(cluster, EVERY, what=ScanDetail.COUNT)
    assert cluster.pages == [ListResult(7, (), 300, b"")]


def test_scan_uses_other_replicas_for_a_down_or_suspect_one() -> None:
    cluster = cores(5)
    stall(cluster, 3)
    scan_page(cluster, EVERY)
    assert cluster.pages == []
    suspect(cluster, 3)
    [page] = cluster.pages
    assert isinstance(page, ListResult)
    assert len(page.listed) == 300
    cluster.release()
    cluster.stop(2)
    assert len(scan_all(cluster, EVERY)) == 300


def test_suspect_data_replica_does_not_cause_individual_reads() -> None:
    cluster = cores(5)
    stall(cluster, 3)
    scan_page(cluster, EVERY, what=ScanDetail.ITEMS)
    suspect(cluster, 3)
    [page] = cluster.pages
    assert isinstance(page, ListResult)
    assert {row.value for row in page.listed} == {b"a1"}
    assert len(page.listed) == 300
    assert reads(cluster) == []


def test_scan_returns_available_keys_then_fails_naming_the_missing_nodes() -> None:
    cluster = cores(5)
    cluster.stop(4, 5)
    scan_page(cluster, EVERY)
    [page] = cluster.pages
    if isinstance(page, ListResult):
        assert page.place
        cluster.pages.clear()
        scan_page(cluster, EVERY._replace(start=page.place))
    found = failure(cluster)
    assert found.code is ErrorCode.UNAVAILABLE
    assert {reply.node for reply in found.replies if reply.answer == "unreached"} == {4, 5}
    assert found.message == (
        "read quorum not met: 1 of 2 required replicas are reachable; n4 and n5 are down"
    )


def test_unproven_replica_does_not_count_towards_r() -> None:
    cluster = cores()
    cluster[2].replica.proofs.mark_unproven(range(16))  # type: ignore[arg-type]
    assert len(scan_all(cluster, EVERY)) == 300
    cluster[3].replica.proofs.mark_unproven(range(16))  # type: ignore[arg-type]
    scan_page(cluster, EVERY)
    assert {"unproven", "listed"} == {reply.answer for reply in failure(cluster).replies}


def test_entries_come_in_order_from_either_end() -> None:
    cluster = scan_cluster()
    entries = [b"%03d" % number for number in range(300)]
    for entry in entries:
        key = encode_key("default", b"room", entry)
        store(cluster, key, record(version("a1", key=key)))
    for other in (b"roo", b"room", b"rooms"):
        key = encode_key("default", other)
        store(cluster, key, record(version("a1", key=key)))

    def reported(limit: int = 4_096, **requested: object) -> list[bytes]:
        span = entries_of(DEFAULT, b"room", **requested)  # type: ignore[arg-type]
        scan_page(cluster, span, limit=limit)
        page = cluster.pages.pop()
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
        assert [
            decode_key(r.key).sort_part for r in scan_all(cluster, span, limit=limit)
        ] == entries[::-1]
    assert sorted(names(scan_all(cluster, EVERY))) == [b"roo", b"room", b"rooms"]


def test_record_scan_returns_the_merge_of_the_replicas() -> None:
    cluster = scan_cluster()
    key, gone = KEYS[:2]
    store(cluster, key, record(version("a1", key=key), votes=((1, "a1"),)), 1)
    store(cluster, key, record(version("b1", key=key), votes=((2, "b1"),)), 2, 3)
    store(cluster, gone, record(tombstone("a1", key=gone)))
    span = keys_of(DEFAULT, is_plain=False)
    records = {
        row.key: decode(row.key, row.value)
        for row in scan_all(cluster, span, what=ScanDetail.RECORDS)
    }
    assert records[gone] == record(tombstone("a1", key=gone))
    assert [each.value for each in records[key].versions] == [b"a1", b"b1"]
    assert len(records[key].votes) == 2


def test_damaged_record_is_returned_from_another_replica() -> None:
    cluster = cores()
    for key in KEYS:  # Damage only the value: damage elsewhere would change the fingerprint.
        cluster[1].damage(key)
    span = keys_of(DEFAULT, is_plain=False)
    found = scan_all(cluster, span, what=ScanDetail.RECORDS)
    assert {row.value[-2:] for row in found} == {b"a1"}
    assert len(found) == 300


@pytest.mark.slow
def test_scan_reads_little_more_than_it_returns() -> None:
    cluster = scan_cluster()
    for number in range(6_000):
        key = encode_key("default", b"%d" % number)
        store(cluster, key, record(version("a1", key=key)))
    assert len(scan_all(cluster, EVERY, what=ScanDetail.ITEMS)) == 6_000
    examined = sum(
        message.examined for _, _, message in cluster.sent if isinstance(message, SliceResponse)
    )
    assert 12_000 <= examined < 13_500


def test_page_follows_a_topology_change_and_fails_if_its_keyspace_is_dropped() -> None:
    cluster = cores()
    stall(cluster, 2)
    scan_page(cluster, EVERY, r=3)
    assert cluster.pages == []
    cluster.install(replace(cluster.topology, epoch=cluster.topology.epoch + 1))
    cluster.release()
    [page] = cluster.pages
    assert isinstance(page, ListResult)
    assert len(page.listed) == 300
    cluster.pages.clear()
    request_page(cluster, keys_of(SIBLINGS), keyspace=SIBLINGS)
    cluster.install(changed(cluster.topology, [DropKeyspace("siblings")], b"drop"))
    cluster.deliver()
    assert failure(cluster).code is ErrorCode.UNKNOWN_KEYSPACE


def test_a_page_is_answered_before_its_deadline() -> None:
    cluster = cores()
    stall(cluster, 2, 3)
    scan_page(cluster, EVERY)
    cluster.advance(4.4)
    assert cluster.pages == []
    assert cluster[1].node.next_wake() == cluster.now + 100_000
    cluster.advance(0.1)
    assert failure(cluster).code is ErrorCode.TIMEOUT


def with_all_pages_stalled() -> Cluster:
    cluster = cores()
    stall(cluster, 2, 3)
    for _ in range(PAGES_MAX):
        scan_page(cluster, entries_of(DEFAULT, b"room"))
    return cluster


def test_a_page_that_has_waited_for_its_turn_has_its_full_time_for_reading() -> None:
    cluster = with_all_pages_stalled()
    scan_page(cluster, EVERY)
    cluster.advance(1)
    assert cluster.pages == []
    cluster.release()
    assert len(cluster.pages) == PAGES_MAX + 1
    assert sum(len(page.listed) for page in cluster.pages) == len(KEYS)


def test_a_waiting_page_is_answered_before_its_deadline() -> None:
    cluster = with_all_pages_stalled()
    scan_page(cluster, EVERY, deadline_us=cluster.now + 100_000)
    cluster.advance(0.1)
    assert failure(cluster).code is ErrorCode.TIMEOUT


def test_a_waiting_page_fails_if_its_keyspace_is_dropped() -> None:
    cluster = with_all_pages_stalled()
    scan_page(cluster, keys_of(SIBLINGS), keyspace=SIBLINGS)
    cluster.install(changed(cluster.topology, [DropKeyspace("siblings")], b"drop"))
    cluster.release()
    codes = [page.code for page in cluster.pages if isinstance(page, Failure)]
    assert codes == [ErrorCode.UNKNOWN_KEYSPACE]


def test_too_many_waiting_pages_are_refused_with_a_retry_delay(monkeypatch) -> None:
    monkeypatch.setattr(coordinator, "PAGES_QUEUED_MAX", 2)
    cluster = with_all_pages_stalled()
    for _ in range(3):
        scan_page(cluster, EVERY)
    assert failure(cluster).code is ErrorCode.OVERLOADED
    assert failure(cluster).retry_after_ms > 0


def test_under_client_load_long_scans_are_throttled_but_short_ranges_are_not() -> None:
    cluster = cores()
    key = KEYS[0]
    owners = cluster.topology.current_replicas(partition_of_key(key, 4), 3)
    asker = owners[0]

    def serve() -> None:
        cluster.turn(asker, ClientOps(SessionId(9), (get(key=key),), ()))

    serve()
    request_page(cluster, EVERY, at=asker)
    cluster.now += 1_000  # type: ignore[assignment]
    cluster.deliver()
    assert cluster.pages == []
    scan_page(cluster, entries_of(DEFAULT, b"room"), at=asker, limit=50)
    assert cluster.pages == [ListResult(7, (), 0, b"", is_throttled=True)]
    cluster.pages.clear()
    scan_page(cluster, EVERY, at=asker)  # queued behind the first
    wake = cluster[asker].node.pages.next_wake()
    assert wake is not None
    assert wake > cluster.now
    for _ in range(20):
        cluster.advance(0.001)
    assert len(cluster.pages) == 2


def test_throttle_pause_comes_before_the_page_is_returned() -> None:
    cluster = scan_cluster()
    for number in range(SLICE_BUSY + 50):
        key = encode_key("default", b"room", b"%03d" % number)
        store(cluster, key, record(version("a1", key=key)))
    cluster.turn(1, ClientOps(SessionId(9), (get(key=KEYS[0]),), ()))
    cluster.deliver()
    request_page(cluster, entries_of(DEFAULT, b"room"))
    cluster.now += 1_000
    cluster.deliver()
    assert cluster.pages == []
    cluster.advance(0.001 * PAGE_REST_TIMES)
    [page] = cluster.pages
    assert isinstance(page, ListResult)
    assert len(page.listed) == SLICE_BUSY


def test_under_client_load_slices_are_smaller() -> None:
    def most(cluster: Cluster) -> int:
        scan_page(cluster, EVERY)
        requests = [request for _, _, request in cluster.sent if isinstance(request, SliceRequest)]
        return max(request.limit for request in requests if not request.is_digest_only)

    assert most(cores()) == SLICE_KEYS
    cluster = cores()
    cluster.turn(1, ClientOps(SessionId(9), (get(key=KEYS[0]),), ()))
    cluster.deliver()
    assert most(cluster) == SLICE_BUSY
    [page] = cluster.pages
    assert isinstance(page, ListResult)
    assert PAGE_KEYS_BUSY <= len(page.listed) < PAGE_KEYS_BUSY + SLICE_BUSY


def test_scan_asks_a_slow_replica_only_if_it_needs_that_replica() -> None:
    cluster = cores(5)
    for host in cluster.hosts.values():
        host.node.coordinator.note_late(3, CONCLUSIVE)
    assert len(scan_all(cluster, EVERY)) == 300
    assert 3 not in {to for _, to, message in cluster.sent if isinstance(message, SliceRequest)}
    cluster.stop(2)
    assert len(scan_all(cluster, EVERY)) == 300


def test_the_members_of_large_keys_make_a_scan_of_keys_repeat_no_partition() -> None:
    cluster, partitions = scan_cluster(3), {}
    for key in KEYS[:3]:
        for name in (b"", *(MEMBER_MARK + b"%d" % number for number in range(300))):
            stored = StorageKey(key + name)
            store(cluster, stored, record(version("a1", key=stored)))

    def note(_sender: int, _receiver: int, message: object) -> bool:
        for each in getattr(message, "requests", [message]):
            if isinstance(each, SliceRequest) and not each.is_survey:
                partitions[each.id] = each.partition
        return False

    cluster.hold(note)
    assert len(scan_all(cluster, EVERY, limit=10)) == 3
    assert len(partitions) == len({*partitions.values()}) > 0


def test_a_scans_own_reads_of_siblings_throttle_no_node() -> None:
    cluster = scan_cluster()
    for number in range(40):
        key = encode_key("default", b"room", b"%03d" % number)
        store(cluster, key, record(version("a1", key=key), version("b1", key=key)))
    scan_page(cluster, entries_of(DEFAULT, b"room"))
    [page] = cluster.pages
    assert (len(page.listed), page.is_throttled) == (40, False)
    assert cluster.messages(ReplicaRead)
    assert not any(cluster[number].node.is_reserved(cluster.now) for number in cluster.running)


def test_a_page_with_many_slow_reads_returns_the_keys_that_it_has_decided() -> None:
    cluster = scan_cluster()
    keys = [encode_key("default", b"room", b"%03d" % number) for number in range(400)]
    for key in keys:
        store(cluster, key, record(version("a1", key=key), version("b1", key=key)))
    request_page(cluster, entries_of(DEFAULT, b"room"))
    while not cluster.pages:
        cluster.now += 5_000
        cluster.step()
    [page] = cluster.pages
    listed = [each.key for each in page.listed]
    assert 0 < len(listed) < len(keys)
    assert [*listed, page.place] == keys[: len(listed) + 1]

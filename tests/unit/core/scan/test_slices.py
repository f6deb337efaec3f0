"""Tests for one replica's response to a slice request: filtering, order and size limits."""

from __future__ import annotations

import pytest

from kvnode.core.background_messages import BackgroundRequests
from kvnode.core.constants import SLICE_BYTES, SLICE_KEYS, SLICE_STEP, SLICES_MAX
from kvnode.core.key_ranges import entries_of, keys_of
from kvnode.core.keys import Partition, StorageKey, encode_key, partition_bounds, partition_of_key
from kvnode.core.messages import Outbox, Scanned, Status
from kvnode.core.request_ids import CLIENT_SCAN_TAG, TAG_MASK
from kvnode.core.scan.merging import digest_of
from kvnode.core.scan.slices import SliceReader, slice_of
from kvnode.core.scan_messages import KeyRange, SliceRequest, SliceResponse
from kvnode.core.versions.record import DELETED, FOREVER, UNDECIDED, encode
from kvproto import parts
from tests.support.core.host import Host
from tests.support.core.scans import scan_all, scan_cluster, store
from tests.unit.core.builders import DEFAULT, record, tombstone, topology, version

EVERY = keys_of(DEFAULT)


def slice_request(span: KeyRange = EVERY, **changes: object) -> SliceRequest:
    request = SliceRequest(
        9, Partition(0), span, SLICE_KEYS, SLICE_BYTES, with_records=False, is_only_replica=False
    )
    return request._replace(**changes)  # type: ignore[arg-type]


def reader(replica, local: list[SliceResponse] | None = None) -> SliceReader:
    """Return a reader that appends the responses to its own node to `local`."""
    return SliceReader(replica, lambda _, response: local.append(response))


def pair(key: StorageKey, *, size: int = 0) -> tuple[bytes, bytes]:
    return key, encode(key, record(version("a1", bytes(size), key=key)))


def sliced(
    request: SliceRequest, *pairs: tuple[bytes, bytes], is_whole: bool = True
) -> SliceResponse:
    return slice_of(request, sorted(pairs), Status.DONE, is_whole=is_whole)


def test_slice_includes_only_keys_that_match_the_range() -> None:
    key = encode_key("default", b"key")
    hidden = next(parts.Manifest(size=1, part_bytes=1, name=bytes(32)).keys(b"key"))
    others = (
        encode_key("other", b"key"),
        encode_key("default", b"key", generation=3),
        encode_key("default", b"room", b"entry"),
        encode_key("default", hidden),
    )
    response = sliced(slice_request(), *map(pair, (key, *others)))
    assert (response.keys, response.examined, response.place) == ((key,), 5, b"")
    assert sliced(slice_request(keys_of(DEFAULT, prefix=b"kez")), pair(key)).keys == ()
    every = keys_of(DEFAULT, is_plain=False)
    assert len(sliced(slice_request(every), *map(pair, (key, *others))).keys) == 3


def test_slice_reports_until_when_each_key_has_a_value() -> None:
    rivals = record(version("a1"), version("b1"))
    found = [record(tombstone("a1")), record(version("a1", expires_ms=77)), rivals]
    expiries = []
    for state in (record(version("a1")), *found):
        key = encode_key("default", b"k")
        expiries += sliced(slice_request(), (key, encode(key, state))).expiries
    assert expiries == [FOREVER, DELETED, 77, UNDECIDED]


def test_damaged_value_is_detected_when_the_replica_is_the_only_one_queried() -> None:
    key = encode_key("default", b"key")
    data = bytearray(pair(key, size=9)[1])
    data[-1] ^= 1
    assert sliced(slice_request(), (key, bytes(data))).expiries == (FOREVER,)
    assert sliced(slice_request(is_only_replica=True), (key, bytes(data))).expiries == (UNDECIDED,)
    assert sliced(slice_request(), (key, b"\x01")).expiries == (UNDECIDED,)


def test_brief_response_is_a_digest_of_the_full_response() -> None:
    cluster = scan_cluster()
    keys = sorted(encode_key("default", b"%d" % number) for number in range(SLICE_STEP + 9))
    for key in keys:
        store(cluster, key, record(version("a1", key=key)))
    store(cluster, keys[7], record(version("a2", key=keys[7])), 2)
    whole = slice_request(limit=SLICE_KEYS)._replace(partition=partition_of_key(keys[7], 4))
    cluster.turn(1, BackgroundRequests(2, (whole, whole._replace(is_digest_only=True))))
    cluster.turn(2, BackgroundRequests(1, (whole._replace(is_digest_only=True),)))
    cluster.deliver()
    full, brief, other = (
        response for _, _, response in cluster.sent if isinstance(response, SliceResponse)
    )
    assert (brief.keys, brief.states, brief.place) == ((), (), b"")
    assert brief.examined == full.examined == other.examined > 0
    assert brief.digest == digest_of(full.states) != other.digest
    assert full.digest == 0


def test_slice_with_records_stops_at_its_byte_limit() -> None:
    keys = sorted(encode_key("default", b"%d" % number) for number in range(4))
    pairs = [pair(key, size=SLICE_BYTES // 2) for key in keys]
    response = sliced(slice_request(with_records=True), *pairs)
    assert (response.keys, response.place) == ((keys[0],), keys[0] + b"\x00")
    assert response.records == (pairs[0][1],)
    assert sliced(slice_request(), *pairs).keys == tuple(keys)


def test_oversized_record_is_returned_only_if_the_request_has_the_full_byte_limit() -> None:
    key = encode_key("default", b"key")
    large = pair(key, size=2 * SLICE_BYTES)
    assert sliced(slice_request(with_records=True), large).keys == (key,)
    span = EVERY._replace(start=b"12345678")
    response = sliced(slice_request(span, with_records=True, max_bytes=SLICE_BYTES // 2), large)
    assert (response.keys, response.place) == ((), b"12345678")


def test_key_scan_resumes_after_the_end_of_a_collection() -> None:
    entry, key = encode_key("default", b"room", b"entry"), encode_key("default", b"room")
    assert sliced(slice_request(), pair(entry), is_whole=False).place == key[:-1] + b"\x02"
    assert sliced(slice_request(), pair(key), is_whole=False).place == key + b"\x00"


def test_slice_with_an_unsynced_write_is_sent_once_it_is_durable() -> None:
    replica, out = Host(1, topology()).replica, Outbox()
    slices, key = reader(replica), encode_key("default", b"key")
    replica._unsynced.add(key, 7)
    for _ in range(2):
        slices.on_request(2, slice_request(partition=partition_of_key(key, 4)), out)
        slices.on_scanned(Scanned(out.scans[-1].id, [pair(key)]), out)
        replica.on_synced(7)
    assert len(out.held_peers[2]) == len(out.peers[2]) == 1


def test_own_slice_needs_no_message_unless_it_must_wait_for_a_sync() -> None:
    replica, out, local = Host(1, topology()).replica, Outbox(), []
    slices, key = reader(replica, local), encode_key("default", b"key")
    replica._unsynced.add(key, 7)
    for returned in (0, 1):
        slices.on_request(1, slice_request(partition=partition_of_key(key, 4)), out)
        slices.on_scanned(Scanned(out.scans[-1].id, [pair(key)]), out)
        assert (len(local), len(out.held_peers[1]), out.peers) == (returned, 1, {})
        replica.on_synced(7)
    assert local == out.held_peers[1]


def test_only_a_range_of_several_tokens_uses_the_keyspace_index() -> None:
    slices, out = reader(Host(1, topology()).replica), Outbox()
    partition = partition_of_key(encode_key("default", b"room"), 4)
    for span in (EVERY, entries_of(DEFAULT, b"room")):
        slices.on_request(2, slice_request(span, partition=partition), out)
    assert [scan.keyspace for scan in out.scans] == [b"default", b""]


def test_slice_stays_within_its_partition_and_concurrent_slices_are_bounded() -> None:
    slices, out = reader(Host(1, topology()).replica), Outbox()
    key = encode_key("default", b"key")
    partition = partition_of_key(key, 4)
    slices.on_request(2, slice_request(partition=partition, limit=1 << 30), out)
    [scan] = out.scans
    assert (scan.start, scan.end, scan.limit) == (*partition_bounds(partition, 4), SLICE_STEP)
    assert scan.id & TAG_MASK == CLIENT_SCAN_TAG
    slices.on_scanned(Scanned(scan.id, [pair(key)]), out)
    assert [response.keys for response in out.peers[2] if isinstance(response, SliceResponse)] == [
        (key,)
    ]
    out.peers.clear()
    for _ in range(SLICES_MAX):
        slices.on_request(2, slice_request(partition=Partition(15)), out)
    assert out.peers == {}
    slices.on_request(2, slice_request(), out)
    slices.on_request(2, slice_request(partition=Partition(16)), out)
    assert [
        response.status for response in out.peers[2] if isinstance(response, SliceResponse)
    ] == 2 * [Status.REFUSED_LOAD]


def test_replica_abstains_if_the_range_is_unreadable() -> None:
    slices, out = reader(Host(1, topology()).replica), Outbox()
    slices.on_request(2, slice_request(), out)
    slices.on_scanned(Scanned(out.scans[0].id, None), out)
    [response] = out.peers[2]
    assert isinstance(response, SliceResponse)
    assert response.status is Status.ABSTAINED


@pytest.mark.parametrize("is_reverse", [False, True])
def test_long_slice_is_read_over_several_turns(is_reverse: bool) -> None:
    cluster = scan_cluster()
    count = SLICE_KEYS + 10
    keys = [encode_key("default", b"room", b"%05d" % number) for number in range(count)]
    for key in keys:
        store(cluster, key, record(version("a1", key=key)))
    span = entries_of(DEFAULT, b"room", is_reverse=is_reverse)
    listed = [row.key for row in scan_all(cluster, span)]
    assert listed == (keys[::-1] if is_reverse else keys)
    responses = [message for _, _, message in cluster.sent if isinstance(message, SliceResponse)]
    assert {len(response.keys) for response in responses if not response.digest} == {SLICE_KEYS, 10}
    assert {response.examined for response in responses} == {SLICE_KEYS, 10}

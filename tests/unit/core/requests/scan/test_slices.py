"""Tests for one replica's response to a slice request: filtering, order and size limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.constants import SLICE_BYTES, SLICE_KEYS, SLICE_STEP, SLICES_MAX
from kvnode.core.keys import Partition, StorageKey, encode_key, partition_of_key
from kvnode.core.messages.background import BackgroundRequests
from kvnode.core.messages.events import Status
from kvnode.core.messages.scans import KeyRange, SliceRequest, SliceResponse
from kvnode.core.requests.key_ranges import entries_of, keys_of
from kvnode.core.requests.scan.merging import digest_of
from kvnode.core.requests.scan.slices import slice_of
from kvnode.core.versions.record import DELETED, FOREVER, UNDECIDED, encode
from kvproto.formats import parts
from tests.support.core.scans import scan_all, scan_cluster, store
from tests.support.fakes.spaces import Spaces
from tests.unit.core.builders import DEFAULT, record, tombstone, version

EVERY = keys_of(DEFAULT)


def slice_request(span: KeyRange = EVERY, **changes: object) -> SliceRequest:
    request = SliceRequest(
        9, Partition(0), span, SLICE_KEYS, SLICE_BYTES, with_records=False, is_only_replica=False
    )
    return request._replace(**changes)  # type: ignore[arg-type]


def served(cluster, *requests: SliceRequest, peer: int = 2) -> list[SliceResponse]:
    """Hand requests to node 1 in one turn, and return the responses that leave it."""
    cluster.sent.clear()
    cluster.turn(1, BackgroundRequests(peer, requests))
    cluster.deliver()
    return cluster.messages(SliceResponse)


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


def test_a_reverse_scan_stays_at_its_end_if_no_record_fits() -> None:
    key = encode_key("default", b"room", b"entry")
    span = EVERY._replace(start=key[:-3], end=key + b"\xff", is_plain=False, is_reverse=True)
    response = sliced(slice_request(span, with_records=True, max_bytes=1), pair(key))
    assert (response.keys, response.place) == ((), span.end)


def test_key_scan_resumes_after_the_end_of_a_collection() -> None:
    entry, key = encode_key("default", b"room", b"entry"), encode_key("default", b"room")
    assert sliced(slice_request(), pair(entry), is_whole=False).place == key[:-1] + b"\x02"
    assert sliced(slice_request(), pair(key), is_whole=False).place == key + b"\x00"


@pytest.mark.parametrize("peer", [1, 2])
def test_slice_with_an_unsynced_write_is_sent_once_it_is_durable(peer: int) -> None:
    cluster, key = scan_cluster(), encode_key("default", b"key")
    request = slice_request(partition=partition_of_key(key, 4))
    cluster.hold_sync(1)
    cluster.put(key, b"v", to=1)
    assert served(cluster, request, peer=peer) == []
    cluster.sync(1)
    assert [response.keys for response in cluster.messages(SliceResponse)] == [(key,)]
    cluster.hold_sync(1)
    assert [response.keys for response in served(cluster, request, peer=peer)] == [(key,)]


def test_only_a_range_of_several_tokens_uses_the_keyspace_index(monkeypatch) -> None:
    cluster, keyspaces, page = scan_cluster(), [], Spaces.page

    def recorded(*arguments, **options):
        keyspaces.append(options["keyspace"])
        return page(*arguments, **options)

    monkeypatch.setattr(Spaces, "page", recorded)
    partition = partition_of_key(encode_key("default", b"room"), 4)
    for span in (EVERY, entries_of(DEFAULT, b"room")):
        served(cluster, slice_request(span, partition=partition))
    assert keyspaces == [b"default", b""]


def test_slice_stays_within_its_partition() -> None:
    cluster, keys = scan_cluster(), [encode_key("default", b"%d" % number) for number in range(99)]
    for key in keys:
        store(cluster, key, record(version("a1", key=key)))
    [response] = served(cluster, slice_request(partition=Partition(7), limit=1 << 30))
    assert [*response.keys] == sorted(key for key in keys if partition_of_key(key, 4) == 7) != []
    [response] = served(cluster, slice_request(partition=Partition(16)))
    assert response.status is Status.REFUSED_LOAD


def test_concurrent_slices_are_bounded() -> None:
    cluster = scan_cluster()
    responses = served(cluster, *[slice_request()] * (SLICES_MAX + 1))
    assert [each.status for each in responses] == [Status.REFUSED_LOAD, *[Status.DONE] * SLICES_MAX]
    assert served(cluster, slice_request())[0].status is Status.DONE


ROOM = partition_of_key(encode_key("default", b"room"), 4)


def begin_slice_of_two_steps(cluster, node: int = 1) -> list[StorageKey]:
    keys = [encode_key("default", b"room", b"%05d" % number) for number in range(SLICE_STEP + 1)]
    for key in keys:
        store(cluster, key, record(version("a1", key=key)))
    request = slice_request(entries_of(DEFAULT, b"room"), partition=ROOM, limit=1 << 30)
    cluster.receive(2 if node == 1 else 1, node, request)
    return keys


def test_one_turn_reads_only_one_step_of_a_slice() -> None:
    cluster = scan_cluster()
    keys = begin_slice_of_two_steps(cluster)
    assert cluster.messages(SliceResponse) == []
    cluster.step()
    assert [[*response.keys] for response in cluster.messages(SliceResponse)] == [keys]


def test_slice_does_not_count_if_the_replica_catches_up_between_its_steps() -> None:
    cluster = scan_cluster()
    proofs = cluster[1].replica.proofs
    proofs.mark_unproven([ROOM])
    begin_slice_of_two_steps(cluster)
    generation = proofs.unproven_generation(ROOM)
    for peer in (2, 3):
        proofs.on_complete(ROOM, peer, unproven_generation=generation, is_peer_proven=True)
    assert proofs.is_proven(ROOM)
    cluster.step()
    assert [each.status for each in cluster.messages(SliceResponse)] == [Status.UNPROVEN]


def test_slice_does_not_count_if_the_replica_gives_up_the_partition_between_its_steps() -> None:
    cluster = scan_cluster(4)
    topology, owners = cluster.topology, list(cluster.topology.owner_numbers)
    node = owners[ROOM][0]
    begin_slice_of_two_steps(cluster, node)
    owners[ROOM] = tuple(each for each in cluster.hosts if each != node)
    moved = replace(topology, epoch=topology.epoch + 1, owner_numbers=tuple(owners))
    cluster[node].replica.follow(moved)
    cluster.step()
    assert [each.status for each in cluster.messages(SliceResponse)] == [Status.UNPROVEN]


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

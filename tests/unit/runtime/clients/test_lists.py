"""The decoding and validation of scan and restore requests, and the encoding of pages."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.keys import encode_key
from kvnode.core.messages.scans import ClientList, ListedKey, ListResult, ScanDetail
from kvnode.core.requests.quorum.own_results import is_member_scan
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.record import encode
from kvnode.core.versions.saved import SavedVersion, packed
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime.clients.restores import restored_writes
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from kvproto.formats.expiry import NEVER
from tests.support.core.list_pages import encode_page, list_of
from tests.unit.core.builders import WALL_MS, generations_of_carts, record, tombstone, version
from tests.unit.runtime.builders import ALONE, Site, auto_sync, validator
from tests.unit.runtime.clients.scans import asked


def cursor(request: ClientList, place: bytes) -> bytes:
    return encode_page(validator(), request, ListResult(1, (), 0, place)).next


def test_scan_uses_the_defaults_of_a_get_and_a_bounded_page_size() -> None:
    request = asked()
    assert (request.keyspace.name, request.r, request.limit) == ("default", 2, PAGE_KEYS)
    assert asked(limit=7).limit == 7
    assert asked(limit=1 << 30).limit == PAGE_KEYS


def test_a_cursor_says_where_the_next_page_begins() -> None:
    request = asked()
    place = encode_key("default", b"k")
    assert asked(cursor=cursor(request, place)).span == request.span._replace(start=place)
    down = asked(collection=b"room", reverse=True)
    place = encode_key("default", b"room", b"entry")
    next_page = asked(collection=b"room", reverse=True, cursor=cursor(down, place))
    assert next_page.span == down.span._replace(end=place)
    assert not encode_page(validator(), request, ListResult(1, (), 0, b"")).next


def test_cursor_from_a_different_scan_is_rejected() -> None:
    with pytest.raises(InvalidOperation, match="different scan"):
        asked(collection=b"room", cursor=cursor(asked(), bytes(9)))


def test_cursor_from_a_dropped_keyspace_is_rejected() -> None:
    made, _, again = generations_of_carts()
    page = list_of(validator(made), kv_pb2.ListRequest(keyspace="carts"), 1_000)
    old = kv_pb2.ListRequest(keyspace="carts", cursor=cursor(page, b"12345678"))
    assert list_of(validator(made), old, 1_000).span.start.startswith(b"12345678")
    with pytest.raises(InvalidOperation, match="dropped since this scan began"):
        list_of(validator(again), old, 1_000)


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        ({"start": b"a"}, "not ordered"),
        ({"reverse": True}, "not ordered"),
        ({"cursor": b"x"}, "invalid scan cursor"),
        ({"what": 9}, "unknown value 9"),
        ({"keyspace": "none"}, "does not exist"),
        ({"r": 4}, "r must be"),
        ({"collection": bytes(5_000)}, "4,096"),
    ],
)
def test_invalid_scan_request_is_rejected_with_the_reason(bad: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidOperation, match=why):
        asked(**bad)


def test_collection_entries_are_listed_by_their_entry_key() -> None:
    key, entry = encode_key("default", b"k"), encode_key("default", b"room", b"entry")
    rows = (ListedKey(key, b"v", b"c", 3, 4, 1), ListedKey(entry))
    reported = encode_page(validator(), asked(what=ScanDetail.ITEMS), ListResult(1, rows, 2, b""))
    assert [each.key for each in reported.entries] == [b"k", b"entry"]
    first = reported.entries[0]
    assert (first.value, first.context, first.timestamp, first.expires_ms) == (b"v", b"c", 3, 4)
    assert (first.confidence, reported.count) == (1, 2)


def test_a_typed_key_among_items_is_listed_with_its_type() -> None:
    request = asked(what=ScanDetail.ITEMS, with_typed_keys=True)
    assert request.with_typed_keys
    rows = (ListedKey(encode_key("default", b"k"), key_type=KeyType.SET),)
    (entry,) = encode_page(validator(), request, ListResult(1, rows, 1, b"")).entries
    assert (entry.key, entry.type) == (b"k", "set")


def test_candidates_are_listed_only_as_the_keys_of_a_collection() -> None:
    request = asked(collection=b"room", candidates=True, bare=True)
    assert (request.lists_candidates, request.lists_expired) == (True, False)
    assert not is_member_scan(request)  # The node's own copy must not answer it.
    for fields in ({}, {"collection": b"room", "what": ScanDetail.ITEMS}):
        with pytest.raises(InvalidOperation, match="candidates"):
            asked(candidates=True, **fields)


def test_each_collection_is_listed_once_and_the_cursor_skips_its_rest() -> None:
    request = asked(what=ScanDetail.COLLECTIONS)
    keys = [
        encode_key("default", b"plain"),
        encode_key("default", b"room", b"1"),
        encode_key("default", b"room", b"2"),
        encode_key("default", b"hall", b"1"),
    ]
    rows = tuple(map(ListedKey, keys))

    reported = encode_page(validator(), request, ListResult(1, rows, 4, keys[-1] + b"\x00"))

    assert [each.key for each in reported.entries] == [b"room", b"hall"]
    assert reported.count == 2
    start = asked(what=ScanDetail.COLLECTIONS, cursor=reported.next).span.start
    assert start == encode_key("default", b"hall")[:-1] + b"\x02"
    assert not encode_page(validator(), request, ListResult(1, rows, 4, b"")).next
    assert encode_page(validator(), request, ListResult(1, rows[:1], 1, keys[0])).next


def test_listed_records_are_restored_unchanged() -> None:
    key, entry = encode_key("default", b"k"), encode_key("default", b"room", b"entry")
    several = record(version("a1", ms=1, key=key), version("b1", ms=2, key=key))
    rows = (
        ListedKey(key, encode(key, several)),
        ListedKey(entry, encode(entry, record(tombstone("a1")))),
    )
    reported = encode_page(validator(), asked(what=ScanDetail.RECORDS), ListResult(1, rows, 2, b""))
    request = kv_pb2.RestoreRequest(keyspace="siblings", entries=reported.entries)

    writes, expired = restored_writes(request, now_ms=WALL_MS)

    assert expired == 0
    assert [(one.keyspace, one.collection, one.key, one.operation) for one in writes] == [
        ("siblings", b"", b"k", Put(b"a1", NEVER, is_explicit=True)),
        ("siblings", b"", b"k", Put(b"b1", NEVER, is_explicit=True)),
        ("siblings", b"room", b"entry", Delete(is_explicit=True)),
    ]
    assert [one.timestamp for one in writes[:2]] == [one.timestamp for one in several.versions]
    assert all(not one.context for one in writes)


def test_restore_skips_expired_values_and_rejects_invalid_records() -> None:
    old = SavedVersion(1, bytes(16), WALL_MS, False, b"v")
    request = kv_pb2.RestoreRequest(entries=[kv_pb2.ListEntry(key=b"k", value=packed([old]))])
    assert restored_writes(request, now_ms=WALL_MS) == ([], 1)
    [write], _ = restored_writes(request, now_ms=WALL_MS - 1)
    assert not write.operation.is_explicit
    request.entries[0].value = b"v"
    with pytest.raises(InvalidOperation, match="a record returned by LIST_RECORDS"):
        restored_writes(request, now_ms=WALL_MS)


async def test_list_and_restore_work_as_unary_calls() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        channel = site.channel()

        async def call(method: str, request: Any, answer: Any) -> Any:
            ask: Any = channel.unary_unary(f"/kvnode.v1.KV/{method}")
            return answer.FromString(await ask(request.SerializeToString(), timeout=10))

        for name in (b"a", b"b"):
            request = kv_pb2.PutRequest(key=name, value=bytes(1_000))
            await call("Put", request, kv_pb2.PutResponse)
        page = await call("List", kv_pb2.ListRequest(), kv_pb2.ListResponse)
        assert sorted(entry.key for entry in page.entries) == [b"a", b"b"]
        records = kv_pb2.ListRequest(what=ScanDetail.RECORDS)
        page = await call("List", records, kv_pb2.ListResponse)
        back = kv_pb2.RestoreRequest(entries=page.entries)
        assert not (await call("Restore", back, kv_pb2.RestoreResponse)).expired
        again = await call("List", records, kv_pb2.ListResponse)
        assert {(one.key, one.value) for one in again.entries} == {
            (one.key, one.value) for one in page.entries
        }
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await call("List", kv_pb2.ListRequest(reverse=True), kv_pb2.ListResponse)
        assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        site.clients._answers.take(1 << 40)  # other clients' unread responses
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await call("List", kv_pb2.ListRequest(what=ScanDetail.ITEMS), kv_pb2.ListResponse)
        assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        site.clients.drain()
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await call("List", kv_pb2.ListRequest(), kv_pb2.ListResponse)
        assert failed.value.code() is grpc.StatusCode.UNAVAILABLE


def test_a_restored_value_without_expiry_gets_no_default_ttl() -> None:
    lasting = packed([SavedVersion(1, bytes(16), 0, False, b"v")])
    request = kv_pb2.RestoreRequest(entries=[kv_pb2.ListEntry(key=b"k", value=lasting)])
    [write], _ = restored_writes(request, now_ms=WALL_MS)
    assert write.operation.expires_ms == NEVER


def test_with_entries_lists_items_with_the_names_of_their_collections() -> None:
    request = asked(what=kv_pb2.LIST_COLLECTIONS, with_entries=True)
    assert (request.what, request.span.is_entries_only) == (ScanDetail.ITEMS, True)
    row = ListedKey(encode_key("default", b"ro\x00om", b"entry"), b"value")
    [entry] = encode_page(validator(), request, ListResult(1, (row,), 1, b"")).entries
    assert (entry.collection, entry.key, entry.value) == (b"ro\x00om", b"entry", b"value")
    for fields in ({}, {"what": kv_pb2.LIST_COLLECTIONS, "collection": b"room"}):
        with pytest.raises(InvalidOperation, match="with_entries"):
            asked(with_entries=True, **fields)

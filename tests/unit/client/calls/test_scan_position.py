"""Paged scans: which pages are requested, which rows are returned, and resuming from a cursor."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator

import grpc
import pytest

import kvclient
from kvclient._calls.scan_position import ScanPosition
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token
from tests.support.fakes.cluster import FakeCluster

NAMES = [b"%03d" % number for number in range(10)]
ROOM = b"room"


def page_of(
    requested: pb.ListRequest, names: list[bytes] = NAMES, most: int = 3
) -> pb.ListResponse:
    """Return a page as a node would. The cursor is the first key of the page."""
    if requested.collection:
        ordered = sorted(names, reverse=requested.reverse)
    else:
        ordered = sorted(names, key=lambda name: token(requested.keyspace, name))
    at = ordered.index(requested.cursor) if requested.cursor else 0
    end = at + min(requested.limit or most, most)
    rows = [pb.ListEntry(key=name, value=b"v" + name) for name in ordered[at:end]]
    return pb.ListResponse(entries=rows, count=len(rows), next=b"".join(ordered[end : end + 1]))


def walked(position: ScanPosition, count: int | None = None, most: int = 3) -> Iterator[bytes]:
    while count != 0:
        entry = position.next_entry()
        if entry is not None:
            yield entry.key
            count = None if count is None else count - 1
        elif (requested := position.next_request()) is not None:
            position.accept_page(page_of(requested, most=most))
        else:
            return


@pytest.mark.parametrize("collection", [b"", ROOM])
@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_can_be_resumed_from_the_cursor_of_any_row(collection: bytes, reverse: bool) -> None:
    def begun(cursor: str | None = None) -> ScanPosition:
        request = pb.ListRequest(keyspace="default", collection=collection, reverse=reverse)
        return ScanPosition(request, limit=None, cursor=cursor)

    whole = list(walked(begun()))
    assert sorted(whole) == NAMES
    for count in range(len(NAMES) + 1):
        first = begun()
        returned = list(walked(first, count))
        assert returned + list(walked(begun(first.cursor))) == whole
    assert list(walked(first)) == []
    assert first.cursor == ""


@pytest.mark.parametrize(("collection", "reverse"), [(b"", False), (ROOM, False), (ROOM, True)])
def test_a_resumed_listing_repeats_no_row_when_its_pages_are_shorter(collection, reverse):
    def begun(cursor=None):
        request = pb.ListRequest(keyspace="default", collection=collection, reverse=reverse)
        return ScanPosition(request, limit=None, cursor=cursor)

    whole, first = list(walked(begun())), begun()
    assert list(walked(first, 7, most=9)) == whole[:7]
    assert list(walked(begun(first.cursor), most=2)) == whole[7:]

    # The same holds for a cursor that is taken while the earlier rows are being skipped.
    second = begun(first.cursor)
    second.accept_page(page_of(second.next_request(), most=2))
    assert list(walked(begun(second.cursor), most=2)) == whole[7:]


@pytest.fixture
def db(cluster: FakeCluster) -> Iterator[kvclient.Client]:
    for node in cluster.nodes:
        node.on_list = page_of
    with kvclient.Client(cluster.seeds, timeout=20) as client:
        yield client


def test_a_range_requests_no_more_rows_than_its_limit(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    requested: list[tuple[int, bytes]] = []

    def listed(request: pb.ListRequest) -> pb.ListResponse:
        requested.append((request.limit, request.start))
        return page_of(request)

    for node in cluster.nodes:
        node.on_list = listed
    room = db.collection(ROOM)
    items = [(name, b"v" + name) for name in NAMES[:4]]
    assert list(room.range("000", limit=4)) == items
    assert requested == [(4, b"000"), (1, b"000")]
    assert list(room.range(limit=0)) == []
    assert list(itertools.islice(db.keys(), 2))
    assert db.count() == room.count() == 10


@pytest.mark.slow
def test_a_scan_skips_nodes_that_cannot_serve_it(db: kvclient.Client, cluster: FakeCluster) -> None:
    for node in cluster.nodes[:2]:
        node.on_list = lambda _: (grpc.StatusCode.INTERNAL, "broken")
    assert list(db.collection(ROOM).keys()) == NAMES
    failure = pb.Failure(code=pb.UNAVAILABLE, message="1 of 2 owners")
    cluster.nodes[2].on_list = lambda _: pb.ListResponse(failure=failure)
    with pytest.raises(kvclient.Unavailable, match=r"n3: .*1 of 2 owners"):
        list(db.collection(ROOM).keys(timeout=1.0))


def test_an_unknown_keyspace_or_invalid_cursor_or_limit_fails_at_once(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    failure = pb.Failure(code=pb.UNKNOWN_KEYSPACE, message="keyspace 'x' does not exist")
    for node in cluster.nodes:
        node.on_list = lambda _: pb.ListResponse(failure=failure)
    with pytest.raises(kvclient.UnknownKeyspace, match="'x'"):
        db.keyspace("x").count()
    for wrong in ("nonsense", "é", "////"):
        with pytest.raises(kvclient.InvalidRequest, match="invalid cursor"):
            db.keys(cursor=wrong)
    with pytest.raises(kvclient.InvalidRequest, match="limit"):
        db.collection(ROOM).range(limit=-1)


def test_async_client_lists_and_counts_keys(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.on_list = page_of

    async def main() -> None:
        async with kvclient.AsyncClient(cluster.seeds) as db:
            room = db.collection(ROOM)
            assert [key async for key, _ in room.range(reverse=True, limit=4)] == NAMES[:-5:-1]
            assert await room.count() == 10
            assert len([item async for item in db.items()]) == 10

    asyncio.run(main())


def test_scans_succeed_while_each_node_in_turn_is_down(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    room = db.collection(ROOM)
    assert len(list(room.keys())) == 10
    for node in cluster.nodes:
        node.kill()
        assert len(list(room.keys())) == 10
        node.start()


def test_a_second_loop_over_a_finished_listing_raises(db):
    for listing in (db.keys(), db.collection(ROOM).range(limit=4), db.as_text().items()):
        assert list(listing)
        with pytest.raises(TypeError, match="already read"):
            list(listing)
        with pytest.raises(TypeError, match="already read"):
            db.delete_many(listing)
        assert (next(listing, None), next(listing, None)) == (None, None)


def test_a_second_async_loop_over_a_finished_listing_raises(db, cluster):
    async def main():
        async with kvclient.AsyncClient(cluster.seeds) as client:
            listing = client.keys()
            assert len([key async for key in listing]) == 10
            with pytest.raises(TypeError, match="already read"):
                aiter(listing)

    asyncio.run(main())


def test_a_listing_can_be_continued_and_its_iterator_read_in_chunks(db):
    listing = db.collection(ROOM).keys()
    assert [next(listing), *itertools.islice(listing, 2), *listing] == NAMES
    rows, chunks = iter(db.collection(ROOM).keys()), []
    while chunk := list(itertools.islice(rows, 4)):
        chunks.append(chunk)
    assert (list(map(len, chunks)), rows.cursor) == ([4, 4, 2], "")
    empty = db.collection(ROOM).keys(limit=0)
    assert list(empty) == list(empty) == []


def test_a_view_continues_a_listing_after_a_key_that_is_not_text(db, cluster):
    for node in cluster.nodes:
        node.on_list = lambda requested: page_of(requested, [b"a", b"b\xff", b"c"])
    listing = db.collection(ROOM).as_text().keys()
    assert next(listing) == "a"
    with pytest.raises(kvclient.DecodeError) as raised:
        next(listing)
    assert (raised.value.key, list(listing)) == (b"b\xff", ["c"])

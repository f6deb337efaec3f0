"""`page` behaves the same on scans, collections, views and the queries of a table."""

import asyncio
import re
from contextlib import suppress
from itertools import permutations

import pytest

from kvclient import InvalidRequest, Page
from kvclient._calls import page_tokens
from kvclient.bounds import KEY_BYTES, PAGE_ITEMS
from kvproto.formats.parts import PART_BYTES
from tests.support.clients.either import both_clients, done, opened, pages_of, rows_of
from tests.support.clients.tables import BY_TAG, ids, post, posts_of

NAMES = [f"k{number}" for number in range(6)]
LISTINGS = {
    "keys": lambda db: db.keys("k"),
    "items": lambda db: db.items("k"),
    "rows": lambda db: db.rows("k"),
    "key_types": lambda db: db.key_types("typed"),
    "collections": lambda db: db.collections("c"),
    "collection_rows": lambda db: db.collection_rows("pair"),
    "view": lambda db: db.as_json().items("k"),
    "range": lambda db: db.collection("room").range("k0", "k6"),
    "reverse range": lambda db: db.collection("room").range(prefix="k", reverse=True),
    "collection view": lambda db: db.collection("room").as_json().keys(prefix="k"),
    "table": lambda db: posts_of(db).items(),
    "query": lambda db: posts_of(db).find(tag="a"),
    "reverse query": lambda db: posts_of(db).find(tag="a", start=0, end=3, reverse=True),
}
"""Each of these has six rows."""


@pytest.fixture(scope="module")
def db(trio):
    with trio.client(timeout=30) as client:
        for space in client, client.collection("room"):
            space.put_many(dict.fromkeys(["a", *NAMES, "k6", "z"], b"1"))
            space.delete("k6")
        for number, name in enumerate(NAMES):
            client.collection(f"c{number}").put(name, b"1")
            client.collection(f"pair{number // 2}").put(name, b"1")
            client.hash(f"typed{number}").put(name, b"1")
        posts_of(client).put_many((x, post("ab", at // 2)) for at, x in enumerate(NAMES))
        yield client


@both_clients
@pytest.mark.parametrize(
    "size",
    [3, *(pytest.param(x, marks=[pytest.mark.slow, pytest.mark.long]) for x in (1, 4, 6))],
)
@pytest.mark.usefixtures("db")
async def test_pages_have_the_rows_of_a_loop_and_the_last_has_no_token(trio, client_class, size):
    async with opened(client_class, trio.seeds) as db:
        for name, listing in LISTINGS.items():
            rows, pages = await rows_of(listing(db)), await pages_of(listing(db), size)
            assert len(rows) == 6, name
            assert [x.items for x in pages] == [rows[at : at + size] for at in range(0, 6, size)], (
                name
            )
            assert all(re.fullmatch(r"[\w-]+", x.next, re.ASCII) for x in pages[:-1]), name
            assert (await done(listing(db).page(size, after=""))).items == rows[:size], name


def test_a_listing_without_rows_has_one_empty_page(db):
    room = db.collection("room")
    empty = db.keys("none"), room.range("x", "b"), room.range(end=""), posts_of(db).find(tag="x")
    assert [each.page(3) for each in empty] == [Page([], None)] * 4


def test_a_page_does_not_move_its_listing_and_an_empty_cursor_still_means_finished(db):
    listing = db.collection("room").keys(prefix="k")
    assert next(listing) == b"k0"
    assert listing.page(2).items == [b"k0", b"k1"]
    assert next(listing) == b"k1"
    assert [*db.keys(cursor="")] == []


@pytest.mark.parametrize("option", [{"cursor": ""}, {"limit": 3}])
def test_a_page_of_a_listing_with_a_cursor_or_a_limit_is_refused(db, option):
    with pytest.raises(InvalidRequest):
        db.collection("room").range(**option).page(2)


@pytest.mark.parametrize("name", ["keys", "range", "query"])
def test_invalid_sizes_and_damaged_tokens_raise(db, name):
    listing = LISTINGS[name](db)
    token = listing.page(2).next
    for after in "x", "é", " ", token[:-2], token + "A", token.swapcase(), db.keys().cursor:
        with pytest.raises(InvalidRequest):
            listing.page(2, after=after)
    for size in 0, -1, PAGE_ITEMS + 1:
        with pytest.raises(InvalidRequest):
            listing.page(size)
    for size, options in ("2", {}), (True, {}), (2, {"after": 0}), (2, {"cursor": token}):
        with pytest.raises(TypeError):
            listing.page(size, **options)


def test_the_token_of_another_listing_raises(db):
    names = "keys", "collections", "collection_rows", "range", "reverse range", "table", "query"
    listings = [LISTINGS[name](db) for name in (*names, "reverse query")]
    listings += [db.keys(), db.collections(), db.collection_rows(), posts_of(db).find(tag="b")]
    tokens = [(each, each.page(1).next) for each in listings]
    for (listing, _), (_, token) in permutations(tokens, 2):
        with pytest.raises(InvalidRequest):
            listing.page(1, after=token)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_token_from_wider_bounds_does_not_escape_narrower_ones(db, reverse):
    room, posts = db.collection("room"), posts_of(db)
    for make, bounds in (
        (lambda **x: room.range(reverse=reverse, **x), {"start": "k2", "end": "k4"}),
        (lambda **x: posts.find(tag="a", reverse=reverse, **x), {"start": 1, "end": 2}),
    ):
        rows, inside = [*make()], [*make(**bounds)]
        for size in range(1, len(rows)):
            page = make(**bounds).page(9, after=make().page(size).next)
            assert page.items == [each for each in rows[size:] if each in inside]


def test_a_forged_token_reveals_nothing_outside_the_listing(db):
    room = db.collection("room")
    listing = room.range("k2", "k4")
    others = room.range(), db.keys(), room.range(reverse=True)
    genuine = [page_tokens.position_of(x.page(1).next, x._position.scope) for x in others]
    for position in *genuine, b"\0", b"\0\0\0\1aa", b"\xff" * 9, b"\0\0\0\0a":
        with suppress(InvalidRequest):
            page = listing.page(9, after=page_tokens.token_for(position, listing._position.scope))
            assert {*dict(page.items)} <= {b"k2", b"k3"}


@pytest.mark.slow
def test_writes_between_pages_neither_repeat_nor_skip_the_other_rows(db):
    room, posts = db.collection("moving"), db.table("moving", indexes=BY_TAG)
    room.put_many(dict.fromkeys(NAMES, b""))
    posts.put_many(dict.fromkeys(NAMES, post("a")))
    for space, listing, value in (
        (room, room.as_text().items(), b""),
        (posts, posts.find(tag="a"), post("a")),
    ):
        token = listing.page(3).next
        space.delete_many(["k2", "k3"])
        space.put("a", value)
        assert ids(listing.page(3, after=token).items) == ["k4", "k5"]


@pytest.mark.parametrize("reverse", [False, True])
def test_a_page_can_end_at_the_least_and_at_the_longest_key(db, reverse):
    most = KEY_BYTES - len("extremes")
    keys = [b"\0", b"\0\0", b"a" * most, b"b", b"\xff" * (most - 1), b"\xff" * most]
    db.collection("extremes").put_many(dict.fromkeys(keys, b""))
    pages = asyncio.run(pages_of(db.collection("extremes").keys(reverse=reverse), 1))
    assert [each.items for each in pages] == [[key] for key in sorted(keys, reverse=reverse)]


@pytest.mark.slow
def test_pages_span_the_responses_of_the_nodes(db):
    wide = db.collection("wide")
    wide.put_many((f"{number:04}", b"") for number in range(2_500))
    wide.put("1199", bytes(PART_BYTES + 1))
    for listing in wide.items, lambda: db.collection_rows("wide"):
        first = listing().page(1_200)
        second = listing().page(1_300, after=first.next)
        assert (first.items + second.items, second.next) == ([*listing()], None)

    # A continued listing gets more rows than its limit, and its cursor must not skip them.
    next(begun := wide.keys())
    assert [*(limited := wide.keys(cursor=begun.cursor, limit=2))] == [b"0001", b"0002"]
    assert next(wide.keys(cursor=limited.cursor)) == b"0003"

"""The reads, writes and queries of tables on real nodes. test_table_faults.py injects faults."""

import math
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel, Field

from kvclient import (
    DELETE,
    DecodeError,
    ExpiresAt,
    Index,
    InvalidRequest,
    PartialFailure,
    PermissionDenied,
    Right,
    Unavailable,
)
from kvclient._api.tables import query
from kvclient._api.tables.entries import MARGIN_MS
from kvclient._api.tables.store import TableStore
from kvclient.bounds import INDEX_ORDER_BYTES, INDEX_VALUES, MIB, RECORD_ID_BYTES
from kvclient.testing import Cluster
from tests.support.clients.callers import PASSWORD, client_of
from tests.support.clients.either import both_clients, done, opened, rows_of
from tests.support.clients.tables import (
    assert_indexed,
    entries,
    ids,
    leaving_stale_entries,
    post,
    posts_of,
)
from tests.support.processes.nodes import wait_for_topology

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Author(BaseModel):
    name: str = Field(alias="fullName")


class Article(BaseModel):
    author: Author | None = None
    tags: set[str] = set()
    state: str = "draft"
    at: datetime | None = None
    price: Decimal = Decimal(0)
    token: UUID = UUID(int=0)


def articles_of(db):
    indexes = {
        "author": Index("author.name"),
        "tag": Index("tags", order="at"),
        "state": Index("state", order="price"),
        "token": Index("token"),
    }
    return db.table("articles", Article, indexes=indexes)


@pytest.fixture(scope="module")
def kit():
    with Cluster(3, links=False) as started:
        yield started


@pytest.fixture
def db(kit):
    kit.empty()
    with kit.client(timeout=30) as client:
        yield client


@both_clients
async def test_records_are_ordinary_values_that_queries_follow_through_writes(
    kit, db, client_class
):
    async def found(tag):
        return ids(await rows_of(posts.find(tag=tag)))

    async with opened(client_class, kit.seeds) as client:
        posts = posts_of(client)
        await done(posts.put("1", post("ab", 10)))
        await done(posts.put_many({"2": post("aa", 9), "3": post(""), "4": {"tags": "b"}}))
        assert (await found("a"), await found("b")) == (["2", "1"], ["4", "1"])
        assert db.as_json().get("posts:1") == await done(posts.get("1")) == post("ab", 10)
        assert await done(posts.get_many(["0", "3"])) == [None, post("")]

        assert await done(posts.modify("1", lambda old: old | post("ac", -1))) == post("ac", -1)
        assert await done(posts.modify("4", lambda _: DELETE)) is None
        assert len(entries(db)) == 3
        assert [await found(tag) for tag in "abc"] == [["1", "2"], [], ["1"]]
        assert sorted(ids(await rows_of(posts.items()))) == ["1", "2", "3"]

        await done(posts.delete("1"))
        await done(posts.delete("1"))
        await done(posts.delete_many(["2", "3", "absent"]))
        assert [*db.collections()] == [b"posts:_table"]
        assert [*db.keys()] == await found("a") == []


def test_a_model_decides_the_order_and_the_names_of_its_fields(db):
    articles, tokyo = articles_of(db), timezone(timedelta(hours=9))
    early = Article(tags={"x"}, at=(NOON - timedelta(hours=1)).astimezone(tokyo), price=Decimal(10))
    late = Article(tags={"x"}, at=NOON, price=Decimal("9.50"), author=Author(fullName="Ann"))
    articles.put_many(
        {"early": early, "late": late, "never": Article(tags={"x"}, token=UUID(int=7))}
    )

    assert ids(articles.find(tag="x")) == ["never", "early", "late"]
    assert ids(articles.find(tag="x", end=NOON)) == ["early"]
    assert ids(articles.find(tag="x", start=early.at, reverse=True)) == ["late", "early"]
    assert ids(articles.find(state="draft", start=9.5)) == ["late", "early"]
    assert ids(articles.find(tag="x", start=late.at, end=early.at, reverse=True)) == []
    assert ids(articles.find(token=UUID(int=7))) == ["never"]
    assert [*articles.find(author="Ann")] == [("late", late)]
    with pytest.raises(TypeError):
        articles.find(tag="x", start=NOON.replace(tzinfo=None)).page(1)

    # A handle without the model follows the stored aliases and defaults.
    db.table("articles").put("raw", {"author": {"fullName": "Ann"}, "price": "-1"})
    assert ids(articles.find(author="Ann")) == ["late", "raw"]
    assert ids(articles.find(state="draft", end=0)) == ["raw"]


@pytest.mark.slow
def test_any_text_can_be_an_id_or_a_value(db):
    texts = ["\0", "\0\0", "\0\1", "_table", "_index:", "a", "a\0", "a:b", "é", "😀" * 200]
    table = db.table("texts", indexes={"v": Index("v"), "all": Index("all", order="v")})
    table.put_many({each: {"v": each, "all": True} for each in texts})
    assert [ids(table.find(v=each)) for each in texts] == [[each] for each in texts]
    assert ids(table.find(all=True)) == sorted(texts)
    assert ids(table.find(all=1)) == []
    assert ids(table.find(all=True, start="a", end="a\0")) == ["a"]


@pytest.mark.slow
def test_a_loop_passes_many_stale_entries_and_meets_no_record_twice_while_it_moves_them(db):
    posts, names = posts_of(db), [f"{number:03}" for number in range(140)]
    posts.put_many(dict.fromkeys(names, post("")))
    posts.put_many(dict.fromkeys(names, post("a")))
    with leaving_stale_entries():
        posts.put_many(dict.fromkeys(names[:100], post("")))
    seen = []
    for record_id, _ in posts.find(tag="a"):
        seen.append(record_id)
        posts.put(record_id, post("a", 2))
    assert seen == names[100:]
    assert len(entries(db)) == 40


@pytest.fixture
def confirmed(monkeypatch):
    """Provide the ids of the records that blocking clients read linearizably."""

    def noted(self, record_ids, until):
        found.extend(record_ids)
        return latest(self, record_ids, until)

    found, latest = [], TableStore.latest
    monkeypatch.setattr(TableStore, "latest", noted)
    return found


@pytest.mark.slow
def test_a_query_cleans_up_a_bounded_number_of_entries_and_survives_a_failed_cleanup(
    db, confirmed, monkeypatch
):
    posts, names = posts_of(db), [*"abcdefghijk"]
    posts.put_many(dict.fromkeys(names, post("a")))
    db.delete_many(f"posts:{each}" for each in names[:-1])
    monkeypatch.setattr(query, "_MOST_CONFIRMED", 4)
    assert ids(posts.find(tag="a").page(1).items) == ["k"]
    assert (len(confirmed), len(entries(db))) == (4, 7)
    monkeypatch.setattr(TableStore, "latest", lambda _, own, __: [Unavailable("down")] * len(own))
    assert ids(posts.find(tag="a")) == ["k"]


# ---- TTLs ----


@pytest.mark.slow
def test_the_entries_of_expired_records_cost_no_linearizable_read(kit, db, confirmed):
    posts = posts_of(db)
    posts.put_many([*((str(each), post("a"), 10) for each in range(20)), ("z", post("a"))])
    kit.advance(20)
    assert (ids(posts.find(tag="a")), confirmed, len(entries(db))) == (["z"], [], 1)


@pytest.mark.slow
def test_a_renewed_record_keeps_its_entry_if_a_query_sees_a_delete_that_fails(kit, db, monkeypatch):
    posts = posts_of(db)
    posts.put("1", post("a"), ttl=10)
    posts.touch("1", ttl=60)
    kit.advance(20)
    with monkeypatch.context() as patch:
        patch.setattr(TableStore, "values", lambda *_: [(None, 0)])
        posts.find(tag="a").page(1)
    assert ids(posts.find(tag="a")) == ["1"]


@pytest.mark.slow
@pytest.mark.parametrize("default", [None, 5_000])
def test_entries_expire_shortly_after_their_record_however_its_ttl_is_set(kit, db, default):
    db.create_keyspace(name := f"ttl{default}", ttl=default)
    wait_for_topology(db)
    posts = posts_of(space := db.keyspace(name))
    at = ExpiresAt(round(1_000 * (kit.time() + 7_000)))
    for write, ttl in (
        (lambda: posts.put("1", post("ab")), default or math.inf),
        (lambda: posts.put("1", post("ab"), ttl=1_000), 1_000),
        (lambda: posts.put("1", post("ac"), ttl=9, keep_ttl=True), 1_000),
        (lambda: posts.modify("1", lambda _: post("ad")), 1_000),
        (lambda: posts.modify("1", lambda _: post("ab"), ttl=timedelta(seconds=3_000)), 3_000),
        (lambda: posts.put("1", post("ab"), ttl=math.inf), math.inf),
        (lambda: posts.put("1", post("ab"), ttl=at), 7_000),
        (lambda: posts.put_many([("1", post("ab"), 2_000)], ttl=9), 2_000),
        (lambda: posts.put_many({"1": post("ab")}, ttl=4_000), 4_000),
        (
            lambda: posts.delete("1") and posts.modify("1", lambda _: post("ab")),
            default or math.inf,
        ),
    ):
        write()
        assert posts.ttl("1") == pytest.approx(ttl, abs=60)
        assert len(entries(space)) == 2
        own, lists = (
            space.get_latest("posts:1").expires_ms,
            space.collection_rows("posts:_entries:"),
        )
        for _, row in [*space.collection_rows("posts:_index:"), *lists]:
            assert own < row.expires_ms < own + 2 * MARGIN_MS if own else row.expires_ms == 0
    assert space.collection("posts:_table").ttl("indexes") == math.inf


@pytest.mark.slow
def test_a_renewed_record_is_found_until_it_expires_and_then_leaves_nothing(kit, db):
    posts = posts_of(db)
    posts.put_many(dict.fromkeys("12", post("a")), ttl=100)
    posts.put("2", post("a"), ttl=1_000)
    posts.put("3", post("a"), ttl=ExpiresAt(round(1_000 * kit.time()) - 5_000))
    kit.advance(900)
    assert len(entries(db)) == 1
    assert ids(posts.find(tag="a")) == ["2"]
    kit.advance(300)
    assert [name for name, _ in db.collection_rows()] == [b"posts:_table"]


# ---- contention ----


@pytest.mark.slow
def test_writers_of_one_record_lose_nothing_and_leave_few_entries_while_a_node_dies(kit, db, seed):
    def write(number):
        rng = random.Random(seed + number)
        with kit.client(timeout=60) as client:
            for step in range(15):
                if (number, step) == (0, 5):
                    kit.kill("n2")
                tags = "a" + rng.choice("bcd")
                posts_of(client).modify("1", lambda old, tags=tags: post(tags, old["rank"] + 1))

    posts_of(db).put("1", post("a", 0))
    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(write, range(3)))
        assert len(entries(db)) < 20  # 90 were needed at some time.
        assert assert_indexed(db, "1", "abcd")["1"]["rank"] == 45
        posts_of(db).put("1", post("ab"))  # The racing writers may have left an outdated list.
        assert_indexed(db, "1", "abcd")
        assert len(entries(db)) == 2
    finally:
        kit.undo_faults()


# ---- errors and limits ----


@pytest.mark.slow
def test_a_record_that_an_index_cannot_hold_is_refused_and_changes_nothing(db):
    posts = posts_of(db)
    posts.put("1", post("a"))
    before = entries(db)
    for unfit in (
        {"tags": ["b", {}]},
        {"tags": [*range(INDEX_VALUES + 1)]},
        {"tags": "b", "rank": [1, 2]},
        {"tags": "b", "rank": "x" * (INDEX_ORDER_BYTES + 1)},
        post("b") | {"text": "x" * 2 * MIB},
    ):
        with pytest.raises(InvalidRequest):
            posts.put("1", unfit)
        with pytest.raises(PartialFailure) as failure:
            posts.put_many({"1": unfit, "2": post("")})
        assert failure.value.results["2"] is None
        assert isinstance(failure.value.results["1"], InvalidRequest)
        assert (posts.get("1"), entries(db)) == (post("a"), before)
    with pytest.raises(InvalidRequest):
        posts.modify("1", lambda _: post("b") | {"text": "x" * 41 * MIB})
    assert entries(db) == before


@pytest.mark.slow
def test_records_at_the_limits_are_found(db):
    posts, name, order = posts_of(db), "i" * RECORD_ID_BYTES, "o" * INDEX_ORDER_BYTES
    records = {
        name: {"tags": ["a", "v" * 10_000], "rank": order},
        "large": post("a") | {"text": "x" * (MIB - 1_000)},
        "wide": {"tags": ["a", *range(INDEX_VALUES - 1)]},
    }
    posts.put_many(records)
    first = posts.find(tag="a", reverse=True).page(1)
    rest = posts.find(tag="a", reverse=True).page(2, after=first.next)
    assert first.items + rest.items == [*records.items()]
    assert ids(posts.find(tag="v" * 10_000, start=order)) == [name]
    posts.delete_many(records)
    assert entries(db) == []


@pytest.mark.slow
def test_writes_that_bypass_the_table_never_yield_a_record_that_does_not_match(db):
    posts = posts_of(db)
    posts.put_many(dict.fromkeys("123456", post("a")))
    db.put_many({"posts:1": b'{"tags": "b"}', "posts:2": b"\xff"})
    db.delete_many(["posts:3", "posts:4", "posts:5"])
    db.hash("posts:4").put("tags", b"a")
    db.incr("posts:5")
    assert ids(posts.find(tag="a")) == ["6"]
    with pytest.raises(DecodeError):
        posts.get("2")
    posts.put_many(dict.fromkeys("123", post("a")))
    assert ids(posts.find(tag="a")) == ["1", "2", "3", "6"]


@pytest.mark.slow
def test_a_table_with_an_index_is_refused_in_a_keyspace_that_evicts(db):
    db.create_keyspace("cache", max_bytes=64 * MIB, evict="lru")
    with pytest.raises(InvalidRequest):
        posts_of(db.keyspace("cache")).put("1", post("a"))
    assert db.keyspace("cache").get("posts:1") is None


@pytest.mark.slow
def test_one_prefix_grants_a_table_and_a_reader_needs_no_write_right(secured):
    read, write = (Right(each, "default", "posts:") for each in ("read", "write"))
    with secured.client(timeout=30) as db:
        db.create_user("writer", password=PASSWORD, rights=[read, write])
        db.create_user("reader", password=PASSWORD, rights=[read])
        wait_for_topology(db)
    with client_of(secured, "writer", 30) as writer, client_of(secured, "reader", 30) as reader:
        assert ids(posts_of(reader).find(tag="a")) == []
        posts_of(writer).put_many({"1": post("a"), "2": post("")})
        with leaving_stale_entries():
            posts_of(writer).put("2", post("a"))
            posts_of(writer).put("2", post("b"))
        assert ids(posts_of(reader).find(tag="a")) == ["1"]
        with pytest.raises(PermissionDenied):
            posts_of(reader).put("1", post("b"))
        with pytest.raises(PermissionDenied):
            articles_of(writer).put("1", Article())
        assert posts_of(writer).build_indexes().removed == 1

"""Adding, changing, repairing and dropping the indexes of a table that has records."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from kvclient import Index, IndexIncomplete, InvalidRequest, PartialFailure
from kvclient._api.tables import build, indexer, repair
from kvclient.bounds import INDEX_VALUES, MIB
from kvclient.testing import Cluster
from tests.support.clients.either import both_clients, done, opened, rows_of
from tests.support.clients.tables import (
    assert_indexed,
    entries,
    ids,
    leaving_stale_entries,
    post,
    posts_of,
    shorten_interval,
    traces,
)
from tests.support.processes.commands import run
from tests.support.processes.nodes import wait_for_topology

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def kit():
    with Cluster(3, links=False) as started:
        yield started


@pytest.fixture
def db(kit, monkeypatch):
    shorten_interval(monkeypatch)
    kit.empty()
    with kit.client(timeout=30) as client:
        yield client


@pytest.fixture
def old(kit, db):
    """Provide the client of a process that runs an older version of the program."""
    with kit.client(timeout=30) as client:
        yield client


@both_clients
async def test_a_new_index_raises_until_a_build_has_indexed_the_records(kit, db, client_class):
    db.as_json().put_many({"posts:1": post("a", 2), "posts:2": post(""), "posts:text": "a"})
    db.as_json().put("posts:3", post("a"), ttl=1_000)
    db.hash("posts:hash").put("tags", b"a")
    rows, seen = [*db.items("posts:3")], []
    async with opened(client_class, kit.seeds) as client:
        posts = posts_of(client)
        await done(posts.put("4", post("a", 3)))
        with pytest.raises(IndexIncomplete):
            await rows_of(posts.find(tag="a"))
        totals = await done(posts.build_indexes(watch=seen.append))
        assert ids(await rows_of(posts.find(tag="a"))) == ["3", "1", "4"]
        assert (totals.records, totals.indexed, totals.removed, totals.cursor) == (4, 2, 0, "")
        assert seen[-1].records == 4
        assert (await done(posts.build_indexes())).indexed == 0
    assert [*db.items("posts:3")] == rows
    assert 900 < db.ttl("posts:3") <= 1_000


def test_an_interrupted_build_continues_at_each_of_its_cursors(db, monkeypatch):
    class Interrupted(Exception):
        pass

    def interrupt(progress):
        steps.append(progress)
        raise Interrupted

    monkeypatch.setattr(build, "BATCH_RECORDS", 5)
    names, posts, steps = [*"0123456789ab"], posts_of(db), []
    db.table("posts").put_many(dict.fromkeys(names, post("a")))
    for _ in range(9):  # There are three batches each of records, entries and lists.
        with pytest.raises(Interrupted):
            posts.build_indexes(watch=interrupt, cursor=steps[-1].cursor if steps else None)
        if len(steps) <= 3:
            with pytest.raises(IndexIncomplete):
                posts.find(tag="a").page(1)
    assert posts.build_indexes(cursor=steps[-1].cursor).cursor == ""
    assert sum(each.records for each in steps) == 12
    assert ids(posts.find(tag="a")) == names
    with pytest.raises(InvalidRequest):
        db.table("posts", indexes={"rank": Index("rank")}).build_indexes(cursor=steps[0].cursor)


def test_a_build_beside_writers_that_lack_the_index_misses_no_record(db, old):
    def write():
        for rank in range(100_000):
            unaware.put(names[rank % 40], post("abc"[rank % 3], rank))
            unaware.delete(names[7 * rank % 40])
            if is_built.is_set():
                return

    names, unaware, is_built = [*map(str, range(40))], old.table("posts"), threading.Event()
    unaware.put_many(dict.fromkeys(names, post("a")))
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write)
        try:
            posts_of(db).build_indexes()
        finally:
            is_built.set()
        writer.result()
    assert_indexed(db, names, "abc")


def test_a_write_that_a_whole_build_overtakes_indexes_its_record_itself(db, old, monkeypatch):
    def stage_and_pause(self, attempts, until):
        monkeypatch.setattr(indexer.Indexer, "stage", stage)
        stage(self, attempts, until)
        posts_of(db).build_indexes()

    stage = indexer.Indexer.stage
    monkeypatch.setattr(indexer.Indexer, "stage", stage_and_pause)
    old.table("posts").put("1", post("a"))
    assert ids(posts_of(db).find(tag="a")) == ["1"]


def test_an_old_program_maintains_an_index_on_a_field_that_its_model_lacks(db, old):
    @dataclass
    class Before:
        rank: int

    @dataclass
    class After:
        rank: int
        state: str = "new"

    before = old.table("posts", Before)
    after = db.table("posts", After, indexes={"state": Index("state", order="rank")})
    before.put("1", Before(1))
    after.build_indexes()
    after.put("2", After(2, "done"))
    before.put("3", Before(0))
    before.modify("2", lambda _: Before(5))
    assert ids(after.find(state="new")) == ["3", "1"]
    assert [*after.find(state="done", start=5)] == [("2", After(5, "done"))]


def test_a_new_type_of_a_field_fails_neither_version_of_the_program(db, old):
    @dataclass
    class Before:
        code: int

    @dataclass
    class After:
        code: str

    indexes = {"code": Index("code")}
    before, after = old.table("t", Before, indexes=indexes), db.table("t", After, indexes=indexes)
    before.put("1", Before(1))
    after.put("1", After("one"))
    after.build_indexes()
    before.put("2", Before(2))
    assert (ids(before.find(code=2)), ids(after.find(code="one"))) == (["2"], ["1"])
    with pytest.raises(
        InvalidRequest
    ):  # A query could name these values, so they are not left out.
        db.table("t").put("3", {"code": [*range(INDEX_VALUES + 1)]})


def test_a_changed_index_is_built_beside_the_old_one_until_that_is_dropped(db, old):
    before, after = posts_of(old), db.table("posts", indexes={"tag": Index("tags")})
    before.put("1", post("a", 2))
    with pytest.raises(IndexIncomplete):
        after.find(tag="a").page(1)
    after.build_indexes()
    after.put("2", post("a", 1))
    assert (ids(before.find(tag="a")), ids(after.find(tag="a"))) == (["2", "1"], ["1", "2"])

    assert after.drop_unused_indexes() == ["tag"]
    after.put("3", post("a", 0))
    assert len(entries(db)) == 3
    assert after.drop_unused_indexes() == []
    with pytest.raises(IndexIncomplete):
        before.find(tag="a").page(1)
    before.build_indexes()
    assert ids(before.find(tag="a")) == ["3", "2", "1"]


def test_a_build_names_the_records_that_it_cannot_index_and_stays_incomplete(db):
    large = post("a") | {"text": "x" * (MIB - 1_000)}
    db.as_json().put_many({"posts:1": post("a"), "posts:bad": {"tags": {}}, "posts:large": large})
    posts = posts_of(db)
    with pytest.raises(PartialFailure) as failure:
        posts.build_indexes()
    assert {*failure.value.errors} == {"bad"}
    with pytest.raises(IndexIncomplete):
        posts.find(tag="a").page(1)
    posts.put("bad", post("a"))
    posts.build_indexes()
    assert ids(posts.find(tag="a")) == ["1", "bad", "large"]


TOO_LONG = {"tags": "a", "title": "too long for an order" * 100}
BY_TITLE = {"title": Index("tags", order="title")}


def test_a_failed_build_fails_neither_the_writes_nor_the_builds_of_other_programs(db, old):
    posts, bad = posts_of(old), db.table("posts", indexes=BY_TITLE)
    posts.put("1", TOO_LONG)
    with pytest.raises(PartialFailure):
        bad.build_indexes()
    posts.put("2", TOO_LONG)
    posts.put_many({"3": TOO_LONG})
    with pytest.raises(InvalidRequest):
        bad.put("4", TOO_LONG)
    corrected = db.table("posts", indexes={"title": Index("tags")})
    corrected.build_indexes()
    assert ids(corrected.find(title="a")) == ids(posts.find(tag="a")) == ["1", "2", "3"]
    with pytest.raises(IndexIncomplete):
        bad.find(title="a").page(1)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_build_does_not_complete_after_a_write_that_its_index_cannot_hold(db, old, is_resumed):
    def write_behind_the_scan(progress):
        if not cursors:
            cursors.append(progress.cursor)
            posts_of(old).put("2", TOO_LONG)
            assert not is_resumed

    new, cursors = db.table("posts", indexes=BY_TITLE), []
    posts_of(old).put("1", post("a"))
    if is_resumed:
        with pytest.raises(AssertionError):
            new.build_indexes(watch=write_behind_the_scan)
    with pytest.raises(PartialFailure) as failure:
        new.build_indexes(watch=write_behind_the_scan, cursor=cursors[0] if cursors else None)
    assert {*failure.value.errors} == {"2"}
    with pytest.raises(IndexIncomplete):
        new.find(title="a").page(1)

    posts_of(old).delete("2")
    new.build_indexes()
    with pytest.raises(InvalidRequest):
        posts_of(old).put("2", TOO_LONG)


def test_an_unfit_write_that_a_whole_build_overtakes_makes_the_index_incomplete(
    db, old, monkeypatch
):
    def stage_and_pause(self, attempts, until):
        monkeypatch.setattr(indexer.Indexer, "stage", stage)
        stage(self, attempts, until)
        new.build_indexes()

    new, stage = db.table("posts", indexes=BY_TITLE), indexer.Indexer.stage
    monkeypatch.setattr(indexer.Indexer, "stage", stage_and_pause)
    posts_of(old).put("1", TOO_LONG)
    with pytest.raises(IndexIncomplete):
        old.table("posts", indexes=BY_TITLE).find(title="a").page(1)


def test_a_delete_removes_the_entries_of_a_build_that_was_interrupted(db, monkeypatch):
    def stage_and_crash(*arguments):
        stage(*arguments)
        raise KeyboardInterrupt

    db.table("posts").put("1", post("a"))
    stage = indexer.Indexer.stage
    with monkeypatch.context() as patch:
        patch.setattr(indexer.Indexer, "stage", stage_and_crash)
        with pytest.raises(KeyboardInterrupt):
            posts_of(db).build_indexes()
    assert len(entries(db)) == 1
    posts_of(db).delete("1")
    assert traces(db) == []


def test_a_build_repairs_lost_entries_and_removes_all_that_is_stale(db):
    posts = posts_of(db)
    posts.put("lost", post("a"))
    ((collection, key),) = entries(db)
    db.collection(collection).delete(key)
    for tags in "", "b":
        posts.put_many(dict.fromkeys(["bypassed", "deleted", "stale"], post(tags)))
    db.put("posts:bypassed", json.dumps(post("a")).encode())
    db.delete("posts:deleted")
    with leaving_stale_entries():
        posts.put("stale", post("a"))
    posts.build_indexes()
    assert len(entries(db)) == 3
    assert ids(posts.find(tag="a")) == ["bypassed", "lost", "stale"]
    assert len([*db.collection_rows("posts:_entries:")]) == 3


def test_a_build_repairs_a_lost_entry_that_a_concurrent_write_inherits(db, old, monkeypatch):
    def overtaken(*arguments, **options):
        posts_of(old).put("1", post("ab"))
        return attempt_batch(*arguments, **options)

    posts_of(db).put("1", post("a"))
    ((collection, key),) = entries(db)
    db.collection(collection).delete(key)
    attempt_batch = repair.attempt_batch
    monkeypatch.setattr(repair, "attempt_batch", overtaken)
    posts_of(db).build_indexes()
    assert len(entries(db)) == 2
    assert assert_indexed(db, "1", "ab") == {"1": post("ab")}


def test_a_handle_starts_again_after_its_keyspace_was_flushed_or_dropped(kit):
    def drop():
        db.drop_keyspace("brief")
        db.create_keyspace("brief")

    with kit.client(timeout=30) as db:
        db.create_keyspace("brief")
        posts = posts_of(db.keyspace("brief"))
        posts.put("0", post("a"))
        for name, wipe in ("1", kit.empty), ("2", drop):
            wipe()
            wait_for_topology(db)
            posts.put(name, post("a"))
            with kit.client(timeout=30) as new:
                assert ids(posts_of(new.keyspace("brief")).find(tag="a")) == [name]
        db.drop_keyspace("brief")


@pytest.mark.parametrize("tool", ["export", "backup"])
def test_a_copy_of_a_table_can_be_queried_built_and_written(kit, db, tmp_path, tool):
    posts_of(db).put_many([("1", post("ab")), ("2", post("a", 0), 1_000)])
    db.create_keyspace(tool)
    wait_for_topology(db)
    if tool == "export":
        run(kit, "export", "posts:", "--out", file := tmp_path / "posts.jsonl")
        run(kit, "import", "--keyspace", tool, file)
    else:
        run(kit, "backup", tmp_path, "--keyspace", "default")
        run(
            kit,
            "restore",
            tmp_path,
            "--snapshot",
            "latest",
            "--keyspace",
            "default",
            "--into",
            tool,
        )
    posts = posts_of(copy := db.keyspace(tool))
    assert len(assert_indexed(copy, "12", "ab")) == 2
    posts.build_indexes()
    posts.put("1", post("bc"))
    assert len(assert_indexed(copy, "12", "abc")) == 2
    assert posts.ttl("2") <= 1_000
    db.drop_keyspace(tool)


@dataclass
class Named:
    name: str


@dataclass
class Folded:
    name: str
    folded: str = ""
    groups: list[str] = field(default_factory=lambda: ["all"])

    def __post_init__(self):
        self.folded = self.name.casefold()


def test_a_build_stores_the_fields_that_the_model_computes(db):
    old = db.table("users", Named)
    old.put("1", Named("Ada"))
    new = db.table("users", Folded, indexes={"name": Index("folded"), "group": Index("groups")})
    assert new.build_indexes().indexed == 1
    assert [*new.find(name="ada")] == [*new.find(group="all")] == [("1", Folded("Ada"))]
    assert [*new.find(name="")] == []

    old.modify("1", lambda _: Named("Zed"))
    assert [*new.find(name="ada")] == []
    assert new.build_indexes(rewrite=True).indexed == 1
    assert [*new.find(name="zed")] == [("1", Folded("Zed"))]
    assert new.build_indexes().indexed == 0


def test_a_query_declares_no_index_that_the_writers_would_have_to_maintain(db):
    old = db.table("posts")
    old.put("1", {"title": "short"})
    with pytest.raises(IndexIncomplete):
        db.table("posts", indexes={"title": Index("title", order="title")}).find(title="a").page(1)
    old.put("2", {"title": "too long for an order" * 100})


def test_a_handle_that_names_no_indexes_drops_none(db):
    posts = db.table("posts", indexes={"tag": Index("tag")})
    posts.put("1", {"tag": "a"})
    with pytest.raises(InvalidRequest):
        db.table("posts").drop_unused_indexes()
    assert [*posts.find(tag="a")] == [("1", {"tag": "a"})]


def test_touch_keeps_a_record_in_its_indexes_and_delete_reports_it(kit, db):
    posts = db.table("posts", indexes={"tag": Index("tag")})
    posts.put("1", {"tag": "a"}, ttl=60)
    assert [posts.touch(each, ttl=3600) for each in "12"] == [True, False]
    kit.advance(600)
    assert [*posts.find(tag="a")] == [("1", {"tag": "a"})]
    assert [posts.delete("1"), posts.delete("1")] == [True, False]


def test_index_entries_take_no_room_in_the_session(db):
    session = db.start_session()
    posts = session.table("posts", indexes={"tag": Index("tags")})
    posts.put("1", {"tags": ["a"]})
    size = len(session.session.export())
    posts.put("1", {"tags": [*range(200)]})
    assert len(session.session.export()) < size + 100

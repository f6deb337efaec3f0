"""The three promises of a table hold through every failed call, crash and race.

1. Once a write has returned, every query finds the record under each of its values.
2. No query returns a record that does not match.
3. No query returns a record twice in a page.

The last test plants mistakes in the client, and requires that the scenarios find them.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

from kvclient import DELETE, KVError, PartialFailure, Uncertain
from kvclient._api.tables import indexer, nominees, query
from kvclient._api.tables.entries import EntryPlan, WriteId, parse_entries, removable
from kvclient.testing import Cluster
from kvclient.testing.call_faults.crashes import Crash
from tests.support.clients.tables import (
    assert_indexed,
    checked_page,
    entries,
    leaving_stale_entries,
    post,
    posts_of,
    traces,
)
from tests.support.tiers import long_except

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error::RuntimeWarning")]


@pytest.fixture(scope="module")
def app():
    """Provide two processes' handles, which outlive the rounds as those of a module do."""
    kit = Cluster(1, links=False, settings="[limits]\nheartbeat_ms = 50\n")  # for a fast `advance`
    with kit, kit.client(timeout=30) as db, kit.client(timeout=30) as second:
        yield SimpleNamespace(kit=kit, db=db, posts=posts_of(db), other=posts_of(second))


def rounds(app, *, races=True):
    return closing(app.kit.each_fault(crashes=True, races=races))


def at_once(fault, *callers):
    """Run each caller in a thread of the fault's block. Return whether each has returned."""
    calls = []
    with fault, ThreadPoolExecutor() as threads:
        calls += [threads.submit(each) for each in callers]
    for error in (call.exception() for call in calls):
        if error and not isinstance(error, KVError | Crash):
            raise error
    return [call.exception() is None for call in calls]


# ---- one writer ----


def declare_and_create(posts):
    posts._indexer.catalog.read(None)  # Within `put`, the kit would leave these requests alone.
    posts.put("1", post("ab"))


WRITES = {
    "first use": (None, post("ab"), declare_and_create),
    "new values": (post("ab"), post("bc"), lambda posts: posts.put("1", post("bc"))),
    "new order": (post("ab"), post("ab", 2), lambda x: x.modify("1", lambda _: post("ab", 2))),
    "delete": (post("ab"), None, lambda posts: posts.delete("1")),
}  # fmt: skip


def one_write(app, name):
    before, after, write = WRITES[name]
    with rounds(app, races=False) as faults:
        for fault in faults:
            if before:
                app.posts.put("1", before)
            possible, uncertain = [before, after], None
            with fault:
                try:
                    write(app.posts)
                    possible = [after]
                except Uncertain as error:
                    possible, uncertain = [after], error
                except KVError:
                    possible = [before]
            if uncertain:
                assert_indexed(app.db, "1", "abc")
                uncertain.resolve()
            assert assert_indexed(app.db, "1", "abc").get("1") in possible
            # The next write must not rely on an entry that the failed one has left or removed.
            app.other.put("1", post("abc"))
            assert_indexed(app.db, "1", "abc")


@pytest.mark.parametrize("name", long_except(WRITES, "new values"))
def test_a_write_that_fails_or_crashes_leaves_the_index_right(app, name):
    one_write(app, name)


@pytest.mark.long
def test_a_batch_reports_the_outcome_of_each_record(app):
    old, new = {"1": post("ab"), "2": post("a", 2)}, {"1": post("bc"), "3": post("a", 0)}
    for fault in app.kit.each_fault(crashes=True):
        app.posts.put_many(old)
        results = {}
        with fault:
            try:
                app.posts.put_many(new)
                results = dict.fromkeys(new)
            except PartialFailure as failure:
                results = failure.results
        for error in results.values():
            if isinstance(error, Uncertain):
                error.resolve()
        records = assert_indexed(app.db, "123", "abc")
        for each, error in results.items():
            is_written = error is None or isinstance(error, Uncertain)
            assert records.get(each) == (new if is_written else old).get(each)


def test_resolving_twice_after_another_write_changes_nothing_more(app):
    resolved = 0
    for fault in app.kit.each_fault():
        app.posts.put("1", post("a", 0))
        try:
            with fault:
                app.posts.modify("1", lambda old: post("ab", old["rank"] + 1))
        except Uncertain as error:
            app.other.modify("1", lambda old: post("ab", old["rank"] + 10))
            first, second = error.resolve(), error.resolve()
            assert first == second
            assert assert_indexed(app.db, "1", "ab") == {"1": post("ab", 11)}
            resolved += 1
        except KVError:
            continue
    assert resolved == 2


@pytest.mark.long
def test_entries_outlive_a_record_whose_ttl_a_failed_write_may_have_changed(app):
    for fault in app.kit.each_fault(crashes=True):
        app.posts.put("1", post("a"), ttl=100)
        with fault, suppress(KVError):
            app.posts.put("1", post("a"), ttl=10_000)
        assert_indexed(app.db, "1", "a")
        expiries = [row.expires_ms for _, row in app.db.collection_rows("posts:_index:")]
        assert all(expiries)
        assert max(expiries) > app.db.get_latest("posts:1").expires_ms


# ---- deletes ----

DELETES = {
    "delete": lambda posts: posts.delete("1"),
    "modify": lambda posts: posts.modify("1", lambda _: DELETE),
    "delete_many": lambda posts: posts.delete_many(["1", "2"]),
}


@pytest.mark.parametrize("name", long_except(DELETES, "delete"))
@pytest.mark.parametrize("resolves", long_except([False, True], False))
def test_a_delete_that_succeeds_or_is_repeated_or_resolved_leaves_nothing(app, name, resolves):
    for fault in app.kit.each_fault(crashes=True):
        app.posts.put("1", post("a"))
        has_returned, error = False, None
        with fault:
            try:
                DELETES[name](app.posts)
                has_returned = True
            except KVError as caught:
                error = getattr(caught, "errors", {}).get("1", caught)
        if resolves and isinstance(error, Uncertain):
            error.resolve()
        elif not has_returned:
            DELETES[name](app.other)
        assert traces(app.db) == []


EARLIER = {
    "change": (post("a"), [post("b")]),
    "change, change": (post("a"), [post("b"), post("c")]),
    "create": (None, [post("a")]),
    "create, change": (None, [post("a"), post("b")]),
}


@pytest.mark.parametrize("name", long_except(EARLIER, "create, change"))
def test_a_delete_removes_what_an_earlier_fault_has_left(app, name):
    before, (faulty, *later) = EARLIER[name]
    for fault in app.kit.each_fault(crashes=True):
        if before:
            app.posts.put("1", before)
        has_ended = False
        with fault:
            try:
                app.posts.put("1", faulty)
                has_ended = True
            except KVError as error:
                has_ended = not isinstance(error, Uncertain)
        if not has_ended and app.db.get_latest("posts:1") is None:
            app.kit.advance(61)  # Until then, the creation could still succeed.
        for record in later:
            app.other.put("1", record)
        app.other.delete("1")
        assert traces(app.db) == []


def test_a_repeated_delete_leaves_the_entries_of_a_running_creation_alone(app, monkeypatch):
    def stage_and_pause(*arguments):
        stage(*arguments)
        assert not app.other.delete("1")

    app.kit.empty()
    stage = indexer.Indexer.stage
    monkeypatch.setattr(indexer.Indexer, "stage", stage_and_pause)
    app.posts.put("1", post("a"))
    assert assert_indexed(app.db, "1", "a") == {"1": post("a")}


# ---- races ----


def two_writers(app):
    new = post("bc"), post("ab") | {"by": "the other"}
    with rounds(app) as faults:
        for fault in faults:
            app.posts.put("1", post("ab"))
            done = at_once(
                fault, lambda: app.posts.put("1", new[0]), lambda: app.other.put("1", new[1])
            )
            assert assert_indexed(app.db, "1", "abc")["1"] in new or not any(done)


def beside_a_query(app, history, writes, *, stays=False):
    """Write while another process queries. `history` has left its stale entries behind."""

    def write(records):
        for record in records:
            app.posts.delete("1") if record is None else app.posts.put("1", record)

    def read():
        assert checked_page(app.other, "a") or not stays, "missing under a during a write"

    with rounds(app) as faults:
        for fault in faults:
            with leaving_stale_entries():
                write(history)
            has_written, *_ = at_once(fault, partial(write, writes), read) or [False]
            records = assert_indexed(app.db, "1", "ab")
            assert not has_written or records.get("1") == writes[-1]


def after_a_minute(app, history, writes):
    """Race as if a minute passed between any two calls, so that every writer is a slow one."""
    with every_write_is_old():
        beside_a_query(app, history, writes)


def every_write_is_old():
    return mock.patch("kvclient._api.tables.entries.ABANDONED_MS", -1)


A, B = post("a"), post("b")
RACES = {
    "two writers": two_writers,
    "create": partial(beside_a_query, history=[], writes=[A]),
    "A, B, A": partial(beside_a_query, history=[B, A, B], writes=[A]),
    "A, B, A with cleanup": partial(beside_a_query, history=[A], writes=[B, A]),
    "A, B, slow A": partial(after_a_minute, history=[A, B], writes=[A]),
    "create, delete, create": partial(beside_a_query, history=[A], writes=[None, A]),
    "create, delete, slow create": partial(after_a_minute, history=[A, None], writes=[A]),
    "new order": partial(beside_a_query, history=[B, A, post("a", 2)], writes=[post("a", 3)]),
    "kept value": partial(beside_a_query, history=[post("ab")], writes=[A], stays=True),
}


@pytest.mark.parametrize("name", long_except(RACES, "A, B, A"))
def test_the_promises_hold_in_a_race(app, name):
    RACES[name](app)


def test_a_writer_that_is_held_back_for_a_minute_indexes_its_record_again(app, monkeypatch):
    def stage_and_pause(*arguments):
        stage(*arguments)
        app.kit.advance(61)
        assert checked_page(app.other, "a") == entries(app.db) == []

    app.kit.empty()
    stage = indexer.Indexer.stage
    monkeypatch.setattr(indexer.Indexer, "stage", stage_and_pause)
    app.posts.put("1", A)
    assert assert_indexed(app.db, "1", "a") == {"1": A}


@pytest.mark.long
def test_queries_remove_all_that_a_failed_write_has_left_once_it_is_old(app):
    for fault in app.kit.each_fault(crashes=True):
        app.posts.put("1", post("ab"))
        with fault, suppress(KVError):
            app.posts.put("1", post("bc"))
        with every_write_is_old():
            assert_indexed(app.db, "1", "abc")
        assert len(entries(app.db)) == 2


@pytest.mark.long
def test_tasks_that_share_a_client_can_use_a_table_first_at_once(app):
    async def write_and_find(posts, record_id):
        with suppress(KVError):
            await posts.put(record_id, A)
            assert record_id in dict((await posts.find(tag="a").page(10)).items)

    async def run():
        async with app.kit.async_client(timeout=30) as db:
            posts = posts_of(db)
            async for fault in app.kit.async_each_fault(crashes=True, races=True):
                async with fault:
                    await asyncio.gather(write_and_find(posts, "1"), write_and_find(posts, "2"))
                await asyncio.to_thread(assert_indexed, app.db, "12", "a")

    asyncio.run(run())


# ---- planted mistakes ----


def cleanup_ignores_running_writes(patch):
    patch.setattr(nominees, "removable", lambda *known: removable(*known[:3], now_ms=1 << 62))


def entry_names_are_not_unique(patch):
    same = WriteId(1, 0, 0, bytes(8)).text()
    patch.setattr(WriteId, "text", lambda _: same)


def slow_writer_trusts_its_entries(patch):
    patch.setattr(EntryPlan, "is_old", lambda *_: False)


def query_trusts_the_entries(patch):
    def note(self, record_id, *read):
        real(self, record_id, *read)
        self.records[record_id].slots.update(each.slot for each in self._entries[record_id])

    real = nominees.Nominees._note
    patch.setattr(nominees.Nominees, "_note", note)


def query_returns_a_record_for_each_entry(patch):
    def matches(self, *arguments):
        name = self._sources()[0].collection
        listed = parse_entries((name, key) for key in self._store.db.collection(name))
        found = real(self, *arguments)
        return [x for x in found for entry in listed if entry.slot.record_id == x.record_id]

    real = query.Query._matches
    patch.setattr(query.Query, "_matches", matches)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "scenario", "symptom"),
    [
        (cleanup_ignores_running_writes, RACES["create"], "missing"),
        (entry_names_are_not_unique, RACES["A, B, A"], "missing"),
        (slow_writer_trusts_its_entries, RACES["A, B, slow A"], "missing"),
        (query_trusts_the_entries, partial(one_write, name="new values"), "mismatch"),
        (query_returns_a_record_for_each_entry, partial(one_write, name="new order"), "duplicate"),
    ],
)  # fmt: skip
def test_a_planted_mistake_is_found(app, monkeypatch, plant, scenario, symptom):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"{symptom} under"):
        scenario(app)

"""Listing conflicts: the open ones, then the settled ones, page by page."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.log_shares import Share
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import Event
from kvnode.core.node import Node
from kvnode.core.replica.conflict_log import encode_entry, entry_of
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.merge import prune
from kvnode.core.versions.record import encode
from kvnode.runtime.admin.conflicts import Conflicts
from kvnode.runtime.pump import Pump
from kvnode.storage.port import Position
from kvproto import kv_pb2
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.grpc_context import Aborted, FakeContext
from tests.unit.core.builders import (
    WALL_MS,
    cart,
    dot,
    generations_of_carts,
    record,
    stamp,
    tombstone,
    version,
)
from tests.unit.runtime.builders import FakePost, node, run, turns, validator


class Store:
    """An in-memory store with helpers to create and list conflicts."""

    def __init__(self, **limits: Any) -> None:
        self.engine = FaultyEngine()
        self.node: Node = node(**limits)
        self.pump: Pump | None = None
        self.conflicts = Conflicts(
            self.node, validator(self.node.topology), self.engine, self._submit
        )
        self.log = self.node.replica.conflicts
        self.log._share = Share(1 << 20)

    def _submit(self, event: Event) -> None:
        assert self.pump is not None
        self.pump.submit(event)

    def open(self, name: bytes, keyspace: str = "default", value: bytes = b"y") -> StorageKey:
        key = encode_key(keyspace, name)
        state = self.conflict(key, value)
        self.write((Family.RECORDS, key, encode(key, state)), (Family.CONFLICTS, key, b""))
        return key

    def settle(self, name: bytes, ms: int = 0, *, prunes: bool = True, value: bytes = b"y") -> None:
        key = encode_key("default", name)
        state = self.conflict(key, value)
        entry = entry_of(
            state,
            key,
            time_ms=WALL_MS + ms,
            winner=dot("a1"),
            loser=dot("b1"),
            rule="most votes: 2 to 1",
        )
        left = prune(state, (dot("b1"),)) if prunes else state
        self.write(
            (Family.CONFLICT_LOG, *encode_entry(entry)), (Family.RECORDS, key, encode(key, left))
        )
        self.log.entries += 1

    def conflict(self, key: StorageKey, value: bytes = b"y") -> Record:
        one, other = version("a1", b"x", 1, key=key), version("b1", value, 2, key=key)
        return record(one, other, votes=((1, "a1"), (2, "a1"), (3, "b1")))

    def write(self, *changes: tuple[Family, bytes, bytes]) -> None:
        batch = WriteBatch()
        for change in changes:
            batch.put(*change)
        self.engine.write(batch)

    def page(self, **request: Any) -> kv_pb2.ListConflictsResponse:
        return self.conflicts.page(kv_pb2.ListConflictsRequest(**request))

    def all(self, **request: Any) -> list[kv_pb2.Conflict]:
        found: list[kv_pb2.Conflict] = []
        after = b""
        while True:
            page = self.page(after=after, **request)
            found += page.conflicts
            if not (after := page.next):
                return found


def test_open_conflict_is_listed_with_its_votes_and_leading_version() -> None:
    store = Store()
    store.open(b"k")
    (found,) = store.all()
    assert (found.keyspace, found.key, found.settled_ms) == ("default", b"k", 0)
    assert [(one.value, one.won) for one in found.siblings] == [(b"x", True), (b"y", False)]
    assert [(vote.node, vote.sibling) for vote in found.votes] == [("n1", 0), ("n2", 0), ("n3", 1)]
    assert not found.HasField("winner")


def test_expired_sibling_is_listed_as_a_tombstone() -> None:
    store = Store()
    key = encode_key("default", b"k")
    state = record(version("a1", b"x", key=key), version("b1", b"y", key=key, expires_ms=1))
    store.write((Family.RECORDS, key, encode(key, state)), (Family.CONFLICTS, key, b""))
    (found,) = store.all()
    assert [(one.value, one.tombstone) for one in found.siblings] == [(b"x", False), (b"", True)]


def test_settled_conflict_is_listed_with_winner_loser_time_and_rule() -> None:
    store = Store()
    store.settle(b"k", 7)
    (found,) = store.all()
    assert (found.key, found.settled_ms, found.rule) == (b"k", WALL_MS + 7, "most votes: 2 to 1")
    assert [(one.value, one.won) for one in found.siblings] == [(b"y", False)]
    assert [(vote.node, vote.sibling) for vote in found.votes] == [("n3", 0)]
    winner = found.winner
    assert (winner.actor, winner.counter, winner.timestamp) == (*dot("a1"), stamp(1))
    assert (found.winner_held, winner.value) == (True, b"x")


def test_overwritten_winner_is_listed_without_its_value() -> None:
    store = Store()
    store.settle(b"k")
    key = encode_key("default", b"k")
    store.write((Family.RECORDS, key, encode(key, record(tombstone("c1", 9, key=key)))))
    (found,) = store.all()
    assert (found.winner_held, found.winner.value, found.winner.actor) == (False, b"", 1)


def test_logged_version_that_is_still_in_the_record_is_listed_only_as_open() -> None:
    store = Store()
    store.settle(b"k", prunes=False)
    store.open(b"k")
    (found,) = store.all()
    assert found.settled_ms == 0


def test_open_conflicts_come_first_and_can_be_filtered_by_state() -> None:
    store = Store()
    for name in (b"b", b"a"):
        store.settle(name, ord(name))
        store.open(b"o" + name)
    names = {
        state: [found.key for found in store.all(state=state)] for state in ("open", "settled")
    }
    assert sorted(names["open"]) == [b"oa", b"ob"]
    assert names["settled"] == [b"a", b"b"]
    assert [found.key for found in store.all()] == [*names["open"], *names["settled"]]


def test_pages_of_any_size_list_everything_once() -> None:
    store = Store()
    for number in range(7):
        store.open(b"o%d" % number)
        store.settle(b"s%d" % number, number)
    for limit in (1, 2, 3, 7, 100):
        found = [conflict.key for conflict in store.all(limit=limit)]
        assert len(found) == len(set(found)) == 14


@pytest.mark.parametrize("state", ["open", "settled"])
def test_a_page_holds_a_bounded_number_of_bytes_or_a_single_record(state: str) -> None:
    store = Store(explain_bytes=1 << 10)
    for number, size in enumerate((300, 300, 700, 2_000, 700)):
        if state == "open":
            store.open(b"%d" % number, value=bytes(size))
        else:
            store.settle(b"%d" % number, number, value=bytes(size))
    found: list[list[int]] = []
    after = b""
    while not found or after:
        page = store.page(state=state, after=after)
        found.append([max(len(one.value) for one in each.siblings) for each in page.conflicts])
        after = page.next
    assert all(len(sizes) == 1 or sum(sizes) < 1 << 10 for sizes in found)
    assert sorted(size for sizes in found for size in sizes) == [300, 300, 700, 700, 2_000]


def test_page_size_limit_includes_records_that_were_filtered_out() -> None:
    store = Store(explain_bytes=1 << 10)
    for number in range(5):
        store.open(b"%d" % number, value=bytes(700))
    page = store.page(keyspace="newest")
    assert not page.conflicts
    assert page.next
    assert store.all(keyspace="newest") == []


def test_conflicts_can_be_filtered_by_keyspace() -> None:
    store = Store()
    store.open(b"k")
    store.open(b"k", "newest")
    store.settle(b"s")
    assert [found.keyspace for found in store.all(keyspace="newest")] == ["newest"]
    assert len(store.all(keyspace="default")) == 2


def test_damage_and_unknown_keyspaces_are_left_out() -> None:
    store = Store()
    key = store.open(b"k")
    store.write((Family.RECORDS, key, b"damaged"))
    store.open(b"k", "unheard-of")
    store.settle(b"s")
    ((name, value),) = store.engine.scan(Family.CONFLICT_LOG, b"", None, 9)
    store.write((Family.CONFLICT_LOG, name, value[:-1]))
    assert store.all() == []


def test_only_the_current_generation_of_a_keyspace_is_listed() -> None:
    store = Store()
    made, dropped, again = generations_of_carts()
    for each in (made, again):
        key = cart(each, b"k%d" % each.epoch)
        state = store.conflict(key)
        store.write((Family.RECORDS, key, encode(key, state)), (Family.CONFLICTS, key, b""))
    for known, names in ((made, [b"k2"]), (dropped, []), (again, [b"k4"])):
        store.node.replica.follow(known)
        found = store.all(keyspace="carts")
        assert [(one.keyspace, one.key) for one in found] == [("carts", name) for name in names]


@pytest.mark.parametrize(
    "request_", [{"state": "closed"}, {"after": b"ok"}], ids=["state", "forged token"]
)
def test_invalid_state_or_page_token_is_rejected(request_: dict[str, Any]) -> None:
    data = kv_pb2.ListConflictsRequest(**request_).SerializeToString()
    ended: Any = FakeContext()
    with pytest.raises(Aborted) as refused:
        asyncio.run(Store().conflicts.answer(data, ended))
    assert refused.value.args[0] is grpc.StatusCode.INVALID_ARGUMENT


def test_a_request_is_answered_with_a_page() -> None:
    store = Store()
    store.open(b"k")
    ended: Any = FakeContext()
    data = asyncio.run(store.conflicts.answer(b"", ended))
    assert len(kv_pb2.ListConflictsResponse.FromString(data).conflicts) == 1


def restore(store: Store, *conflicts: kv_pb2.Conflict) -> None:
    """Restore conflicts into a store, and check that the response waits for the sync."""
    ended: Any = FakeContext()
    request = kv_pb2.RestoreConflictsRequest(conflicts=conflicts)

    async def test() -> None:
        syncs: list[Position] = []
        store.pump = pump = Pump(
            store.node,
            store.engine,
            FakePost(),
            request_sync=syncs.append,
            request_later=syncs.append,
            on_alarm=print,
            on_restored=store.conflicts.on_restored,
        )
        answer = asyncio.create_task(store.conflicts.restore(request.SerializeToString(), ended))
        await turns()
        if syncs:
            assert not answer.done(), "an answer waits for the log"
            pump.on_synced(store.engine.flush())
        pump.close()
        await answer

    run(test)


def test_restored_conflicts_are_listed_as_in_the_original_cluster() -> None:
    old, new = Store(), Store()
    old.settle(b"k", 7)
    (reported,) = old.all()
    key = encode_key("default", b"k")
    won = version("c5", b"x", 1, key=key)  # restored under a new dot, with its old timestamp
    new.write((Family.RECORDS, key, encode(key, record(won))))

    restore(new, reported)
    restore(new, reported)

    del reported.votes[:]
    assert new.all() == [reported]
    assert new.log.entries == 1
    assert new.engine.durable == new.engine.written


def test_restore_rejects_invalid_conflicts_and_a_full_disk() -> None:
    old = Store()
    old.settle(b"k")
    (reported,) = old.all()
    for name, value, why in (
        ("settled_ms", 0, "must be the time at which a conflict was resolved"),
        ("settled_ms", 1 << 60, "must be the time at which a conflict was resolved"),
        ("rule", "r" * 1_001, "rule must be at most 1,000 characters, got 1,001"),
        ("keyspace", "none", "none"),
        ("key", b"", "key must be"),
        ("siblings", [kv_pb2.Sibling(write_id=b"short")], "a write id must have 16 bytes, got 5"),
    ):
        bad = kv_pb2.Conflict()
        bad.CopyFrom(reported)
        bad.ClearField(name)
        bad.MergeFrom(kv_pb2.Conflict(**{name: value}))
        with pytest.raises(Aborted) as refused:
            restore(Store(), bad)
        code, text = refused.value.args
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert why in text
    full = Store()
    full.engine.faults.is_full = True
    with pytest.raises(Aborted) as refused:
        restore(full, reported)
    assert refused.value.args[0] is grpc.StatusCode.RESOURCE_EXHAUSTED
    full.engine.faults.is_full = False
    restore(full, reported)
    assert (full.log.entries, len(full.all())) == (1, 1)


def test_metrics_report_open_conflicts_and_the_conflict_log() -> None:
    store = Store()
    store.settle(b"k")
    figures = {name: value for _, name, _, value in store.conflicts.metrics()}
    assert figures["conflict_log_entries"] == 1
    assert figures["conflicts_open"] == figures["conflicts_settled"] == 0


def test_siblings_that_are_counted_because_they_differ_in_expiry_are_listed() -> None:
    store, key = Store(), encode_key("default", b"k")
    state = record(version("a1", b"x", key=key), version("b1", b"x", key=key, expires_ms=1 << 50))
    store.write((Family.RECORDS, key, encode(key, state)), (Family.CONFLICTS, key, b""))
    assert [found.key for found in store.all()] == [b"k"]


def test_a_loser_is_logged_without_the_votes_that_went_to_a_newer_sibling() -> None:
    votes = ((1, "a1"), (1, "b1"), (2, "a1"), (3, "b1"))
    state = record(version("a1", b"x", 1), version("b1", b"y", 2), votes=votes)
    key = encode_key("default", b"k")
    entry = entry_of(state, key, time_ms=1, winner=dot("b1"), loser=dot("a1"), rule="")
    assert [vote.owner for vote in entry.loser.votes] == [2]

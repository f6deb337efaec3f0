"""Tests of the workloads, on an in-memory store that sometimes fails."""

from __future__ import annotations

import asyncio
import random

import pytest

from kvclient import errors
from kvclient.results import Latest, Record, Sibling, WriteResult
from kvclient.testing.checks import Kind, check
from kvclient.testing.drive import READER
from kvclient.testing.history import History, Recorder
from kvclient.testing.workloads import (
    DELETED_KEYS,
    HOT_KEYS,
    KEPT,
    KEPT_KEYS,
    OPERATIONS_PER_NEW_KEY,
    SHARED_KEYS,
    STRICT_KEPT,
    WORKLOADS,
    WRITES_OF_A_KEY,
    Load,
    Pace,
    Tally,
    Worker,
    values_of,
)

pytestmark = pytest.mark.slow

FAILURES = (errors.Unavailable("no"), errors.Uncertain("late"), errors.Timeout("late"))


class Hash:
    """A hash in a `Store`."""

    def __init__(self, store, key):
        self.failing, self.fields = store.failing, store.values.setdefault(key, {})

    async def put(self, field, value):
        self.failing()
        self.fields[field] = value

    async def discard(self, field):
        self.failing()
        self.fields.pop(field, None)

    async def delete(self):
        self.failing()
        self.fields.clear()

    async def __aiter__(self):
        self.failing()
        for field in self.fields:
            yield field


class Store:
    """An unreplicated store in which every tenth operation fails without effect."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.versions: dict[str, int] = {}
        self.asked = 0

    def keyspace(self, name: str) -> Store:
        return self

    def failing(self) -> None:
        self.asked += 1
        if self.asked % 10 == 0:
            raise FAILURES[self.asked // 10 % 3]

    async def put(self, key: str, value: bytes, *, context: bytes | None = None) -> WriteResult:
        self.failing()
        assert context in (None, self.values.get(key))
        self.values[key] = value
        return WriteResult(value, ("n1",), 0)

    async def delete(self, key: str) -> WriteResult:
        self.failing()
        self.values.pop(key, None)
        return WriteResult(b"", ("n1",), 0)

    async def get_record(self, key: str) -> Record | None:
        self.failing()
        value = self.values.get(key)
        return None if value is None else Record(value, value, 0)

    def as_json(self):
        return self

    def hash(self, key):
        return Hash(self, key)

    async def get(self, key, *, merge):
        self.failing()
        return self.values.get(key)

    async def update(self, key, change, *, merge, r):
        self.values[key] = change(await self.get(key, merge=merge))
        return self.values[key]

    async def get_latest(self, key):
        self.failing()
        return Latest(self.values[key], self.versions[key], 0) if key in self.values else None

    async def put_if(self, key, value, *, exclusive, **condition):
        return await self.attempt(lambda: self.write_if(key, value, **condition))

    async def delete_if(self, key, *, exclusive, **condition):
        return await self.attempt(lambda: self.write_if(key, None, **condition))

    async def next_number(self, key):
        def add():
            self.write_if(key, b"%d" % (int(self.values.get(key, 0)) + 1))
            return int(self.values[key])

        return await self.attempt(add)

    async def attempt(self, write):
        """Run a conditional write. An uncertain one takes effect when it is resolved."""

        async def resolver(_):
            self.asked += 1
            return write()

        if (self.asked + 1) % 10:
            return await resolver(None)
        self.asked += 1
        error = errors.Uncertain("late")
        error.resolver = resolver
        raise error

    def write_if(self, key, value, *, absent=False, present=False, version=None, equals=None):
        old = self.values.get(key)
        current = 0 if old is None else self.versions[key]
        is_wrong = version not in (None, current) or equals not in (None, old)
        if is_wrong or (absent and current) or (present and not current):
            raise errors.ConditionFailed("no", version=current, value=old)
        self.values[key], self.versions[key] = value, self.asked
        if value is None:
            del self.values[key]
        return self.asked


def work(
    name: str, steps: int, *, seed: int = 0, workers: int = 2, store=None, key_prefix=""
) -> tuple[Recorder, Tally]:
    """Run steps of a workload, alternating between the workers."""
    recorder, tally, store = Recorder(), Tally(), store or Store()

    async def main() -> None:
        pace, workload = Pace(1e9), WORKLOADS[name]
        staff = [
            Worker(
                number, store, recorder, chance=random.Random(f"{seed} {number}"), pace=pace,  # type: ignore[arg-type]
                tally=tally, place=number, peers=workers,
                keyspace=Load().keyspace_of(workload), key_prefix=key_prefix,
            )
            for number in range(workers)
        ]  # fmt: skip
        for worker in staff:
            if workload.prepare is not None:
                await workload.prepare(worker)
        for number in range(steps):
            await workload.step(staff[number % workers])

    asyncio.run(main())
    return recorder, tally


@pytest.mark.parametrize("name", WORKLOADS)
def test_values_are_unique_and_failures_recorded_and_counted(name: str) -> None:
    recorder, tally = work(name, 300)
    history = recorder.history
    tokens = [op.value for op in history.ops if op.f in ("put", "put_if", "add_item")]
    assert len(set(tokens)) == len(tokens) > 0
    assert all(op.end is not None for op in history.ops)
    assert tally.done == len(history.ops)
    assert tally.failed == sum(not op.is_answered for op in history.ops) > 0


@pytest.mark.parametrize("name", WORKLOADS)
def test_same_seed_gives_the_same_operations(name: str) -> None:
    def reported(history: History) -> list[tuple[str, str, str | None]]:
        return [(op.f, op.key, op.value) for op in history.ops]

    one, same, other = (work(name, 100, seed=seed)[0].history for seed in (1, 1, 2))
    assert reported(one) == reported(same)
    assert reported(one) != reported(other)


@pytest.mark.parametrize("name", WORKLOADS)
def test_history_of_an_unreplicated_store_has_no_findings(name: str) -> None:
    recorder, _ = work(name, 300)
    assert check(recorder.history, strict=("default",)).findings == ()


@pytest.mark.parametrize("name", WORKLOADS)
def test_runs_with_different_key_prefixes_do_not_see_each_other(name):
    store = Store()
    for prefix in ("a/", "b/"):
        recorder, _ = work(name, 100, store=store, key_prefix=prefix)
        assert check(recorder.history, strict=("default",)).findings == ()
    assert {key[:2] for key in store.values} == {"a/", "b/"}


def test_cas_workload_succeeds_with_every_condition_and_replaces_its_keys():
    ops = work("cas", 2_000)[0].history.ops

    assert {(op.f, op.condition) for op in ops if op.end == "ok"} == {
        *(("put_if", each) for each in ("absent", "present", "version", "equals")),
        *(("delete_if", each) for each in ("present", "version", "equals")),
        ("get_latest", None),
        ("next_number", None),
    }
    assert {op.end for op in ops} == {"ok", "condition_failed", "uncertain", "fail"}
    assert len({op.key for op in ops}) == HOT_KEYS + len(ops) // OPERATIONS_PER_NEW_KEY > HOT_KEYS


def test_cas_workload_reveals_a_store_that_ignores_the_condition_absent():
    class Careless(Store):
        def write_if(self, key, value, *, absent=False, **condition):
            return super().write_if(key, value, **condition)

    verdict = check(work("cas", 300, store=Careless())[0].history)

    assert {finding.kind for finding in verdict.findings} == {Kind.NOT_LINEARIZABLE}


def test_a_set_puts_each_key_once() -> None:
    keys = [op.key for op in work("set", 200)[0].history.ops if op.f == "put"]
    assert len(set(keys)) == len(keys) == 200


@pytest.mark.parametrize("name", ["register", "rewrite"])
def test_a_key_has_one_writer_and_not_too_many_writes(name: str) -> None:
    steps = 5 * WRITES_OF_A_KEY if name == "rewrite" else 2 * WRITES_OF_A_KEY + 500
    writers: dict[str, set[int]] = {}
    counts: dict[str, int] = {}
    for op in work(name, steps)[0].history.ops:
        if op.f == "put":
            writers.setdefault(op.key, set()).add(op.worker)
            counts[op.key] = counts.get(op.key, 0) + 1
    assert all(len(each) == 1 for each in writers.values())
    assert max(counts.values()) <= WRITES_OF_A_KEY
    assert len(counts) > 2


def test_put_with_a_context_records_the_read_it_came_from() -> None:
    ops = work("context", 400)[0].history.ops
    by_number = {op.op: op for op in ops}
    puts = [op for op in ops if op.f == "put" and op.context is not None]
    assert puts
    for put in puts:
        assert put.context is not None
        read = by_number[put.context]
        assert (read.f, read.key, read.end, read.keyspace) == ("get", put.key, "ok", KEPT)
    first = {op.key for op in ops if op.f == "put" and op.context is None}
    assert len(first) == KEPT_KEYS


def test_rewrite_workload_deletes_and_reads() -> None:
    found = {op.f for op in work("rewrite", 100)[0].history.ops}
    assert found == {"put", "get", "delete"}


def test_loss_of_any_shared_key_is_detected_unless_it_may_have_been_deleted() -> None:
    recorder, _ = work("mixed", 6_000)
    history = recorder.history
    put = {op.key for op in history.ops if (op.f, op.end) == ("put", "ok")}
    deleted = {op.key for op in history.ops if op.f == "delete"}
    recorder.final()
    for key in sorted(put):
        recorder.ok(recorder.invoke(READER, "get", key))  # as if everything were gone
    lost = {each.key for each in check(history).findings if each.kind is Kind.LOST}
    assert 0 < len(deleted) <= DELETED_KEYS
    assert lost >= put - {f"m{number}" for number in range(DELETED_KEYS)}
    assert len(lost) > 0.7 * SHARED_KEYS


def test_pace_is_even_and_drops_old_unused_turns() -> None:
    async def turns() -> tuple[float, float]:
        loop = asyncio.get_running_loop()
        pace = Pace(1_000)
        began = loop.time()
        for _ in range(100):
            await pace.turn()
        first = loop.time() - began
        pace._next_s -= 3_600  # no turn was used for an hour
        began = loop.time()
        for _ in range(200):
            await pace.turn()
        return first, loop.time() - began

    first, second = asyncio.run(turns())
    assert first >= 0.098 - Pace.BACKLOG_S
    assert second >= 0.198 - Pace.BACKLOG_S


def sibling(value: bytes | None, *, is_tombstone: bool = False) -> Sibling:
    return Sibling("a:1", value, 0, is_tombstone, 0, False)


def test_values_of_returns_the_winner_or_all_kept_siblings() -> None:
    both = Record(b"2", b"", 0, siblings=(sibling(b"1"), sibling(b"2")))
    gone = Record(None, b"", 0, siblings=(sibling(None, is_tombstone=True),))
    assert values_of(both, is_kept=False) == ["2"]
    assert values_of(both, is_kept=True) == ["1", "2"]
    assert values_of(gone, is_kept=True) == values_of(None, is_kept=True) == []
    assert values_of(Record(b"1", b"", 0), is_kept=True) == ["1"]
    assert values_of(gone, is_kept=False) == []


def test_strict_load_uses_the_strict_keyspaces() -> None:
    assert Load(is_strict=True).keyspace_of(WORKLOADS["mixed"]) == "strict"
    assert Load(is_strict=True).keyspace_of(WORKLOADS["context"]) == STRICT_KEPT
    assert Load().keyspace_of(WORKLOADS["context"]) == KEPT
    assert Load().keyspace_of(WORKLOADS["mixed"]) == "default"

"""Turns on a store that is slow, full or failing: who waits, who is refused, what ends the node."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from kvnode.core.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages import (
    ClientOps,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.replica import fetched
from kvnode.core.replica.fast_path import apply
from kvnode.core.turns import precompute
from kvnode.runtime.disk.staging import STAGED_FROM
from kvnode.runtime.pump import now_us
from kvnode.storage.port import OnRead, ReadFailure, StorageDamaged, StorageFenced, StorageFull
from tests.support.memory_engine import MemoryEngine
from tests.unit.core.builders import KEY, get
from tests.unit.runtime.builders import Driven, run, turns
from tests.unit.runtime.test_pump import ALONE, SESSION, alone, broken, read, soon, write


def test_who_waits_for_a_store_that_takes_nothing_for_long_is_turned_away_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        driven, told = Driven(alone()), []
        driven.pump.on_blocked = lambda: told.append(driven.pump.is_blocked)
        driven.engine.faults.is_stalled = True
        driven.pump.submit(write())
        await turns()
        driven.pump._retry()
        assert (driven.pump.is_blocked, told, driven.alarms) == (False, [], [])
        long_after = Instant(now_us() + 1_000 * driven.node.limits.failover_ms)
        monkeypatch.setattr("kvnode.runtime.pump.now_us", lambda: long_after)
        for _ in range(3):
            driven.pump._retry()
        assert (driven.pump.is_blocked, told) == (True, [True])
        (alarm,) = driven.alarms
        assert alarm.startswith("this node cannot store writes at the moment")
        driven.engine.faults.is_stalled = False
        driven.pump._retry()
        assert not driven.pump.is_blocked
        driven.sync()
        await turns()
        assert [type(result) for _, result in driven.post.to_clients] == [PutResult]

    run(test)


def test_a_stalled_batch_is_written_later_and_once_and_in_order() -> None:
    async def test() -> None:
        driven = Driven(alone())
        driven.engine.faults.is_stalled = True
        driven.pump.submit(write(b"one", 1))
        await turns()
        driven.pump.submit(write(b"two", 2))
        await turns()
        assert (driven.engine.written, driven.pump.is_idle) == (0, False)
        driven.engine.faults.is_stalled = False
        while driven.engine.written < 2:
            await turns()
        driven.sync()
        await turns()
        assert [result.id for _, result in driven.post.to_clients] == [1, 2]
        assert all(isinstance(result, PutResult) for _, result in driven.post.to_clients)

    run(test)


def test_a_disk_that_fills_up_within_a_turn_is_waited_out() -> None:
    async def test() -> None:
        driven = Driven(alone())
        take = driven.engine.write
        driven.engine.write = broken(StorageFull("no space"))  # type: ignore[method-assign]
        driven.pump.submit(write())
        await turns()
        assert driven.post.to_clients == []
        driven.engine.write = take  # type: ignore[method-assign]
        while not driven.engine.written:
            await turns()
        driven.sync()
        await turns()
        assert isinstance(driven.post.to_clients[0][1], PutResult)
        assert not driven.pump.failed.done()

    run(test)


def test_without_a_reserve_deletes_are_refused_too_and_reads_are_answered() -> None:
    async def test() -> None:
        driven = Driven(alone())
        driven.pump.submit(write(b"old"))
        await turns()
        driven.sync()
        await turns()
        driven.engine.faults.is_full = True
        delete = write(number=9)
        delete.puts = [one._replace(is_delete=True, value=b"") for one in delete.puts]
        driven.pump.submit(delete)
        driven.pump.submit(read())
        await turns()
        (_, refused), (_, found) = driven.post.to_clients[1:]
        assert isinstance(refused, Failure)
        assert refused.code is ErrorCode.STORAGE_FULL
        assert isinstance(found, GetResult)
        assert found.value == b"old"
        assert await driven.is_idle()

    run(test)


def test_below_the_watermark_writes_are_refused_in_the_very_next_turn() -> None:
    async def test() -> None:
        driven = Driven(alone())
        driven.engine.faults.is_full = True
        driven.pump.submit(write())
        await turns()
        failure = driven.post.to_clients[0][1]
        assert isinstance(failure, Failure)
        assert failure.code is ErrorCode.STORAGE_FULL
        driven.engine.faults.is_full = False
        driven.pump.submit(write(number=9))
        await turns()
        assert driven.engine.written == 1

    run(test)


def test_a_store_that_fails_stops_the_node() -> None:
    async def test() -> None:
        driven = Driven(alone())
        driven.engine.write = broken(StorageFenced("gone"))  # type: ignore[method-assign]
        driven.pump.submit(write())
        with pytest.raises(StorageFenced):
            await driven.pump.failed

    run(test)


def test_a_record_that_cannot_be_read_is_no_absence_and_ends_the_node() -> None:
    async def test() -> None:
        driven = Driven(alone())
        driven.engine.spaces.unreadable[Family.RECORDS, KEY] = "Corruption: injected"
        driven.pump.submit(read())
        await turns()
        failure = driven.post.to_clients[0][1]
        assert isinstance(failure, Failure)
        assert any("cannot be read" in alarm for alarm in driven.alarms)
        with pytest.raises(StorageDamaged):
            await driven.pump.failed

    run(test)


def test_a_record_that_may_be_readable_later_is_abstained_on_and_the_node_goes_on() -> None:
    async def test() -> None:
        driven = Driven(alone())
        later = ReadFailure("too many open files", is_damage=False)
        driven.engine.multi_get = lambda *_: [later]  # type: ignore[method-assign]
        driven.pump.submit(read())
        await turns()
        assert isinstance(driven.post.to_clients[0][1], Failure)
        assert not driven.pump.failed.done()

    run(test)


def test_nobody_waits_for_anothers_record_to_come_from_the_disk() -> None:
    async def test() -> None:
        driven = Driven(alone())
        key = encode_key("default", b"cold")
        cold = get(id=1, key=key, r=1, keyspace=ALONE, deadline_us=soon())
        disk = SlowDisk(driven.engine, key)
        driven.pump.submit(ClientOps(SESSION, (cold, *read(2).gets), ()))
        driven.pump.submit(read(3))
        await turns()
        assert [result.id for _, result in driven.post.to_clients] == [2, 3]
        was_idle = [driven.pump.is_idle]
        disk.may_read.set()
        while len(driven.post.to_clients) < 3 or not driven.pump.is_idle:
            await turns()
        assert driven.post.to_clients[-1][1].id == 1
        assert was_idle == [False]
        driven.pump.close()

    run(test)


def test_while_much_is_read_from_the_disk_nothing_is_taken_from_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.runtime.pump.COLD_KEYS_MAX", 0)

    async def test() -> None:
        driven = Driven(alone())
        disk = SlowDisk(driven.engine, KEY)
        driven.pump.submit(read())
        await turns()
        waiting = asyncio.create_task(driven.pump.has_room())
        await turns()
        had_room = waiting.done()
        disk.may_read.set()
        await waiting
        assert not had_room
        driven.pump.close()

    run(test)


def test_what_was_read_is_not_put_aside_again_though_memory_is_too_small_for_it() -> None:
    async def test() -> None:
        driven = Driven(alone())
        disk = SlowDisk(driven.engine, KEY)
        disk.forgets = True
        disk.may_read.set()
        driven.pump.submit(read())
        await driven.post.answered.wait()
        assert driven.post.to_clients[0][1].id == read().gets[0].id
        driven.pump.close()

    run(test)


def test_it_says_what_has_waited_for_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.runtime.pump._LATE_US", -1)
    monkeypatch.setattr("kvnode.core.backlog.TURN_BYTES", 0)

    async def test() -> None:
        driven = Driven(alone())
        said = [driven.pump.why_late]
        disk = SlowDisk(driven.engine, KEY)
        driven.pump.submit(read())
        await turns()
        said.append(driven.pump.why_late)
        disk.may_read.set()
        while not driven.post.to_clients:
            said.append(driven.pump.why_late)
            await turns()
        driven.pump.submit(write(b"1", 2))
        await turns()
        said.append(driven.pump.why_late)
        driven.sync()
        await turns()
        said.append(driven.pump.why_late)
        assert [*dict.fromkeys(said)] == [
            "",
            "a disk read has been pending for 0 s",
            "a disk sync has been pending for 0 s",
        ]
        assert said[-1] == ""
        driven.pump.close()

    run(test)


def test_large_records_are_read_a_few_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.core.backlog.TURN_BYTES", 1_000)

    async def test() -> None:
        driven = Driven(alone())
        keys = [encode_key("default", b"%d" % number) for number in range(9)]
        puts = [write(bytes(900), number + 1).puts[0] for number in range(9)]
        named = [one._replace(key=key) for one, key in zip(puts, keys, strict=True)]
        driven.pump.submit(ClientOps(SESSION, (), named))
        await turns()
        driven.sync()
        await turns()
        answers: list[int] = []
        tell = driven.post.to_client

        def to_client(session: SessionId, results: list[Result]) -> None:
            answers.append(len(results))
            tell(session, results)

        driven.post.to_client = to_client
        gets = [read(number + 10).gets[0]._replace(key=key) for number, key in enumerate(keys)]
        driven.pump.submit(ClientOps(SESSION, gets, ()))
        with driven.in_a_gap():  # what is left over does not wait for it
            await turns()
        assert [result.id for _, result in driven.post.to_clients] == [*range(1, 19)]
        assert len(answers) == 3, answers  # one a turn
        assert await driven.is_idle()
        driven.pump.close()

    run(test)


def test_a_turn_takes_no_large_value_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads have hashed and copied it, whether it is written, replaced or read."""
    turn = threading.current_thread()
    calls: list[tuple[str, bool]] = []

    def noting(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            calls.append((function.__name__, threading.current_thread() is turn))
            return function(*arguments)

        return call

    monkeypatch.setattr(apply, "apply_at_coordinator", noting(apply.apply_at_coordinator))
    told = noting(fetched.visible_value)
    monkeypatch.setattr(fetched, "visible_value", told)
    monkeypatch.setattr(precompute, "visible_value", told)
    large = b"v" * STAGED_FROM

    async def test() -> None:
        driven = Driven(alone())
        for number in (1, 2):
            driven.pump.submit(write(large, number))
            while len(driven.post.to_clients) < number:
                await turns()
                driven.sync()
        driven.engine.faults.cold.add(KEY)
        driven.node.coordinator.direct.has_met = True
        (get_here,) = read().gets
        direct = get_here._replace(epoch=driven.node.topology.epoch)
        driven.pump.submit(ClientOps(SESSION, (direct,), ()))
        while len(driven.post.to_clients) < 3:
            await turns()
        result = driven.post.to_clients[-1][1]
        assert isinstance(result, GetResult)
        assert result.value == large
        assert calls == [("apply_at_coordinator", False)] * 2 + [("visible_value", False)]
        driven.pump.close()

    run(test)


class SlowDisk:
    """Has one key of an engine come from a disk that reads once it is let."""

    def __init__(self, engine: MemoryEngine, key: bytes) -> None:
        self.may_read = threading.Event()
        self.forgets = False
        """What was read is not kept."""
        self._warm = engine.warm
        engine.faults.cold.add(key)
        engine.warm = self.warm  # type: ignore[method-assign]

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        assert self.may_read.wait(10)
        if not self.forgets:
            self._warm(family, keys, on_read)

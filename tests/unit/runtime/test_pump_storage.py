"""The pump on a store that is slow, full or failing."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    ClientDigest,
    ClientOps,
    DigestResult,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.versions.record import digest_of
from kvnode.core.writes.put import Delete
from kvnode.runtime.pump import now_us
from kvnode.storage.port import ReadFailure, StorageDamaged, StorageFenced, StorageFull
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import KEY, get
from tests.unit.runtime.builders import Driven, turns, until
from tests.unit.runtime.pump_events import ALONE, SESSION, alone, broken, read, soon, write


async def test_long_write_stall_blocks_the_node_once_until_writes_succeed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    driven = Driven(alone())
    blocked = driven.blocked
    driven.engine.faults.is_stalled = True
    driven.pump.submit(write())
    await turns()
    driven.pump._retry()
    assert (driven.pump.is_blocked, blocked, driven.alarms) == (False, [], [])
    long_after = Instant(now_us() + 1_000 * driven.node.limits.failover_ms)
    monkeypatch.setattr(driven.pump.clock, "now_us", lambda: long_after)
    for _ in range(3):
        driven.pump._retry()
    assert (driven.pump.is_blocked, blocked) == (True, [True])
    (alarm,) = driven.alarms
    assert alarm.startswith("this node cannot store writes at the moment")
    driven.engine.faults.is_stalled = False
    driven.pump._retry()
    assert not driven.pump.is_blocked
    driven.sync()
    await turns()
    assert [type(result) for _, result in driven.post.to_clients] == [PutResult]


async def test_stalled_batches_are_written_later_once_each_and_in_order() -> None:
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


async def test_batch_that_finds_the_disk_full_is_retried() -> None:
    driven = Driven(alone())
    write_batch = driven.engine.write
    driven.engine.write = broken(StorageFull("no space"))  # type: ignore[method-assign]
    driven.pump.submit(write())
    await turns()
    assert driven.post.to_clients == []
    driven.engine.write = write_batch  # type: ignore[method-assign]
    while not driven.engine.written:
        await turns()
    driven.sync()
    await turns()
    assert isinstance(driven.post.to_clients[0][1], PutResult)
    assert not driven.pump.failed.done()


async def test_exhausted_disk_refuses_deletes_but_serves_reads() -> None:
    driven = Driven(alone())
    driven.pump.submit(write(b"old"))
    await turns()
    driven.sync()
    await turns()
    driven.engine.faults.is_full = True
    delete = write(number=9)
    delete.puts = [one._replace(operation=Delete()) for one in delete.puts]
    driven.pump.submit(delete)
    driven.pump.submit(read())
    await turns()
    (_, refused), (_, found) = driven.post.to_clients[1:]
    assert isinstance(refused, Failure)
    assert refused.code is ErrorCode.STORAGE_FULL
    assert isinstance(found, GetResult)
    assert found.value == b"old"
    assert await driven.is_idle()


async def test_full_disk_refuses_writes_from_the_next_turn_until_space_is_freed() -> None:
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


async def test_storage_error_stops_the_node() -> None:
    driven = Driven(alone())
    driven.engine.write = broken(StorageFenced("gone"))  # type: ignore[method-assign]
    driven.pump.submit(write())
    with pytest.raises(StorageFenced):
        await driven.pump.failed


async def test_corrupt_record_fails_the_read_and_stops_the_node() -> None:
    driven = Driven(alone())
    driven.engine.spaces.unreadable[Family.RECORDS, KEY] = "Corruption: injected"
    driven.pump.submit(read())
    await turns()
    failure = driven.post.to_clients[0][1]
    assert isinstance(failure, Failure)
    assert any("cannot be read" in alarm for alarm in driven.alarms)
    with pytest.raises(StorageDamaged):
        await driven.pump.failed


async def test_transient_read_error_fails_the_read_but_does_not_stop_the_node() -> None:
    driven = Driven(alone())
    later = ReadFailure("too many open files", is_damage=False)
    driven.engine.multi_get = lambda *_: [later]  # type: ignore[method-assign]
    driven.pump.submit(read())
    await turns()
    assert isinstance(driven.post.to_clients[0][1], Failure)
    assert not driven.pump.failed.done()


async def test_disk_read_does_not_delay_operations_on_other_records() -> None:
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


async def test_pending_disk_reads_apply_backpressure_to_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.runtime.pump.COLD_KEYS_MAX", 0)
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


async def test_operation_is_deferred_only_once_even_if_its_record_is_evicted_again() -> None:
    driven = Driven(alone())
    disk = SlowDisk(driven.engine, KEY)
    disk.forgets = True
    disk.may_read.set()
    driven.pump.submit(read())
    await driven.post.answered.wait()
    assert driven.post.to_clients[0][1].id == read().gets[0].id
    driven.pump.close()


async def test_why_late_names_the_disk_read_or_sync_that_is_overdue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.runtime.pump._LATE_US", -1)
    monkeypatch.setattr("kvnode.core.turns.backlog.TURN_BYTES", 0)
    driven = Driven(alone())
    reasons = [driven.pump.why_late]
    disk = SlowDisk(driven.engine, KEY)
    driven.pump.submit(read())
    await turns()
    reasons.append(driven.pump.why_late)
    disk.may_read.set()
    while not driven.post.to_clients:
        reasons.append(driven.pump.why_late)
        await turns()
    driven.pump.submit(write(b"1", 2))
    await turns()
    reasons.append(driven.pump.why_late)
    driven.sync()
    await turns()
    reasons.append(driven.pump.why_late)
    assert [*dict.fromkeys(reasons)] == [
        "",
        "a disk read has been pending for 0 s",
        "a disk sync has been pending for 0 s",
    ]
    assert reasons[-1] == ""
    driven.pump.close()


async def test_reads_of_large_records_are_spread_over_several_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.core.turns.backlog.TURN_BYTES", 1_000)
    driven = Driven(alone())
    keys = [encode_key("default", b"%d" % number) for number in range(9)]
    puts = [write(bytes(900), number + 1).puts[0] for number in range(9)]
    named = [one._replace(key=key) for one, key in zip(puts, keys, strict=True)]
    driven.pump.submit(ClientOps(SESSION, (), named))
    await turns()
    driven.sync()
    await turns()
    answers: list[int] = []
    send = driven.post.to_client

    def to_client(session: SessionId, results: list[Result]) -> None:
        answers.append(len(results))
        send(session, results)

    driven.post.to_client = to_client
    gets = [read(number + 10).gets[0]._replace(key=key) for number, key in enumerate(keys)]
    driven.pump.submit(ClientOps(SESSION, gets, ()))
    with driven.in_a_gap():  # the backlog does not wait for the gap
        await turns()
    assert [result.id for _, result in driven.post.to_clients] == [*range(1, 19)]
    assert len(answers) == 3, answers  # one per turn
    assert await driven.is_idle()
    driven.pump.close()


class SlowDisk:
    """Makes one key miss the cache, and blocks its disk read until `may_read` is set."""

    def __init__(self, engine: FaultyEngine, key: bytes) -> None:
        self.may_read = threading.Event()
        self.forgets = False
        """Whether the record is evicted again as soon as it has been read."""
        self._warm = engine.warm
        engine.faults.cold.add(key)
        engine.warm = self.warm  # type: ignore[method-assign]

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        assert self.may_read.wait(10)
        if not self.forgets:
            self._warm(family, keys)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_digest_of_a_cold_record_needs_only_its_intact_head(
    monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    driven = Driven(alone())
    driven.node.coordinator.direct.has_met = True
    driven.pump.submit(write(bytes(1_000), 1))
    await until(lambda: driven.engine.written)
    driven.sync()
    await until(lambda: driven.post.to_clients)
    (stored,) = driven.engine.multi_get(Family.RECORDS, [KEY])
    assert isinstance(stored, bytes)
    head = stored[:9] + bytes([stored[9] ^ is_damaged]) + stored[10:256]
    monkeypatch.setattr(driven.engine, "heads", lambda _: {KEY: head})
    driven.engine.faults.cold.add(KEY)
    request = ClientDigest(2, KEY, ALONE, driven.node.replica.topology.epoch)
    driven.pump.submit(ClientOps(SESSION, (), (), (request,)))
    await until(lambda: len(driven.post.to_clients) == 2)
    assert driven.post.to_clients[1][1] == DigestResult(2, digest_of(stored))
    assert driven.pump.cold_reads.readers.read == int(is_damaged)
    assert not driven.node.replica.heads, "a head is valid for one turn"
    driven.pump.close()

"""Large values are staged one chunk per loop pass, and their operations are submitted once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    ClientOps,
    Event,
    PeerRequests,
    PeerUp,
    ReplicaWrite,
    Resume,
    SessionId,
)
from kvnode.core.replica.hints import Hint, encode_hint, hint_key
from kvnode.core.replica.replica import Replica
from kvnode.core.turns.event_split import split
from kvnode.core.turns.prefetch import PrefetchKeys
from kvnode.runtime.clock import LoopClock
from kvnode.runtime.disk.cold_reads import ColdReads
from kvnode.runtime.disk.staging import STAGED_FROM, Staging, ends_of, has_large
from kvnode.storage.port import StorageFenced
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import KEY, NOW, WALL_MS, put, record, replica_write, version
from tests.unit.runtime.builders import node, turns

LARGE = b"v" * STAGED_FROM
SESSION = SessionId(1)


def unexpected(error: BaseException) -> None:
    raise AssertionError(error)


def empty_replica() -> Replica:
    replica = node().replica
    replica.begin({KEY: None}, set(), WALL_MS)
    return replica


def sent(value: bytes = LARGE) -> ReplicaWrite:
    return replica_write(record(version("a1", value, ms=1), votes=((1, "a1"),)), "a1")


def test_staged_bytes_are_the_tail_of_the_stored_record() -> None:
    """This holds at the coordinator, and at the other replicas, which add their votes."""
    owned = PrefetchKeys([KEY], [], [])
    ((family, key, end),) = ends_of(ClientOps(SESSION, (), [put(value=LARGE)]), owned)
    replica = empty_replica()
    replica.coordinate(put(value=LARGE), NOW)
    assert (family, key) == (Family.RECORDS, KEY)
    assert replica.held(KEY).endswith(end)
    ((family, key, end),) = ends_of(PeerRequests(1, writes=[sent()]), owned)
    replica = empty_replica()
    replica.on_write(sent(), NOW)
    assert (family, key) == (Family.RECORDS, KEY)
    assert replica.held(KEY).endswith(end)
    assert len(end) >= len(LARGE)


@pytest.mark.parametrize(
    "event",
    [
        PeerUp(2),
        ClientOps(SESSION, (), ()),
        ClientOps(SESSION, (), [put(value=LARGE[1:])]),
        PeerRequests(1, writes=[sent(b"v")]),
        Resume(1, [KEY], incoming=[sent(b"v").record]),
    ],
)
def test_small_values_are_not_staged(event: Event) -> None:
    assert not has_large([event])


def test_value_for_an_unreachable_replica_is_staged_as_its_hint() -> None:
    """This holds for writes from peers and clients, also among many small writes."""
    few = [replica_write(record(version("a1")), "a1")] * 20
    write = sent()._replace(fallback_for=3)
    event = PeerRequests(1, writes=[*few, write])
    assert has_large([event])
    ((family, key, end),) = ends_of(event, PrefetchKeys([], [hint_key(3, KEY)], []))
    assert (family, key) == (Family.HINTS, hint_key(3, KEY))
    assert encode_hint(Hint(1, 2, write.record)).endswith(end)
    assert len(end) >= len(LARGE)
    put_here = ClientOps(SESSION, (), [put(value=LARGE)])
    names = [hint_key(owner, KEY) for owner in (1, 3)]
    assert ends_of(put_here, PrefetchKeys([], names, [])) == [(Family.HINTS, names[0], LARGE)]


def test_large_records_of_a_partition_transfer_are_staged() -> None:
    small = encode_key("default", b"small")
    event = Resume(1, [small, KEY], incoming=[sent(b"v").record, sent().record])
    assert split([event], lambda one: has_large([one])) == (
        [Resume(1, [small], incoming=event.incoming[:1])],
        [],
    )
    assert has_large([event])
    ((family, key, end),) = ends_of(event, PrefetchKeys([small, KEY], [], []))
    assert (family, key) == (Family.RECORDS, KEY)
    assert sent().record.endswith(end)
    assert len(end) >= len(LARGE)


def test_malformed_large_record_does_not_crash_staging() -> None:
    for first in (b"\x00", b"\xff"):
        event = PeerRequests(1, writes=[sent()._replace(record=first * STAGED_FROM)])  # type: ignore[arg-type]
        assert has_large([event])
        ends = ends_of(event, PrefetchKeys([KEY], [], []))
        assert all(len(end) >= STAGED_FROM for _, _, end in ends)


async def test_a_pass_of_the_loop_writes_one_chunk_however_many_values_wait() -> None:
    engine, done = FaultyEngine(), []
    staging = Staging(engine, LoopClock(), on_crash=unexpected)
    for name in (b"a", b"b"):
        key = encode_key("default", name)
        staging.begin([(Family.RECORDS, key, LARGE)], lambda key=key: done.append(key))  # type: ignore[misc]
    counts = []
    while len(done) < 2:
        counts.append(len(engine.staged))
        await turns(1)
    assert {after - before for before, after in pairwise(counts)} == {0, 1}
    assert [key for _, key, _ in engine.staged] == [done[0], done[0], done[1], done[1]]


async def test_storage_error_during_staging_stops_the_node() -> None:
    class Failing(FaultyEngine):
        def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
            raise StorageFenced("a test")

    crashes: list[BaseException] = []
    staging = Staging(Failing(), LoopClock(), on_crash=crashes.append)
    staging.begin([(Family.RECORDS, KEY, LARGE)], lambda: None)
    await turns()
    assert [type(crash) for crash in crashes] == [StorageFenced]


def _plan(events: Sequence[Event]) -> PrefetchKeys:
    keys = [put.key for event in events if isinstance(event, ClientOps) for put in event.puts]
    return PrefetchKeys([*dict.fromkeys(keys)], [], [])


@pytest.mark.parametrize("is_cold", [False, True])
async def test_small_operations_do_not_wait_for_a_large_one_of_their_frame(is_cold: bool) -> None:
    engine, received = FaultyEngine(), list[Event]()
    engine.faults.cold |= {KEY} if is_cold else set()
    cold_reads = ColdReads(engine, _plan, LoopClock(), submit=received.extend, on_crash=unexpected)
    small = put("small", key=encode_key("default", b"other"))
    event = ClientOps(SESSION, (), [put(value=LARGE), small])
    now = cold_reads.without_cold([event, PeerUp(2)], _plan([event]).records)
    assert now == [ClientOps(SESSION, (), (small,)), PeerUp(2)]
    assert cold_reads.readers.waiting == 1
    while not received:
        await turns()
    assert received == [ClientOps(SESSION, (), (put(value=LARGE),))]
    assert (len(engine.staged), cold_reads.readers.waiting) == (2, 0)
    cold_reads.readers.close()


async def test_large_hinted_write_is_submitted_after_staging() -> None:
    engine, received = FaultyEngine(), list[Event]()
    needs = PrefetchKeys([], [hint_key(3, KEY)], [])
    cold_reads = ColdReads(
        engine, lambda _: needs, LoopClock(), submit=received.extend, on_crash=unexpected
    )
    event = PeerRequests(1, writes=[sent()._replace(fallback_for=3)])
    assert cold_reads.without_cold([event], []) == []
    assert cold_reads.readers.waiting == 1
    while not received:
        await turns()
    assert received == [event]
    assert {(family, key) for family, key, _ in engine.staged} == {(Family.HINTS, hint_key(3, KEY))}
    assert cold_reads.readers.waiting == 0
    cold_reads.readers.close()


async def test_large_value_that_is_not_stored_here_is_not_staged() -> None:
    engine = FaultyEngine()
    plan = PrefetchKeys([], [], [])
    cold_reads = ColdReads(
        engine, lambda _: plan, LoopClock(), submit=unexpected, on_crash=unexpected
    )  # type: ignore[arg-type]
    event = ClientOps(SESSION, (), [put(value=LARGE)])
    assert cold_reads.without_cold([event], []) == [event]
    await turns()
    assert engine.staged == []


def test_large_value_of_a_commit_is_not_staged_where_it_is_only_forwarded() -> None:
    other = put(key=encode_key("default", b"other"), value=LARGE, commit=7)
    event = ClientOps(SESSION, (), [put(value=LARGE, commit=7), other])
    assert ends_of(event, PrefetchKeys([KEY], [], [])) == [(Family.RECORDS, KEY, LARGE)]

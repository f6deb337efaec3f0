"""The internal entry point, on a node that is its cluster's only member."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvnode.runtime.access.principals import ANYBODY, CALLER, Principal
from kvnode.runtime.clients import executor
from kvnode.runtime.clients.requests import Caller, Read, ScanRequest, Write, WriteResult
from kvproto.formats.expiry import NEVER
from kvproto.formats.reasons import Reason
from tests.support.fakes.executor_host import ME, STORED, ScriptedHost
from tests.support.headers import hlc_of_ms
from tests.unit.core.builders import WALL_MS
from tests.unit.runtime.builders import ALONE, Site, auto_sync, turns
from tests.unit.runtime.clients.builders import JUDGE

NEWER = hlc_of_ms(WALL_MS + 5_000)


@pytest.fixture(autouse=True)
def _fixed_time(monkeypatch) -> None:
    monkeypatch.setattr(executor, "wall_ms", lambda: WALL_MS)


async def test_mixed_batch_returns_its_results_in_request_order(monkeypatch) -> None:
    monkeypatch.undo()
    async with Site(ALONE) as site:
        auto_sync(site)
        execute = site.clients.executor.execute
        await execute([Write("", b"a", Put(b"1")), Write("", b"b", Put(b"2"))], ME)
        results: Any = await execute(
            [
                Write("", b"count", Increment(b"5")),
                Read("", b"a"),
                Read("nowhere", b"a"),
                Write("", b"missing", Touch(NEVER)),
                Write("", b"b", Delete()),
                Write("", b"field", Put(b"3"), collection=b"hash"),
            ],
            ME,
        )
        count, a, unknown, touched, *written = results
        assert (count.number, a.value, touched.number) == (b"5", b"1", b"0")
        assert (unknown.code, unknown.outcome) == (ErrorCode.UNKNOWN_KEYSPACE, Outcome.NONE)
        assert [each.acked for each in written] == [(1,), (1,)]
        reads = [Read("", b"b"), Read("", b"field"), Read("", b"field", b"hash")]
        found: Any = await execute(reads, ME)
        assert [each.value for each in found] == [None, None, b"3"]
        assert await execute([], ME) == []
        assert site.clients._sessions == {}


@pytest.mark.parametrize(
    ("write", "expires_ms"),
    [
        (Write("", b"k", Put(b"v")), 0),
        (Write("", b"k", Put(b"v"), ttl_ms=5), WALL_MS + 5),
        (Write("", b"k", Put(b"v"), ttl_ms=5, timestamp=hlc_of_ms(1_000)), 1_005),
        (Write("cache", b"k", Put(b"v")), WALL_MS + 60_000),
        (Write("cache", b"k", Put(b"v", 77)), 77),
        (Write("cache", b"k", Put(b"v", NEVER)), 0),
        (Write("cache", b"k", Put(b"v"), ttl_ms=NEVER), 0),
        (Write("cache", b"k", Touch(0)), WALL_MS + 60_000),
        (Write("cache", b"k", Increment(b"1"), ttl_ms=5), WALL_MS + 5),
        (Write("cache", b"k", Delete()), 0),
    ],
)
def test_expiry_comes_from_the_ttl_the_operation_or_the_keyspace(write, expires_ms) -> None:
    host, requested = ScriptedHost(), write.operation.expires_ms
    host.execute(write)
    assert host.writes[0].operation.expires_ms == expires_ms
    assert write.operation.expires_ms == requested


def test_write_that_meets_a_newer_version_is_repeated_once_above_it() -> None:
    outdated = STORED._replace(newer=NEWER)
    host = ScriptedHost(STORED, outdated, outdated)
    _, result = host.execute(Write("", b"a", Put(b"v")), Write("", b"b", Put(b"v"), ttl_ms=5))
    _, first, repeat = host.writes
    assert result.timestamp == repeat.timestamp > NEWER > first.timestamp
    assert repeat.write_id != first.write_id
    assert (repeat.key, repeat.operation) == (first.key, first.operation)
    assert host.open_sessions == 0


GIVEN_UP = Failure(
    0, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, "given up", 0, (), Reason.NOT_RESPONDING
)
UNACKNOWLEDGED = GIVEN_UP._replace(reason=Reason.OTHER)
DOWN = Failure(0, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "n2 and n3 are down", 0, ())


@pytest.mark.parametrize("operation", [Put(b"v"), Delete(), Increment(b"1")])
def test_write_that_depends_on_a_suspected_node_is_sent_again_unchanged(operation) -> None:
    host = ScriptedHost(GIVEN_UP, GIVEN_UP, STORED)
    (result,) = host.execute(Write("", b"k", operation))
    assert isinstance(result, WriteResult)
    assert host.writes == 3 * host.writes[:1] and host.open_sessions == 0


def test_write_stays_uncertain_if_the_suspected_node_turns_out_to_be_down() -> None:
    (result,) = ScriptedHost(GIVEN_UP, DOWN).execute(Write("", b"k", Put(b"v")))
    assert result.outcome is Outcome.UNCERTAIN


@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ([DOWN, UNACKNOWLEDGED, STORED], None),
        ([DOWN, DOWN, DOWN], Outcome.NOT_APPLIED),
        ([UNACKNOWLEDGED, DOWN, DOWN], Outcome.UNCERTAIN),
    ],
)
def test_write_waits_briefly_for_the_links_of_a_node_that_has_resumed(script, outcome) -> None:
    host, since_pause = ScriptedHost(*script), iter([0.0, 0.5, 1.5])
    host.executor.submitter.check_pause = lambda: next(since_pause)
    (result,) = host.execute(Write("", b"k", Put(b"v")))
    assert getattr(result, "outcome", None) is outcome
    assert host.writes == 3 * host.writes[:1] and host.open_sessions == 0


READ_GIVEN_UP = GIVEN_UP._replace(code=ErrorCode.UNAVAILABLE, outcome=Outcome.NONE)


@pytest.mark.parametrize(
    ("last", "message"),
    [
        (READ_GIVEN_UP._replace(message="n2 is down", reason=Reason.OTHER), "n2 is down"),
        (
            READ_GIVEN_UP._replace(code=ErrorCode.TIMEOUT, message="too late", reason=Reason.OTHER),
            GIVEN_UP.message,
        ),
    ],
    ids=["down", "deadline"],
)
def test_read_is_repeated_until_a_suspected_node_is_down_or_time_is_up(last, message) -> None:
    host = ScriptedHost(READ_GIVEN_UP, READ_GIVEN_UP, last)
    (result,) = host.execute(Read("", b"k"))
    assert (result.code, result.message) == (ErrorCode.UNAVAILABLE, message)
    assert host.reads == 3 * host.reads[:1] and host.open_sessions == 0


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_restamp_after_a_pause_waits_for_a_cancellation(is_cancelled) -> None:
    host, since_pause = ScriptedHost(STORED._replace(newer=NEWER)), iter([0.249, 0.25])
    host.executor.check_pause, results = lambda: next(since_pause), []
    write = Write("", b"k", Put(b"v"))
    execution = host.executor.start([write], ME, lambda _, result: results.append(result))
    if is_cancelled:
        execution.cancel()
    await asyncio.sleep(0.01)
    assert (len(host.writes), len(results)) == ((1, 0) if is_cancelled else (2, 1))


def test_failure_of_a_restamped_write_is_uncertain() -> None:
    rejected = Failure(0, ErrorCode.OVERLOADED, Outcome.NOT_APPLIED, "too much", 0, ())
    (result,) = ScriptedHost(STORED._replace(newer=NEWER), rejected).execute(
        Write("", b"k", Put(b"v"))
    )
    assert (result.code, result.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)


@pytest.mark.parametrize(
    "write",
    [Write("", b"k", Put(b"v", is_explicit=True)), Write("", b"k", Put(b"v"), timestamp=7)],
    ids=["explicit", "own timestamp"],
)
def test_explicit_write_or_one_with_its_own_timestamp_is_not_restamped(write) -> None:
    host = ScriptedHost(STORED._replace(newer=NEWER))
    host.execute(write)
    assert len(host.writes) == 1


def test_nothing_runs_if_all_requests_must_be_valid_and_one_is_not() -> None:
    host = ScriptedHost()
    writes = Write("", b"k", Put(b"v")), Write("", b"", Put(b"v"))
    results = host.execute(*writes, require_all_valid=True)
    assert [each.outcome for each in results] == [Outcome.NOT_APPLIED] * 2
    assert host.writes == []


def test_permissions_are_those_of_the_given_principal() -> None:
    user = User(name="ada", rights=(Right(Role.WRITE, "default", b"a:"),))
    host = ScriptedHost(checks=JUDGE)
    allowed, *denied = host.execute(
        Write("", b"a:1", Put(b"v")),
        Write("", b"b:1", Put(b"v")),
        Write("", b"a:2", Increment(b"1")),  # Its result would reveal the value.
        Read("", b"a:1"),
        caller=Caller(Principal("ada", find=lambda: user), share="ada"),
    )
    assert isinstance(allowed, WriteResult)
    assert [each.code for each in denied] == [ErrorCode.PERMISSION_DENIED] * 3
    assert len(host.writes) == 1
    assert CALLER.get() is ANYBODY


def test_closed_node_applies_nothing() -> None:
    host = ScriptedHost()
    host.why_closed = "stopping"
    results = host.execute(Write("", b"k", Put(b"v")), Write("", b"n", Increment(b"1")))
    assert {(each.code, each.outcome) for each in results} == {
        (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    }
    assert host.writes == []


async def test_cancelled_batch_ends_its_session_and_drops_its_queued_increment() -> None:
    host = ScriptedHost(None, None)  # The first increment and the put are never answered.
    add = Write("", b"n", Increment(b"1"))
    first = asyncio.create_task(host.executor.execute([add], ME))
    second = asyncio.create_task(host.executor.execute([add, Write("", b"k", Put(b"v"))], ME))
    await turns()
    assert host.open_sessions == 2
    second.cancel()
    await turns()
    assert host.open_sessions == 1
    writer = host.executor._increments._writers.of((host.writes[0].key, None))
    assert [waiter.requester.is_cancelled for _, waiter in writer.waiting] == [True]
    first.cancel()


def test_a_local_increment_does_not_wait_for_a_global_one_of_the_same_counter() -> None:
    host, levels = ScriptedHost(None, None), ["global", "local"]
    for level in levels:
        add = Write("", b"n", Increment(b"1"), consistency=level)
        host.executor.start([add], ME, lambda *_: None)
    assert [write.scope.level for write in host.writes] == levels


def test_result_is_reported_while_another_request_of_its_batch_is_unanswered() -> None:
    host, reported = ScriptedHost(None, STORED), []
    writes = Write("", b"slow", Put(b"v")), Write("", b"fast", Put(b"v"))
    execution = host.executor.start(writes, ME, lambda position, _: reported.append(position))
    assert (reported, host.open_sessions) == ([1], 1)
    execution.cancel()
    assert host.open_sessions == 0


async def test_scans_return_pages_with_cursors_in_a_batch_with_other_requests(monkeypatch) -> None:
    monkeypatch.undo()
    async with Site(ALONE) as site:
        auto_sync(site)
        execute: Any = site.clients.executor.execute
        entries = [Write("", key, Put(key * 2), b"room") for key in (b"a", b"b", b"c")]
        await execute([Write("", b"plain", Put(b"v")), *entries], ME)
        latest = ScanRequest("", ScanDetail.ITEMS, b"room", is_reverse=True, limit=2)
        page, read, invalid = await execute(
            [latest, Read("", b"plain"), ScanRequest("", start=b"a")], ME
        )
        assert (page.keys, [row.value for row in page.rows]) == ([b"c", b"b"], [b"cc", b"bb"])
        assert read.value == b"v"
        assert (invalid.code, invalid.outcome) == (ErrorCode.INVALID_REQUEST, Outcome.NONE)
        (rest,) = await execute([latest._replace(cursor=page.cursor)], ME)
        assert (rest.keys, rest.cursor) == ([b"a"], b"")
        for what, expected in ((ScanDetail.KEYS, b"plain"), (ScanDetail.COLLECTIONS, b"room")):
            (page,) = await execute([ScanRequest("", what)], ME)
            found = list(page.keys)
            while page.cursor:
                (page,) = await execute([ScanRequest("", what, cursor=page.cursor)], ME)
                found += page.keys
            assert found == [expected]
        assert site.clients._sessions == {}


def test_scan_is_checked_against_the_permissions_of_the_caller() -> None:
    user = User(name="ada", rights=(Right(Role.READ, "default", b"a:"),))
    ada = Caller(Principal("ada", find=lambda: user), share="ada")
    (denied,) = ScriptedHost(checks=JUDGE).execute(ScanRequest("", prefix=b"b:"), caller=ada)
    assert (denied.code, denied.outcome) == (ErrorCode.PERMISSION_DENIED, Outcome.NONE)


async def test_scan_in_flight_fails_when_the_node_turns_its_clients_away() -> None:
    async with Site(ALONE) as site:
        site.pump.close()  # No turn answers the scan.
        scan = asyncio.create_task(site.clients.executor.execute([ScanRequest("")], ME))
        await turns()
        site.clients.turn_away()
        (failure,) = await scan
        assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NONE)


@pytest.mark.parametrize(
    "bad",
    [
        Write("nowhere", b"b", Put(b"v")),
        Write("", b"b", Put(b"v"), until=1),
        Write("", b"b", Increment(b"1")),
    ],
)
def test_one_invalid_write_fails_its_whole_commit_and_nothing_else(bad) -> None:
    host, good = ScriptedHost(), Write("", b"a", Put(b"v"))
    first, second, *others = host.execute(
        good._replace(commit=7), bad._replace(commit=7), good, good._replace(commit=8)
    )
    assert first._replace(id=2) == second and first.outcome is Outcome.NOT_APPLIED
    assert [type(each) for each in others] == [WriteResult, WriteResult]
    assert [each.commit for each in host.writes] == [0, 8]


def test_write_of_a_commit_keeps_its_number_in_a_repeat_and_is_never_restamped() -> None:
    host = ScriptedHost(GIVEN_UP, STORED._replace(newer=NEWER))
    (result,) = host.execute(Write("", b"k", Put(b"v"), commit=7))
    assert result.newer == NEWER
    assert [each.commit for each in host.writes] == [7, 7]


async def test_largest_commit_is_stored_in_one_batch_with_the_default_limits(monkeypatch) -> None:
    monkeypatch.undo()
    async with Site(ALONE) as site:
        auto_sync(site)
        execute, turns_of = site.clients.executor.execute, {}
        await execute([Write("", b"touched", Put(b"v"))], ME)
        store = Replica.store_prepared

        def record_turn(replica, prepared):
            turns_of[prepared.key] = replica.turn
            return store(replica, prepared)

        monkeypatch.setattr(Replica, "store_prepared", record_turn)
        writes = [Write("", b"%d" % i, Put(bytes(1_900)), commit=7) for i in range(2_046)]
        writes.append(Write("", b"large", Put(bytes(200_000)), commit=7))
        writes.append(Write("", b"touched", Touch(NEVER), commit=7))
        results = await execute(writes, ME, timeout_ms=60_000)
        assert {*map(type, results)} == {WriteResult}
        assert (len(turns_of), len({*turns_of.values()})) == (2_048, 1)

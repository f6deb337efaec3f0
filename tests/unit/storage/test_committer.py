"""Group commit never reports a write as durable too early, and serves every request."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from threading import Event, Thread
from types import SimpleNamespace

import pytest

from kvnode.storage import committer as committer_module
from kvnode.storage.committer import Committer
from kvnode.storage.port import Position, StorageFenced
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.stores import put, wait_until

TIMEOUT_S = 30.0
FOREVER_S = 3_600.0


class GatedEngine(FaultyEngine):
    """An engine whose flush fixes its position and then blocks until `gate` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.began: SimpleQueue[Position] = SimpleQueue()
        self.gate = Event()

    def flush(self) -> Position:
        reached = super().flush()
        self.began.put(reached)
        assert self.gate.wait(TIMEOUT_S)
        return reached

    def next_flush(self) -> Position:
        return self.began.get(timeout=TIMEOUT_S)


class Reports:
    """Collects the positions and failures that the committer reports."""

    def __init__(self) -> None:
        self.positions: SimpleQueue[Position] = SimpleQueue()
        self.failures: SimpleQueue[BaseException] = SimpleQueue()

    def next_position(self) -> Position:
        return self.positions.get(timeout=TIMEOUT_S)


@pytest.fixture
def engine() -> GatedEngine:
    return GatedEngine()


@pytest.fixture
def reports() -> Reports:
    return Reports()


@contextmanager
def _running(
    engine: FaultyEngine, reports: Reports, *, periodic_s: float = FOREVER_S
) -> Iterator[Committer]:
    committer = Committer(
        engine, reports.positions.put, reports.failures.put, periodic_s=periodic_s
    )
    try:
        yield committer
    finally:
        if isinstance(engine, GatedEngine):
            engine.gate.set()
        committer.close()


def test_position_is_reported_only_after_its_flush_completes(
    engine: GatedEngine, reports: Reports
) -> None:
    with _running(engine, reports) as committer:
        committer.request(put(engine, (b"a", b"1")))
        assert engine.next_flush() == 1
        assert reports.positions.empty()
        engine.gate.set()
        assert reports.next_position() == 1


def test_requests_during_a_flush_share_the_next_one(engine: GatedEngine, reports: Reports) -> None:
    with _running(engine, reports) as committer:
        committer.request(put(engine, (b"a", b"1")))
        engine.next_flush()
        for _ in range(100):
            committer.request(put(engine, (b"b", b"1")))
        engine.gate.set()
        assert reports.next_position() == 1
        assert reports.next_position() == 101
    assert reports.positions.empty()


def test_request_for_a_durable_position_causes_no_flush(
    engine: GatedEngine, reports: Reports
) -> None:
    engine.gate.set()
    with _running(engine, reports) as committer:
        put(engine, (b"a", b"1"))
        committer.request(put(engine, (b"b", b"1")))
        assert reports.next_position() == 2
        committer.request(Position(1))
        committer.request_later(Position(2))
    assert reports.positions.empty()


def test_no_request_is_missed_under_concurrency(reports: Reports) -> None:
    engine = FaultyEngine()
    with _running(engine, reports) as committer:
        for number in range(1, 2_001):
            committer.request(put(engine, (b"k", b"v")))
            if number % 3 == 0:
                while (served := reports.next_position()) < number:
                    pass
                assert served == number


def test_periodic_request_is_served_by_an_earlier_immediate_flush(
    engine: GatedEngine, reports: Reports
) -> None:
    engine.gate.set()
    with _running(engine, reports) as committer:
        committer.request_later(put(engine, (b"a", b"1")))
        assert reports.positions.empty()
        committer.request(put(engine, (b"b", b"1")))
        assert reports.next_position() == 2


def test_periodic_request_is_served_when_the_period_ends(reports: Reports) -> None:
    engine = FaultyEngine()
    with _running(engine, reports, periodic_s=0.001) as committer:
        for number in range(1, 101):
            committer.request_later(put(engine, (b"a", b"1")))
            assert reports.next_position() == number


def test_periodic_request_during_a_flush_starts_a_new_period(
    engine: GatedEngine, reports: Reports, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(committer_module, "time", SimpleNamespace(monotonic=lambda: now))
    with _running(engine, reports, periodic_s=100) as committer:
        committer.request_later(put(engine, (b"a", b"1")))
        wait_until(lambda: committer._later_due == 100)
        now = 150
        committer.request(put(engine, (b"b", b"1")))
        assert engine.next_flush() == 2
        committer.request_later(put(engine, (b"c", b"1")))
        engine.gate.set()
        assert reports.next_position() == 2
        wait_until(lambda: committer._is_idle)
        assert engine.began.empty()
        assert committer._later_due == 250
    assert reports.next_position() == 3


@pytest.mark.parametrize("request_sync", [Committer.request, Committer.request_later])
def test_close_flushes_pending_requests(
    engine: GatedEngine, reports: Reports, request_sync: Callable[[Committer, Position], None]
) -> None:
    engine.gate.set()
    with _running(engine, reports) as committer:
        request_sync(committer, put(engine, (b"a", b"1")))
    assert reports.next_position() == 1


def test_no_position_is_reported_after_a_failure(engine: GatedEngine, reports: Reports) -> None:
    engine.gate.set()
    with _running(engine, reports) as committer:
        committer.request(put(engine, (b"a", b"1")))
        assert reports.next_position() == 1
        engine.faults.fails_next_flush = True
        committer.request(put(engine, (b"b", b"1")))
        assert isinstance(reports.failures.get(timeout=TIMEOUT_S), StorageFenced)
        committer.request(Position(9))
        committer.request_later(Position(9))
    assert reports.positions.empty()
    assert reports.failures.empty()


def test_tidy_runs_after_a_flush_has_been_reported(reports: Reports) -> None:
    engine, tidied = FaultyEngine(), SimpleQueue[bool]()
    engine.tidy = lambda: tidied.put(not reports.positions.empty())  # type: ignore[method-assign]
    with _running(engine, reports) as committer:
        committer.request(put(engine, (b"a", b"1")))
        assert tidied.get(timeout=TIMEOUT_S)
        assert reports.next_position() == 1


def test_tidy_runs_on_an_idle_store(reports: Reports, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.storage.committer._TIDY_S", 0.0)
    engine, tidied = FaultyEngine(), SimpleQueue[bool]()
    engine.tidy = lambda: tidied.put(reports.positions.empty())  # type: ignore[method-assign]
    with _running(engine, reports):
        assert tidied.get(timeout=TIMEOUT_S)


def test_exception_in_notify_is_reported_as_a_failure(
    engine: GatedEngine, reports: Reports
) -> None:
    engine.gate.set()

    def refuse(position: Position) -> None:
        raise RuntimeError(f"the loop is closed at {position}")

    committer = Committer(engine, refuse, reports.failures.put)
    committer.request(put(engine, (b"a", b"1")))
    assert "closed at 1" in str(reports.failures.get(timeout=TIMEOUT_S))
    committer.close()


def test_a_closed_committer_leaves_no_thread(engine: GatedEngine, reports: Reports) -> None:
    with _running(engine, reports) as committer:
        thread: Thread = committer._thread
        assert thread.is_alive()
    assert not thread.is_alive()


def test_tidy_is_skipped_after_flushes_that_follow_each_other_closely(
    reports: Reports, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, tidied = FaultyEngine(), []
    # The committer's clock advances by 4 ms with each flush.
    clock = SimpleNamespace(monotonic=lambda: 0.004 * engine.durable)
    monkeypatch.setattr(committer_module, "time", clock)
    monkeypatch.setattr(committer_module, "_TIDY_S", 3_600.0)
    engine.tidy = lambda: tidied.append(engine.durable)  # type: ignore[method-assign]
    with _running(engine, reports) as committer:
        for number in range(1, 8):
            committer.request(put(engine, (b"a", b"1")))
            assert reports.next_position() == number
    assert tidied == [1, 4, 7]

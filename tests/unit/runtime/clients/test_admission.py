"""Admission control submits or rejects each operation once, and queues large writes separately."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode.core.messages.events import (
    ClientOps,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.settings import Limits
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.clients.admission import AdmissionGate
from kvproto.formats.conditional import Action, ConditionalRequest
from tests.unit.core.builders import NOW, at, get, put

ME = SessionId(1)
LARGE = 65_537
TIMELY = at(60_000_000)


class Bench:
    """An admission gate for which the test plays the core."""

    def __init__(self, **limits: Any) -> None:
        self.begun: list[int] = []
        self.refused: list[Failure] = []
        self.now: Instant = NOW
        self.gate = AdmissionGate(
            Limits(**limits), submit=self._submit, refuse=self._refuse, now_us=lambda: self.now
        )

    def _submit(self, ops: ClientOps) -> None:
        self.begun += [op.id for op in ops.gets] + [op.id for op in ops.puts]

    def _refuse(self, session: SessionId, results: list[Result]) -> None:
        assert session == ME
        self.refused += [result for result in results if isinstance(result, Failure)]

    def later(self, ms: int) -> None:
        self.now = Instant(self.now + 1_000 * ms)
        self.gate.poll()

    def gets(self, *ids: int) -> None:
        ops = [get()._replace(id=op_id, deadline_us=TIMELY) for op_id in ids]
        self.gate.enter(ME, ClientOps(ME, ops, []), size=100)

    def large(self, *ids: int, beside: tuple[int, ...] = ()) -> None:
        puts = [put(id=i, value=bytes(LARGE), deadline_us=TIMELY) for i in ids] + [
            put()._replace(id=i, deadline_us=TIMELY) for i in beside
        ]
        self.gate.enter(ME, ClientOps(ME, [], puts), size=LARGE * len(ids))

    def put_done(self, op_id: int) -> None:
        self.gate.on_answered(ME, [PutResult(op_id, b"", (), 0)])

    def answer(self, *ids: int) -> None:
        self.gate.on_answered(ME, [GetResult(i, b"", b"", 0, 0, None) for i in ids])


def test_completed_operation_starts_a_queued_one() -> None:
    bench = Bench(operations_running=2)
    bench.gets(1, 2, 3)
    assert bench.begun == [1, 2]
    assert (bench.gate.waiting, bench.gate.waiting_of(ME)) == (1, 1)
    bench.answer(2)
    assert bench.begun == [1, 2, 3]
    assert (bench.gate.waiting, bench.refused) == (0, [])


def test_bulk_writes_queue_separately_and_do_not_delay_small_operations() -> None:
    bench = Bench(operations_running=4, bulk_running=1)
    bench.large(1, 2, 3, beside=(4,))
    assert bench.begun == [1, 4]
    bench.gets(5, 6, 7)
    assert bench.begun == [1, 4, 5, 6, 7]
    bench.answer(4)
    assert bench.begun == [1, 4, 5, 6, 7], "a small answer makes no room for a large value"
    bench.put_done(1)
    bench.later(0)
    assert bench.begun == [1, 4, 5, 6, 7, 2]
    bench.gets(8)
    assert bench.begun[-1] == 8, "nor did the large one's answer count as a small one's"


def test_small_conditional_calls_are_bulk_writes_while_their_key_has_a_large_value() -> None:
    bench, read = Bench(bulk_running=1), Conditional.of(ConditionalRequest(Action.READ))

    def call(key: bytes, *ids: int) -> None:
        puts = [put()._replace(id=i, key=key, operation=read, deadline_us=TIMELY) for i in ids]
        bench.gate.enter(ME, ClientOps(ME, [], puts), size=100)

    call(b"large", 1)
    bench.gate.on_answered(ME, [PutResult(1, b"", (), 0, number=bytes(LARGE))])
    call(b"large", 2, 3)
    call(b"small", 4, 5)
    assert bench.begun == [1, 2, 4, 5]
    bench.put_done(2)  # The value has become small.
    call(b"large", 6, 7)
    assert bench.begun[4:] == [3, 6, 7]


def test_bulk_writes_run_concurrently_without_small_operations() -> None:
    bench = Bench(bulk_running=3)
    bench.large(1, 2, 3, 4)
    assert bench.begun == [1, 2, 3]
    bench.put_done(2)
    assert bench.begun == [1, 2, 3, 4]


def test_running_bulk_writes_use_at_most_half_of_a_peers_outbox() -> None:
    """Sixteen values of 16 MiB would overflow the outbox and end the link."""
    bench = Bench(value_bytes=16 << 20)
    bench.large(1, 2, 3)
    assert bench.begun == [1, 2]


def test_bulk_writes_are_serialized_and_paused_while_small_operations_arrive() -> None:
    bench = Bench(bulk_running=16)
    bench.gets(1)
    bench.large(11, 12, 13)
    assert bench.begun == [1, 11]
    bench.later(40)
    bench.put_done(11)
    bench.later(119)
    assert bench.begun == [1, 11]
    bench.later(1)
    assert bench.begun == [1, 11, 12]
    bench.later(10)
    assert bench.begun == [1, 11, 12], "one is under way"


def test_a_pause_of_the_process_does_not_lengthen_the_pause_between_bulk_writes() -> None:
    bench = Bench(bulk_running=16)
    bench.gets(1)
    bench.large(11)
    bench.later(1_500)
    bench.gate.on_resumed()
    bench.put_done(11)
    bench.large(12)
    assert bench.begun == [1, 11, 12]


@pytest.mark.parametrize("is_noticed_first", [True, False])
def test_a_short_queue_after_a_pause_of_the_process_is_no_overload(is_noticed_first) -> None:
    bench = Bench(operations_running=32)
    bench.gets(*range(32))
    bench.later(1_500)
    steps = [bench.gate.on_resumed, lambda: bench.answer(*range(32))]
    for step in steps if is_noticed_first else reversed(steps):
        step()
    bench.gets(*range(100, 172))
    for op_id in range(200, 207):  # The node's links are not back yet, so nothing completes.
        bench.later(100)
        bench.gets(op_id)
    assert bench.refused == []


def test_long_waiting_bulk_writes_are_admitted_faster_instead_of_rejected() -> None:
    bench = Bench(bulk_running=16, waiting_target_ms=250)
    bench.gets(1)
    bench.large(*range(100, 140))
    bench.later(249)
    assert len(bench.begun) == 2
    bench.later(51)
    assert len(bench.begun) == 1 + 3, "a fifth of the way from the target to twice as long"
    bench.later(200)
    assert len(bench.begun) == 1 + 16
    for op_id in range(100, 140):
        bench.later(5)  # 16 concurrent writes take 80 ms
        bench.put_done(op_id)
        bench.large(op_id + 1_000)
    assert bench.refused == []


def test_bulk_throttle_ends_after_small_operations_stop() -> None:
    bench = Bench(bulk_running=16, waiting_target_ms=10_000)
    bench.gets(1)
    bench.large(11, 12, 13)
    bench.answer(1)
    bench.later(999)
    assert bench.begun == [1, 11]
    bench.later(1)
    assert bench.begun == [1, 11, 12, 13]


def test_one_id_used_twice_is_counted_twice() -> None:
    bench = Bench(bulk_running=2)
    bench.large(1, 1)
    bench.gets(1)
    bench.answer(1, 1, 1)
    bench.later(1_000)
    bench.large(2, 3, 4)
    assert bench.begun == [1, 1, 1, 2, 3]


def test_queued_operations_of_a_disconnected_client_are_dropped() -> None:
    bench = Bench(operations_running=1, bulk_running=1)
    bench.gets(1, 2)
    bench.large(3, 4)
    bench.gate.leave(ME)
    assert bench.gate.waiting == 0
    bench.answer(1, 3)
    assert bench.begun == [1, 3]


def test_full_queue_rejects_a_frame_before_it_is_decoded() -> None:
    bench = Bench(operations_running=1, operations_waiting=4)
    assert bench.gate.refusal(ME, 1) is None
    bench.gets(1, 2)
    assert bench.gate.refusal(ME, 1) is None
    bench.gets(3, 4)
    assert [failure.id for failure in bench.refused] == [4]
    assert bench.refused[0].code is ErrorCode.OVERLOADED
    refusal = bench.gate.refusal(ME, 5)
    assert refusal is not None
    text, retry_ms = refusal
    assert text == "node overloaded: 2 operations are queued"
    assert retry_ms > 0
    assert bench.gate.refused == 6


def test_commit_with_a_large_value_waits_whole_in_the_bulk_queue() -> None:
    bench = Bench(bulk_running=1)
    bench.large(1)
    puts = [
        put(id=2, deadline_us=TIMELY, commit=7),
        put(id=3, deadline_us=TIMELY, commit=7, value=bytes(LARGE)),
        put(id=4, deadline_us=TIMELY),
    ]
    bench.gate.enter(ME, ClientOps(ME, [], puts), size=LARGE)
    assert bench.begun == [1, 4]
    bench.put_done(1)
    assert bench.begun == [1, 4, 2, 3]

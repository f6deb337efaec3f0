"""Tests that admission control starts, queues or refuses operations, and survives overload."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

import pytest

from kvnode.core.messages.events import ClientOps, ErrorCode, Instant, Outcome, SessionId
from kvnode.core.requests.quorum.admission import QUANTUM, Admission, AdmissionDecision
from kvproto.policy import concurrency
from kvproto.policy.concurrency import INITIAL_LIMIT, ConcurrencyLimit
from tests.unit.core.builders import NOW, SECOND_US, at, get, put

MS = 1_000
MUCH_LATER = at(60 * SECOND_US)


def frame(session: int, ids: Iterable[int], *, deadline_us: Instant = MUCH_LATER) -> ClientOps:
    """Return a frame of gets, by default with a distant deadline."""
    gets = [get()._replace(id=op_id, deadline_us=deadline_us) for op_id in ids]
    return ClientOps(SessionId(session), gets, [])


def begun(verdict: AdmissionDecision) -> list[tuple[SessionId, int]]:
    """Return the (session, id) of each started operation: reads in order, then writes."""
    gets = [(ops.session, op.id) for ops in verdict.run for op in ops.gets]
    return gets + [(ops.session, op.id) for ops in verdict.run for op in ops.puts]


def refused(verdict: AdmissionDecision) -> list[tuple[SessionId, int]]:
    return [(session, failure.id) for session, failure in verdict.refused]


def admission(*, running: int = 4, waiting: int = 8, target_ms: int = 100) -> Admission:
    return Admission(running=running, waiting=waiting, target_ms=target_ms)


def slow(*, running: int, waiting: int, ended_each_10_ms: int) -> tuple[Admission, int]:
    """Return an admission control with a standing queue, and the time at which that formed.

    Half of the queue is filled at once, and `ended_each_10_ms` operations complete every 10 ms.
    """
    gate = admission(running=running, waiting=waiting)
    gate.arrive("greedy", frame(1, range(1, running + waiting // 2 + 1)), NOW)
    now = 0
    while not gate.has_standing_queue:
        now += 10 * MS
        gate.done(ended_each_10_ms, at(now))
        gate.check()
        assert gate.waiting, "it drained before it stood"
    return gate, now


def test_frame_within_the_limit_starts_unchanged() -> None:
    gate = admission()
    ops = frame(1, [1, 2, 3, 4])
    assert gate.arrive("a", ops, NOW).run == [ops]
    assert (gate.running, gate.waiting) == (4, 0)


def test_excess_operations_are_queued_and_start_as_others_complete() -> None:
    gate = admission()
    first = gate.arrive("a", frame(1, [1, 2, 3, 4, 5, 6, 7]), NOW)
    assert begun(first) == [(1, 1), (1, 2), (1, 3), (1, 4)]
    assert begun(gate.done(2, at(1))) == [(1, 5), (1, 6)]
    assert begun(gate.done(3, at(2))) == [(1, 7)]
    assert (gate.running, gate.waiting) == (2, 0)
    gate.check()


def test_operations_beyond_the_queue_limit_are_refused_with_a_retry_delay() -> None:
    gate = admission()
    verdict = gate.arrive("a", frame(1, range(1, 20)), NOW)
    assert len(begun(verdict)) == 4
    assert gate.waiting == 4, "one share alone may hold half"
    assert refused(verdict) == [(1, op_id) for op_id in range(9, 20)]
    failure = verdict.refused[0][1]
    assert (failure.code, failure.outcome) == (ErrorCode.OVERLOADED, Outcome.NONE)
    assert failure.retry_after_ms > 0
    assert failure.message == "node overloaded: 0 operations are queued"


def test_a_refused_write_is_not_applied() -> None:
    gate = admission(running=1, waiting=0)
    gate.arrive("a", frame(1, [1]), NOW)
    (failure,) = [x for _, x in gate.arrive("a", ClientOps(SessionId(1), [], [put()]), NOW).refused]
    assert (failure.code, failure.outcome) == (ErrorCode.OVERLOADED, Outcome.NOT_APPLIED)


def test_queued_puts_and_gets_keep_their_kind_when_started() -> None:
    gate = admission(running=1)
    gate.arrive("a", frame(1, [1]), NOW)
    gate.arrive("a", ClientOps(SessionId(1), [get()], [put()]), NOW)
    (ops,) = gate.done(1, NOW).run
    assert ([op.id for op in ops.gets], ops.puts) == ([get().id], [])
    (ops,) = gate.done(1, NOW).run
    assert (ops.gets, [op.id for op in ops.puts]) == ([], [put().id])


def test_clients_are_served_round_robin_regardless_of_queue_length() -> None:
    gate = admission(running=QUANTUM, waiting=100 * QUANTUM)
    gate.arrive("greedy", frame(1, range(1, 20 * QUANTUM)), NOW)
    gate.arrive("modest", frame(2, [1, 2, 3]), NOW)
    assert {(2, 1), (2, 2), (2, 3)} < set(begun(gate.done(QUANTUM, NOW)))


def test_greedy_client_leaves_queue_capacity_for_others() -> None:
    gate = admission(waiting=80)
    gate.arrive("greedy", frame(1, range(200)), NOW)
    assert gate.room("greedy", NOW) <= 1
    assert refused(gate.arrive("modest", frame(2, range(15)), NOW)) == []


def test_queued_operations_of_a_disconnected_client_are_dropped() -> None:
    gate = admission()
    gate.arrive("a", frame(1, range(6)), NOW)
    gate.arrive("b", frame(2, [7]), NOW)
    gate.forget("a", NOW)
    gate.check()
    assert gate.waiting == 1
    assert begun(gate.done(4, NOW)) == [(2, 7)]
    gate.forget("never came", NOW)
    gate.check()


def test_operation_whose_deadline_passes_in_the_queue_is_refused_unstarted() -> None:
    gate = admission(running=1)
    gate.arrive("a", frame(1, [1]), NOW)
    gate.arrive("a", frame(1, [2], deadline_us=at(50 * MS)), NOW)
    gate.arrive("a", frame(1, [3]), NOW)
    verdict = gate.done(1, at(50 * MS))
    assert begun(verdict) == [(1, 3)]
    ((session, failure),) = verdict.refused
    assert (session, failure.id, failure.code) == (1, 2, ErrorCode.OVERLOADED)
    assert "50 ms in the queue, which it joined at position 1" in failure.message
    gate.check()


def test_deliberately_throttled_queue_is_not_a_standing_queue() -> None:
    gate = admission(running=10, waiting=100, target_ms=100)
    gate.arrive("a", frame(1, range(50)), NOW)
    gate.resize(1, NOW, is_held_back=True)
    for tick in range(1, 30):
        gate.done(1, at(50 * MS * tick))
        assert not gate.has_standing_queue
    gate.resize(10, at(1_500 * MS))
    for tick in range(30, 33):
        gate.done(1, at(50 * MS * tick))
    assert gate.has_standing_queue, "it is as slow with all that may run"


def test_waited_us_is_the_queue_time_of_the_next_operation() -> None:
    gate = admission(running=1)
    assert gate.waited_us(NOW) == 0
    gate.arrive("a", frame(1, [1, 2]), NOW)
    gate.arrive("b", frame(2, [3]), at(5))
    assert gate.waited_us(at(7)) == 7
    gate.done(1, at(8))
    assert gate.waited_us(at(9)) == 4


def test_burst_that_drains_within_the_target_is_not_overload() -> None:
    gate = admission(running=10, waiting=1_000)
    assert refused(gate.arrive("a", frame(1, range(200)), NOW)) == []
    for tick in range(1, 21):
        gate.done(10, at(tick * 10 * MS))  # The backlog exceeds the target for only 90 ms.
        assert not gate.has_standing_queue
    assert gate.waiting == 0


def test_standing_queue_admits_only_what_can_complete_within_the_target() -> None:
    gate, now = slow(running=100, waiting=10_000, ended_each_10_ms=10)
    text, retry_ms = gate.refusal(at(now))
    assert 0.5 < gate.waiting / retry_ms < 2, "about a thousand a second, so as many ms"
    assert f"{gate.waiting:,} operations are queued" in text
    assert gate.room("greedy", at(now)) == 0
    assert gate.room("new", at(now)) == QUANTUM, "who has nothing waiting is not shut out"
    while gate.waiting > 40:
        now += 10 * MS
        gate.done(10, at(now))
    assert 0 < gate.room("greedy", at(now)) <= 100
    gate.check()


def test_drained_queue_accepts_bursts_again() -> None:
    gate, now = slow(running=100, waiting=10_000, ended_each_10_ms=10)
    while gate.waiting:
        now += 10 * MS
        gate.done(min(10, gate.running), at(now))
    assert not gate.has_standing_queue
    assert gate.room("greedy", at(now)) >= 5_000


def test_all_late_operations_of_a_client_are_refused_in_its_next_turn() -> None:
    gate = admission(running=1, waiting=100)
    gate.arrive("a", frame(1, [1]), NOW)
    gate.arrive("late", frame(2, range(10), deadline_us=at(50 * MS)), NOW)
    gate.arrive("b", frame(3, [1]), NOW)
    verdict = gate.done(1, at(60 * MS))
    assert (len(refused(verdict)), begun(verdict)) == (10, [(3, 1)])


def test_operation_that_would_miss_its_deadline_at_the_current_rate_is_not_started() -> None:
    gate, now = slow(running=100, waiting=10_000, ended_each_10_ms=10)
    for _ in range(10):  # A second slow round trip confirms the rate.
        gate.done(10, at(now := now + 10 * MS))
    soon, later = at(now + 100 * MS), at(now + 60 * SECOND_US)
    gate.arrive("hasty", frame(2, [1], deadline_us=Instant(soon)), at(now))
    gate.arrive("patient", frame(3, [1], deadline_us=Instant(later)), at(now))
    begins: list[tuple[SessionId, int]] = []
    ends: list[tuple[SessionId, int]] = []
    for _ in range(10):
        verdict = gate.done(10, at(now))
        begins += begun(verdict)
        ends += refused(verdict)
    assert (3, 1) in begins
    assert ends == [(2, 1)]


def test_one_round_trip_that_includes_a_pause_gets_no_later_operation_refused() -> None:
    gate = admission(running=4, waiting=100)
    gate.arrive("a", frame(1, range(4)), NOW)
    resumed = at(3 * SECOND_US)
    gate.done(4, resumed)
    verdict = gate.arrive("b", frame(2, range(8), deadline_us=at(8 * SECOND_US)), resumed)
    verdicts = [verdict, *(gate.done(1, at(3 * SECOND_US + MS)) for _ in range(4))]
    assert [len(begun(each)) for each in verdicts] == [4, 1, 1, 1, 1]


def test_first_completions_of_a_burst_are_not_used_to_estimate_throughput() -> None:
    """Completions are reported client by client, and the first may have taken a long time."""
    gate = admission(running=1_000, waiting=2_000, target_ms=500)
    gate.arrive("a", frame(1, range(2_000), deadline_us=at(5 * SECOND_US)), NOW)
    ends = [end for _ in range(100) for end in refused(gate.done(10, at(150 * MS)))]
    assert ends == []


def test_queue_is_not_considered_slow_before_any_operation_could_have_completed() -> None:
    gate = admission(running=100, waiting=1_000, target_ms=500)
    gate.arrive("a", frame(1, range(150)), NOW)
    for tick in range(1, 60):
        gate.arrive("a", frame(1, [1_000 + tick]), at(tick * 10 * MS))
    assert not gate.has_standing_queue, "a hundred may end any moment, and as many again"
    assert gate.room("a", at(600 * MS)) > 100


def running_after_ten_rounds(gate: Admission, latency_ms, now: int = 0) -> tuple[int, int]:
    """Complete all running operations ten times. Return how many run then, and the time."""
    for _ in range(10):
        gate.arrive("a", frame(1, range(1_000), deadline_us=at(1_000 * SECOND_US)), at(now))
        now += int(latency_ms(gate.running) * MS)
        gate.done(gate.running, at(now))
        gate.check()
    return gate.running, now


def test_concurrency_follows_the_speed_of_the_machine_and_starts_low_after_a_pause() -> None:
    gate = admission(running=1_000, waiting=100_000, target_ms=500)
    running, now = running_after_ten_rounds(gate, lambda count: count / 10)
    assert running == 1_000
    running, now = running_after_ten_rounds(gate, lambda count: 10 * count, now)
    assert 45 <= running <= 50
    _, now = running_after_ten_rounds(gate, lambda count: count / 10, now)
    gate.forget("a", at(now))
    gate.done(gate.running, at(now))
    later = at(now + 10 * SECOND_US)
    assert len(begun(gate.arrive("a", frame(1, range(100)), later))) == INITIAL_LIMIT


def test_latency_that_does_not_come_from_load_does_not_limit_concurrency() -> None:
    limit = ConcurrencyLimit(1_000, target_s=0.5)
    for second in range(10):
        limit.on_started(limit.size, limit.size, second)
        limit.update(0, second + 1)
    assert limit.size == 1_000


def test_stalled_node_detects_a_standing_queue_from_arrivals_alone() -> None:
    gate = admission(running=10, waiting=1_000)
    gate.arrive("a", frame(1, range(20)), NOW)
    for tick in range(1, 60):
        gate.arrive("a", frame(1, [100 + tick]), at(tick * 10 * MS))
    assert gate.has_standing_queue
    assert gate.room("a", at(600 * MS)) == 0


# ---- a simulated node ---------------------------------------------------------------------------


class _Machine:
    """A simulated node that completes operations in order at a fixed rate. Refusals cost time."""

    def __init__(self, gate: Admission, *, per_s: int, refusal_us: int) -> None:
        self.gate = gate
        self.cost_us = SECOND_US / per_s
        self.refusal_us = refusal_us
        self.work: deque[tuple[SessionId, int, Instant]] = deque()
        self.credit_us = 0.0
        self.useful = 0
        self.wasted = 0
        self.refused: list[tuple[SessionId, int]] = []

    def take(self, verdict: AdmissionDecision) -> None:
        for ops in verdict.run:
            self.work += [(ops.session, op.id, op.deadline_us) for op in ops.gets]
        self.refused += [(session, failure.id) for session, failure in verdict.refused]
        self.credit_us -= self.refusal_us * len(verdict.refused)

    def step(self, now: Instant, elapsed_us: int) -> list[tuple[SessionId, int]]:
        """Work for `elapsed_us`, and return the operations that completed before their deadline."""
        self.credit_us += elapsed_us
        timely = []
        while self.work and self.credit_us >= self.cost_us:
            self.credit_us -= self.cost_us
            session, op_id, deadline = self.work.popleft()
            if now < deadline:
                self.useful += 1
                timely.append((session, op_id))
            else:
                self.wasted += 1
            self.take(self.gate.done(1, now))
        if not self.work:
            self.credit_us = min(self.credit_us, 0.0)
        return timely


def _overload(
    machine: _Machine, *, load: float, per_s: int, timeout_ms: int, seconds: int, sessions: int
) -> None:
    """Open-loop arrivals at `load` times the capacity, from several sessions in turn."""
    step_us = 5 * MS
    op_id = 0
    due = 0.0
    for tick in range(seconds * SECOND_US // step_us):
        now = at(tick * step_us)
        due += load * per_s * step_us / SECOND_US
        new = int(due) - op_id
        share = 1 + tick % sessions
        if new:
            ids = range(op_id, op_id + new)
            ops = frame(share, ids, deadline_us=Instant(now + timeout_ms * MS))
            op_id += new
            machine.take(machine.gate.arrive(share, ops, now))
        machine.gate.check()
        machine.step(now, step_us)


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [400, 1_000, 5_000])
@pytest.mark.parametrize("sessions", [1, 7])
def test_goodput_stays_above_90_percent_at_three_times_capacity(
    timeout_ms: int, sessions: int
) -> None:
    per_s, seconds = 1_000, 10
    gate = Admission(running=128, waiting=16_384, target_ms=500)
    machine = _Machine(gate, per_s=per_s, refusal_us=10)
    _overload(
        machine, load=3, per_s=per_s, timeout_ms=timeout_ms, seconds=seconds, sessions=sessions
    )
    assert machine.useful >= 0.9 * per_s * seconds
    assert machine.wasted <= 0.05 * per_s * seconds


def test_goodput_collapses_under_overload_without_admission_control(monkeypatch) -> None:
    """This is the control: it shows that admission control causes the goodput measured above."""
    monkeypatch.setattr(concurrency, "INITIAL_LIMIT", 1_000_000)
    per_s, seconds = 1_000, 10
    machine = _Machine(
        Admission(running=1_000_000, waiting=0, target_ms=500), per_s=per_s, refusal_us=10
    )
    _overload(machine, load=3, per_s=per_s, timeout_ms=1_000, seconds=seconds, sessions=7)
    assert machine.useful < 0.3 * per_s * seconds


@pytest.mark.slow
def test_under_overload_a_light_client_is_served_alongside_a_greedy_one() -> None:
    per_s = 1_000
    gate = Admission(running=128, waiting=16_384, target_ms=500)
    machine = _Machine(gate, per_s=per_s, refusal_us=10)
    answered: list[tuple[SessionId, int]] = []
    for tick in range(2_000):
        now = at(tick * 5 * MS)
        machine.take(gate.arrive("greedy", frame(1, range(15)), now))
        if tick % 10 == 0:
            ops = frame(2, [tick], deadline_us=Instant(now + SECOND_US))
            machine.take(gate.arrive("modest", ops, now))
        answered += machine.step(now, 5 * MS)
    requested = 200
    assert sum(session == 2 for session, _ in answered) >= 0.95 * requested
    assert not [each for each in machine.refused if each[0] == 2]


def _sequence(verdicts: Sequence[AdmissionDecision]) -> list[tuple[SessionId, int]]:
    return [each for verdict in verdicts for each in begun(verdict)]


def test_operations_of_one_client_start_in_order() -> None:
    gate = admission(running=3, waiting=100)
    verdicts = [gate.arrive("a", frame(1, range(10 * n, 10 * n + 4)), NOW) for n in range(5)]
    verdicts += [gate.done(2, NOW) for _ in range(9)]
    order = [op_id for _, op_id in _sequence(verdicts)]
    assert order == sorted(order)
    assert len(order) == 20


def commit(ids: Iterable[int], number: int = 7) -> ClientOps:
    puts = [put(id=op_id, deadline_us=MUCH_LATER, commit=number) for op_id in ids]
    return ClientOps(SessionId(1), [], puts)


@pytest.mark.parametrize("waiting", [0, 8, 32_768])
def test_idle_node_starts_a_commit_that_exceeds_its_limits_in_one_event(waiting: int) -> None:
    gate, ops = admission(running=1_024, waiting=waiting), commit(range(2_048))
    verdict = gate.arrive("a", ops, NOW)
    assert (verdict.run, verdict.refused) == ([ops], [])
    gate.check()


def test_commit_is_queued_whole_and_starts_when_one_operation_has_completed() -> None:
    gate, ops = admission(), commit(range(100))
    gate.arrive("a", frame(2, range(4)), NOW)
    assert gate.arrive("b", ops, NOW).refused == []
    gate.check()
    assert len(gate.arrive("b", commit(range(100, 200), 8), NOW).refused) == 100
    assert gate.done(1, NOW).run == [ops]
    gate.check()


def test_commit_whose_deadline_passes_in_the_queue_is_refused_whole() -> None:
    gate = admission()
    gate.arrive("a", frame(2, range(4)), NOW)
    gate.arrive("b", commit(range(100)), NOW)
    verdict = gate.done(1, MUCH_LATER)
    assert (verdict.run, len(verdict.refused)) == ([], 100)

"""The contract of a node's clocks and timers, checked against the real ones and the simulator's.

A node reads a monotonic clock in whole microseconds and a wall clock in whole milliseconds since
1970, and it schedules calls after a delay. No test here asserts an upper bound on elapsed time that
it has not measured with the other clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator

import pytest

from kvnode.runtime import clock
from tests.sim.world.cluster import Cluster

DAY_MS = 86_400_000


class Node:
    """Reads the time and sets timers through a `Clock`, as the runtime does."""

    def __init__(self, source: clock.Clock) -> None:
        self.now_us, self.wall_ms = source.now_us, source.wall_ms
        self.call_soon = source.call_soon
        self._source = source

    def later(self, delay_us: int, act: Callable[[], None]) -> clock.Timer:
        return self._source.call_later(delay_us / 1e6, act)


class RealClock(Node):
    """The system's clocks and the timers of an event loop."""

    set_wall_offset = staticmethod(clock.set_wall_offset)

    def __init__(self) -> None:
        async def create() -> clock.Clock:
            return clock.LoopClock()

        self._loop = asyncio.new_event_loop()
        super().__init__(self._loop.run_until_complete(create()))

    def run(self, for_us: int) -> None:
        self._loop.run_until_complete(asyncio.sleep(for_us / 1e6))

    def close(self) -> None:
        clock.set_wall_offset(0)
        self._loop.close()


class SimulatedClock(Node):
    """The clocks and timers of one simulated node."""

    def __init__(self) -> None:
        world = Cluster(0, nodes=3)
        super().__init__(world.hosts[1].pump.clock)
        self.set_wall_offset = world.hosts[1].set_clock
        self.run = world.run

    def close(self) -> None:
        """Do nothing: the simulator holds no resources."""


Clock = RealClock | SimulatedClock


@pytest.fixture(params=[RealClock, SimulatedClock])
def node(request: pytest.FixtureRequest) -> Iterator[Clock]:
    made = request.param()
    yield made
    made.close()


def test_both_clocks_return_whole_numbers(node: Clock) -> None:
    node.run(1_500)
    assert type(node.now_us()) is type(node.wall_ms()) is int


def test_the_wall_clock_counts_milliseconds_since_1970(node: Clock) -> None:
    assert 2020 <= time.gmtime(node.wall_ms() // 1_000).tm_year < 2200


def test_the_monotonic_clock_counts_microseconds(node: Clock) -> None:
    wall_before, before = node.wall_ms(), node.now_us()
    node.run(20_000)
    elapsed_us = node.now_us() - before
    assert 19_999 <= elapsed_us <= 1_000 * (node.wall_ms() - wall_before + 2)


@pytest.mark.parametrize("offset_ms", [-DAY_MS, DAY_MS])
def test_an_offset_moves_only_the_wall_clock(node: Clock, offset_ms: int) -> None:
    def days_since(wall_ms: int) -> int:
        return round((node.wall_ms() - wall_ms) / DAY_MS)

    wall_before, before = node.wall_ms(), node.now_us()
    node.set_wall_offset(offset_ms)
    node.set_wall_offset(offset_ms)  # Offsets replace each other and do not add up.
    assert days_since(wall_before) == offset_ms // DAY_MS
    assert 0 <= node.now_us() - before < 1_000 * DAY_MS // 2
    node.set_wall_offset(0)
    assert days_since(wall_before) == 0


def test_a_timer_never_fires_early_or_within_the_call_that_sets_it(node: Clock) -> None:
    fired: dict[int, int] = {}
    before = node.now_us()
    for delay_us in (0, 2_000, 10_000):
        node.later(delay_us, lambda delay_us=delay_us: fired.setdefault(delay_us, node.now_us()))
    assert not fired
    node.run(11_000)
    assert list(fired) == [0, 2_000, 10_000]
    assert all(at + 1 >= before + delay_us for delay_us, at in fired.items())  # 1 is for rounding


def test_a_cancelled_timer_does_not_fire(node: Clock) -> None:
    fired: list[str] = []
    node.later(1_000, lambda: fired.append("cancelled")).cancel()
    node.later(1_000, lambda: fired.append("kept"))
    node.run(3_000)
    assert fired == ["kept"]


def test_call_soon_runs_callbacks_later_and_in_order(node: Clock) -> None:
    fired: list[int] = []
    for number in range(3):
        node.call_soon(lambda number=number: fired.append(number))
    assert not fired
    node.run(1_000)
    assert fired == [0, 1, 2]


def test_a_negative_delay_does_not_turn_the_clock_back(node: Clock) -> None:
    node.run(5_000)
    readings = [node.now_us()]
    node.later(-3_000, lambda: readings.append(node.now_us()))
    node.run(1_000)
    node.run(-1_000)
    readings.append(node.now_us())
    assert len(readings) == 3
    assert readings == sorted(readings)

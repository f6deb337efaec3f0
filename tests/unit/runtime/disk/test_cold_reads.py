"""Operations on cold records are deferred until the records are loaded, without delaying others."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ClientOps, Event, PeerUp, SessionId
from kvnode.core.turns.prefetch import PrefetchKeys
from kvnode.runtime.clock import LoopClock
from kvnode.runtime.disk.cold_reads import ColdReads
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import get
from tests.unit.runtime.builders import turns

KEYS = [encode_key("default", b"%d" % number) for number in range(6)]
EVERYTHING: list[Event] = [
    ClientOps(SessionId(9), [get(id=number + 1, key=key) for number, key in enumerate(KEYS)], ()),
    PeerUp(2),
]


def plan(events: Sequence[Event]) -> PrefetchKeys:
    gets = [get for event in events if isinstance(event, ClientOps) for get in event.gets]
    return PrefetchKeys([get.key for get in gets], [], [])


def ids(events: list[Event]) -> list[int]:
    return [op.id for event in events if isinstance(event, ClientOps) for op in event.gets]


class Bench(ColdReads):
    """Six records, some of which are on a slow disk."""

    def __init__(self, *, cold: int = 0, wait_s: float = 0.0) -> None:
        engine = FaultyEngine()
        engine.faults.cold.update(KEYS[:cold])
        self.heard: list[Event] = []
        super().__init__(
            engine, plan, LoopClock(), submit=self.heard.extend, on_crash=unexpected, wait_s=wait_s
        )


def unexpected(error: BaseException) -> None:
    raise AssertionError(error)


async def test_operations_on_cached_records_are_not_deferred() -> None:
    assert Bench().without_cold(EVERYTHING, KEYS) is EVERYTHING


async def test_operations_on_cold_records_are_submitted_after_the_read() -> None:
    bench = Bench(cold=5)
    now = bench.without_cold(EVERYTHING, KEYS)
    assert (ids(now), now[-1]) == ([6], PeerUp(2))
    assert (bench.readers.waiting, bench.heard) == (5, [])
    while not bench.heard:
        await turns()
    assert ids(bench.heard) == [1, 2, 3, 4, 5]
    assert bench.readers.waiting == 0
    bench.readers.close()


async def test_a_turn_waits_for_cold_records_only_if_it_needs_no_others() -> None:
    mixed, alone = Bench(cold=2, wait_s=10), Bench(cold=3, wait_s=10)
    assert alone.without_cold(EVERYTHING, KEYS[:3]) is EVERYTHING
    assert ids(mixed.without_cold(EVERYTHING, KEYS[:3])) == [3, 4, 5, 6]
    for bench in (mixed, alone):
        bench.readers.close()

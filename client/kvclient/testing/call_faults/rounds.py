"""The rounds of `Cluster.each_fault`."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, Self

from kvclient._api.client import Client
from kvclient.testing.call_faults import counts, plans
from kvclient.testing.call_faults.async_interceptor import AsyncInterceptor
from kvclient.testing.call_faults.blocks import Block
from kvclient.testing.call_faults.interceptor import Interceptor, expire
from kvclient.testing.call_faults.outcomes import CRASHES, PAUSES
from kvclient.testing.call_faults.reports import running_round
from kvclient.testing.call_faults.requests import deliver
from kvclient.testing.call_faults.scheduler import Scheduler
from kvclient.testing.call_faults.script import Script
from kvclient.testing.files import KitError
from kvproto.process.native import active_gevent

_MISSES_SHOWN = 5
_EMPTIED = (
    "Each round begins with empty keyspaces. If the test or a fixture stores data before the loop, "
    "store it inside the loop instead."
)


class Fault:
    """One round of `Cluster.each_fault`. In its `with` or `async with` block, one call fails.

    `str(fault)` names the call, its key, the application's line and the outcome.

    Attributes:
        number: The number of the fault, from 1. It is 0 in the first round, which has no fault.
    """

    def __init__(self, number: int, script: Script, connect: Callable[..., Client]) -> None:
        self.number = number
        self._script = script
        self._connect = connect
        self._scheduler: Scheduler | None = None
        self._keeps_locks = False
        self._running: tuple[Block, ExitStack] | None = None

    @property
    def outcome(self) -> str | None:
        """How the call fails, such as "refused" or "crashed". It is None in the first round."""
        if (planned := self._script.planned) is None:
            if self._scheduler is None or not self.number:
                return None
            return "paused" if (race := self._scheduler.race) in PAUSES else race.label
        return "crashed" if planned.outcome in CRASHES else planned.outcome.value

    @property
    def _kind(self) -> str:
        if (planned := self._script.planned) is None:
            return "races" if self.number else "no fault"
        return "crashes" if planned.outcome in CRASHES else "failed calls"

    def __str__(self) -> str:
        if (planned := self._script.planned) is not None:
            return f"{planned.call}: {planned.outcome}"
        if self._scheduler is None or not self.number:
            return "no fault"
        if (held := self._scheduler.held) is None:
            return "the callers run in another order"
        return f"{held.site.describe(held.call.keys)}: {self._scheduler.effect}"

    def __repr__(self) -> str:
        return f"<Fault {self.number}: {self}>"

    def __enter__(self) -> Self:
        if self._running is not None:
            raise KitError("`with fault:` cannot be nested: one block covers all threads and tasks")
        block = Block(self._script, patches := ExitStack(), self._scheduler)
        Interceptor(self._script, patches, block)
        AsyncInterceptor(self._script, patches, block)
        self._running = block, patches
        return self

    def __exit__(self, *_: Any) -> bool:
        block, is_crash = self._end(*_)
        self._complete(block)
        return is_crash

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *_: Any) -> bool:
        block, is_crash = self._end(*_)
        await asyncio.to_thread(self._complete, block)
        return is_crash

    def _end(self, *exception: Any) -> tuple[Block, bool]:
        """Return the block, and whether a crash explains the error that leaves it."""
        assert self._running is not None
        (block, patches), self._running = self._running, None
        is_crash = bool(patches.__exit__(*exception or (None, None, None)))
        if block.uncontrolled is not None and (not exception or exception[0] is None):
            block.uncontrolled.require_none()
        return block, is_crash

    def _complete(self, block: Block) -> None:
        """Let everything happen that the round has put off until the end of its block."""
        if block.is_dead:
            block.wait_for_calls()
        stuck, writes = None if self._keeps_locks else block.stuck, self._script.late_writes
        if stuck or writes:
            with self._connect(session=False, tls=self._script.credentials) as db:
                while writes:
                    deliver(writes.pop(0), db._connection)
                if stuck:
                    expire(stuck, db._connection)

    def _report(self) -> str:
        order = self._scheduler.describe() if self._scheduler else []
        if not self.number:
            first = "each_fault stopped in its first round, so the test fails even without a fault."
            lines = [first, *order, _EMPTIED]
        elif self._script.planned and not self._script.has_fired:
            early = (
                f"each_fault stopped before it injected fault {self.number}, so state from an "
                f"earlier round may be the cause. The fault was: {self}"
            )
            lines = [early, _EMPTIED]
        else:
            options = "crashes=True, " * self._keeps_locks + "races=True, " * bool(self._scheduler)
            again = f"Run it alone with each_fault({options}only={self.number})."
            lines = [f"Injected fault: {self}", *order, again]
        return "\n".join(lines)


def each_round(
    connect: Callable[..., Client],
    empty: Callable[[], None],
    only: int | None,
    *,
    crashes: bool = False,
    races: bool = False,
) -> Iterator[Fault]:
    """Yield a round that records the calls, and then a round for each of their failures.

    Args:
        connect: Returns a client of the cluster.
        empty: Removes all keys from the cluster.
        only: The number of the only fault to inject, or None for all.
        crashes: Whether to add rounds that end the block at a write.
        races: Whether to schedule the calls, and to add rounds that hold one of them back.
    """

    def run(number: int, script: Script, scheduler: Scheduler | None) -> Iterator[Fault]:
        fault = Fault(number, script, connect)
        fault._scheduler, fault._keeps_locks = scheduler, crashes
        empty()
        with running_round(fault._report):
            yield fault
        counts.add(fault._kind, 1)

    if races and active_gevent():
        raise KitError(
            "races=True cannot control greenlets, and gevent has patched this process: run the "
            "test without gevent's patches, or without races=True"
        )
    for kind in ("no fault", "failed calls", *["crashes"] * crashes, *["races"] * races):
        counts.add(kind, 0)
    with connect(session=False) as db:
        cluster_id = db.topology.cluster_id
    first, first_order = Script(cluster_id, None), Scheduler(None) if races else None
    yield from run(0, first, first_order)
    failures = plans.failures(first, crashes=crashes, races=races)
    holds = plans.Holds(first_order, len(failures) + 1)
    if only is not None and not 1 <= only <= len(failures):
        if (hold := holds.get(only)) is None:
            raise KitError(f"there is no fault {only}: this block has faults 1 to {len(failures)}")
        yield from run(only, Script(cluster_id, None), scheduler := Scheduler(hold))
        if not scheduler.has_reached_hold:
            raise KitError(f"there is no fault {only}: the callers make too few calls")
        return
    rarer: list[str] = []
    absent: list[str] = []
    for number, failure in enumerate(failures, 1):
        if only not in (None, number):
            continue
        script, site = Script(cluster_id, failure), failure.call.site
        yield from run(number, script, Scheduler(None) if races else None)
        # A thread from before the block, such as a heartbeat, calls at times of its own.
        if not (script.has_fired or site.is_outside):
            missed = rarer if site in script.repetitions else absent
            missed.append(f"  {number}: {failure.call}: {failure.outcome}")
    if only is None:
        for number, scheduler in holds.schedulers():
            yield from run(number, Script(cluster_id, None), scheduler)
    # Retries after conflicts vary between runs, so fewer calls from a line must not fail a test.
    if rarer:
        warnings.warn(_misses(rarer, "made the call less often"), RuntimeWarning, stacklevel=2)
    if absent:
        raise KitError(_misses(absent, "did not make the call"))


def _misses(faults: Sequence[str], cause: str) -> str:
    heading = (
        f"{len(faults)} of the faults never fired, because their rounds {cause}. If the "
        "application keeps state, such as a cache, clear that state in each round."
    )
    return "\n".join([heading, *faults[:_MISSES_SHOWN]])


class AsyncRounds(AsyncIterator[Fault]):
    """Iterates over rounds, and prepares each of them outside the event loop."""

    def __init__(self, rounds: Iterator[Fault]) -> None:
        self._rounds = rounds

    async def __anext__(self) -> Fault:
        if (fault := await asyncio.to_thread(next, self._rounds, None)) is None:
            raise StopAsyncIteration
        return fault

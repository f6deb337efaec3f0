"""The rounds of `Cluster.each_fault`."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Self

from kvclient._api.client import Client
from kvclient.testing.call_faults.async_interceptor import AsyncInterceptor
from kvclient.testing.call_faults.calls import track_scheduling
from kvclient.testing.call_faults.interceptor import Interceptor
from kvclient.testing.call_faults.reports import running_round
from kvclient.testing.call_faults.requests import deliver
from kvclient.testing.call_faults.script import Failure, Script
from kvclient.testing.files import KitError

_MISSES_SHOWN = 5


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
        self._patches: ExitStack | None = None

    @property
    def outcome(self) -> str | None:
        """How the call fails, such as "refused". It is None in the first round."""
        return None if self._script.planned is None else self._script.planned.outcome.value

    def __str__(self) -> str:
        planned = self._script.planned
        return "no fault" if planned is None else f"{planned.call}: {planned.outcome}"

    def __repr__(self) -> str:
        return f"<Fault {self.number}: {self}>"

    def __enter__(self) -> Self:
        if self._patches is not None:
            raise KitError("`with fault:` cannot be nested: one block covers all threads and tasks")
        self._patches = ExitStack()
        track_scheduling(self._patches)
        Interceptor(self._script, self._patches)
        AsyncInterceptor(self._script, self._patches)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._patches is not None
        self._patches.close()
        self._patches = None
        if writes := self._script.late_writes:
            with self._connect(session=False, tls=self._script.credentials) as db:
                while writes:
                    deliver(writes.pop(0), db._connection)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.__exit__)

    def _report(self) -> str:
        if not self.number:
            return "each_fault stopped in its first round, which has no fault."
        if not self._script.has_fired:
            return (
                f"each_fault stopped before it injected fault {self.number}, so state from an "
                f"earlier round may be the cause. The fault was: {self}"
            )
        return f"Injected fault: {self}\nRun it alone with each_fault(only={self.number})."


def each_round(
    connect: Callable[..., Client], empty: Callable[[], None], only: int | None
) -> Iterator[Fault]:
    """Yield a round that records the calls, and then a round for each of their failures.

    Args:
        connect: Returns a client of the cluster.
        empty: Removes all keys from the cluster.
        only: The number of the only fault to inject, or None for all.
    """

    def run(fault: Fault) -> Iterator[Fault]:
        empty()
        with running_round(fault._report):
            yield fault

    with connect(session=False) as db:
        cluster_id = db.topology.cluster_id
    yield from run(Fault(0, first := Script(cluster_id, None), connect))
    missed = []
    for number, failure in _plan(first.possible, only):
        script = Script(cluster_id, failure)
        yield from run(fault := Fault(number, script, connect))
        if not script.has_fired:
            missed.append((fault, failure.call.site in script.repetitions))
    # Retries after conflicts vary between runs, so fewer calls from a line must not fail a test.
    if rarer := [fault for fault, is_reached in missed if is_reached]:
        warnings.warn(_misses(rarer, "made the call less often"), RuntimeWarning, stacklevel=2)
    if absent := [fault for fault, is_reached in missed if not is_reached]:
        raise KitError(_misses(absent, "did not make the call"))


def _plan(possible: Sequence[Failure], only: int | None) -> list[tuple[int, Failure]]:
    """Number the failures in the order of the source, which does not depend on any race."""
    if not possible:
        raise KitError(
            "each_fault found no call to fail: inside `with fault:`, no kvclient of this process "
            "called this cluster. Subprocesses and Redis clients need network faults instead"
        )
    if only is not None and not 1 <= only <= len(possible):
        raise KitError(f"there is no fault {only}: this block has faults 1 to {len(possible)}")
    numbered = enumerate(sorted(possible, key=lambda failure: failure.call), 1)
    return [(number, failure) for number, failure in numbered if only in (None, number)]


def _misses(faults: Sequence[Fault], cause: str) -> str:
    lines = [f"  {fault.number}: {fault}" for fault in faults[:_MISSES_SHOWN]]
    heading = (
        f"{len(faults)} of the faults never fired, because their rounds {cause}. If the "
        "application keeps state, such as a cache, clear that state in each round."
    )
    return "\n".join([heading, *lines])


class AsyncRounds(AsyncIterator[Fault]):
    """Iterates over rounds, and prepares each of them outside the event loop."""

    def __init__(self, rounds: Iterator[Fault]) -> None:
        self._rounds = rounds

    async def __anext__(self) -> Fault:
        if (fault := await asyncio.to_thread(next, self._rounds, None)) is None:
            raise StopAsyncIteration
        return fault

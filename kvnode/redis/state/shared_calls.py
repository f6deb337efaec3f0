"""Lets concurrent commands share one call, as concurrent writes share one log sync.

Each command *joins* the call of a certain name, and adds its own *part* to it. The first command
*leads* the call: it waits for something while others join, and then runs the call for all parts.

    share = calls.join(name, part)
    if share.is_first:
        yield next_pass()
        yield from share.lead(run)      # `run(parts)` returns a result for each part.
    result = yield from share.result()

| calls                          | the leader waits for       | module under kvnode.redis |
|--------------------------------|----------------------------|---------------------------|
| writes of one member, and SPOP | its latches                | execution.combining       |
| writes of different members    | the event loop's next pass | typed.shared_writes       |
| pops from a list               | the previous call          | typed.lists.takers        |
| releases of a list's claims    | the event loop's next pass | typed.lists.takers        |

Invariant: a call begins after all its commands have joined, and ends before any has its result. It
therefore takes effect while each of them is running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, Generic, TypeVar

from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps

Part = TypeVar("Part")
Result = TypeVar("Result")


class Alone(Enum):
    """The result of a part for which the call has had no effect. Its command must run by itself."""

    ALONE = auto()


ALONE: Final = Alone.ALONE


@dataclass(slots=True)
class _Call:
    name: Hashable
    parts: list[Any]
    results: asyncio.Future[Sequence[Any]]


class Share(Generic[Part, Result]):
    """One command's place in a shared call."""

    __slots__ = ("_call", "_open", "_place", "is_first")

    def __init__(self, open_calls: dict[Hashable, _Call], call: _Call, place: int) -> None:
        self._open, self._call, self._place = open_calls, call, place
        self.is_first = place == 0
        """Whether this command must lead the call."""

    def lead(self, run: Callable[[list[Part]], Steps[Sequence[Result | Alone]]]) -> Steps[None]:
        """Close the call to further commands, and run it for those that have joined."""
        call = self._call
        if self._open.get(call.name) is call:
            del self._open[call.name]
        try:
            call.results.set_result((yield from run(call.parts)))
        except Exception as error:  # noqa: BLE001 (passed on: `result` raises it)
            call.results.set_exception(error)

    def result(self) -> Steps[Result | Alone]:
        """Wait for the call to end, and return this command's result or raise the call's error."""
        future = self._call.results
        results: Sequence[Result | Alone] = future.result() if future.done() else (yield future)
        return results[self._place]


class SharedCalls:
    """The shared calls of one node, by name."""

    def __init__(self) -> None:
        self._open: dict[Hashable, _Call] = {}
        self._running: dict[Hashable, asyncio.Future[None]] = {}
        """The calls for which `after_previous` makes the next ones wait."""

    def __len__(self) -> int:
        """Return the number of calls that commands can still join."""
        return len(self._open)

    def join(
        self, name: Hashable, part: Part, fits: Callable[[list[Part]], bool] = lambda _: True
    ) -> Share[Part, Any]:
        """Add a part to the open call of this name, if it `fits` its parts, or else to a new one.

        A call has at most `REQUESTS_PER_STEP` parts.
        """
        call = self._open.get(name)
        if call is None or len(call.parts) == REQUESTS_PER_STEP or not fits(call.parts):
            call = self._open[name] = _Call(name, [], asyncio.get_running_loop().create_future())
        call.parts.append(part)
        return Share(self._open, call, len(call.parts) - 1)

    def after_previous(self, name: Hashable, lead: Steps[None], hold_s: float) -> Steps[None]:
        """Run `lead` once the previous call of this name has ended, or has run for `hold_s`."""
        yield self._running.get(name) or next_pass()
        if name in self._running:  # Several full calls have waited, and they run concurrently.
            yield from lead
            return
        loop = asyncio.get_running_loop()
        ended = self._running[name] = loop.create_future()
        timer = loop.call_later(hold_s, self._let_next_start, name)
        yield from lead
        if not ended.done():
            timer.cancel()
            self._let_next_start(name)

    def _let_next_start(self, name: Hashable) -> None:
        self._running.pop(name).set_result(None)


def next_pass() -> asyncio.Future[None]:
    """Return a step that lets the other commands run which are ready in this pass of the loop."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    done.set_result(None)
    return done

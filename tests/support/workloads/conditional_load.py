"""Runs callers of conditional operations in the background, while a test injects faults."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager

import kvclient
from tests.support.processes.nodes import Nodes, until

TIMEOUT_S = 60
STUCK_S = 200
"""How long a test waits for progress before it fails."""

Step = Callable[[kvclient.AsyncClient], Awaitable[bool | None]]
"""One call of a caller. It returns False if the caller has finished."""

_POSSIBLE = (kvclient.Uncertain, kvclient.Unavailable, kvclient.Timeout, kvclient.LockLost)
"""The errors that the guarantees allow when nodes die or the machine stalls."""


class Callers:
    """The progress of the callers.

    Attributes:
        done: The number of steps that have succeeded.
        errors: The number of steps that have failed, by the error's type and message.
        longest_s: The duration of the longest step.
    """

    def __init__(self) -> None:
        self.done = 0
        self.errors: Counter[str] = Counter()
        self.longest_s = 0.0
        self.stopping = threading.Event()
        self.running: Future[None] = Future()

    def wait_for(self, steps: int) -> None:
        """Wait until this many more steps have succeeded, or all callers have finished."""
        wanted = self.done + steps
        until(
            lambda: self.done >= wanted or self.running.done(),
            within_s=STUCK_S,
            what=f"{steps} more calls",
        )

    def join(self) -> None:
        """Wait until all callers have finished, for as long as they make progress."""
        while not self.running.done():
            self.wait_for(1)

    async def run(self, seeds: str, steps: Sequence[Step], clients: int) -> None:
        """Connect the clients, and repeat each step concurrently on one of them."""
        async with AsyncExitStack() as stack:
            dbs = [
                await stack.enter_async_context(kvclient.AsyncClient(seeds, timeout=TIMEOUT_S))
                for _ in range(clients)
            ]
            async with asyncio.TaskGroup() as tasks:
                for number, step in enumerate(steps):
                    tasks.create_task(self._repeat(step, dbs[number % clients]))

    async def _repeat(self, step: Step, db: kvclient.AsyncClient) -> None:
        while not self.stopping.is_set():
            began = time.monotonic()
            try:
                if await step(db) is False:
                    return
                self.done += 1
            except _POSSIBLE as error:
                self.errors[f"{type(error).__name__}: {error}"] += 1
            self.longest_s = max(self.longest_s, time.monotonic() - began)


@contextmanager
def calling(nodes: Nodes, steps: Sequence[Step], *, clients: int = 0) -> Iterator[Callers]:
    """Repeat each step without pause until the block ends, by default on a client of its own."""
    callers = Callers()
    with ThreadPoolExecutor(1) as pool:
        running = callers.run(nodes.seeds, steps, clients or len(steps))
        callers.running = pool.submit(asyncio.run, running)
        try:
            yield callers
        finally:
            callers.stopping.set()
            callers.running.result()


def busiest_proposer(nodes: Nodes, callers: Callers, steps: int = 10) -> str:
    """Return the node that makes the most proposals during the callers' next steps."""
    before = {name: nodes.metric(name, "conditional_accepts") for name in nodes.ids}
    callers.wait_for(steps)
    return max(nodes.ids, key=lambda name: nodes.metric(name, "conditional_accepts") - before[name])

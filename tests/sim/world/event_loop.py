"""An asyncio event loop in virtual time, for the parts of the product that use tasks and futures.

The executor, the Redis front end and the client's typed calls take their loop from asyncio, and
their time and random bytes from the operating system. Inside `virtual_system`, all three belong to
the simulated process whose loop was entered last. The product code therefore runs unchanged, and
deterministically.

Invariants:
- A loop's callbacks wait while its process is paused, and never run after it has ended.
- An exception in a callback ends the simulation, instead of being logged.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from kvclient._transport import cluster_connection
from kvproto.process import real_time
from kvproto.transport import stream
from tests.sim.bugs.planted import Mutant, Place, planted

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host

_LOOPS: list[VirtualLoop] = []
"""The loops that were created inside the current `virtual_system`."""


class VirtualLoop(asyncio.AbstractEventLoop):
    """The event loop of one incarnation of a node, or of a client."""

    def __init__(self, host: Host, world: Cluster) -> None:
        self.host = host
        self.random = world.chance(f"loop {host.slot} {world.incarnations}")
        self._world = world
        self._incarnation = host.incarnation
        self._tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks. They are kept until `close`, so that no finalizer runs earlier."""
        self._is_closed = False
        _LOOPS.append(self)

    def enter(self) -> None:
        """Make this the running loop, because code of its process is about to run."""
        asyncio._set_running_loop(self)

    def time(self) -> float:
        return self._world.now_us / 1e6

    def time_ns(self) -> int:
        """Return the monotonic time in nanoseconds."""
        return 1_000 * self._world.now_us

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return self._is_closed

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self._schedule(0, asyncio.Handle(callback, args, self, context))

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        timer = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        # A real timer never fires early, so a loop that waits for a deadline always reaches it.
        return self._schedule(int(1e6 * delay) + 1, timer)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def _schedule(self, delay_us: int, handle: asyncio.Handle) -> asyncio.Handle:
        if self.host.incarnation is self._incarnation and not self._is_closed:
            self.host.later(delay_us, partial(_run_unless_cancelled, handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, because a cancelled timer is skipped when it is due."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        task._log_destroy_pending = False
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # asyncio also reports exceptions that nobody retrieved, from the finalizer of a future.
        if "handle" in context:
            raise context["exception"]

    def close(self) -> None:
        """Abandon the unfinished tasks."""
        self._is_closed = True
        self.enter()
        while self._tasks:
            coroutine = next(iter(self._tasks)).get_coro()
            # A coroutine that awaits something in a `finally` block must be closed again.
            with suppress(RuntimeError):
                coroutine.close()
            if coroutine.cr_frame is None:
                del self._tasks[next(iter(self._tasks))]


def _run_unless_cancelled(handle: asyncio.Handle) -> None:
    if not handle.cancelled():
        handle._run()


def _running() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


_CLOCKS = {
    "monotonic": lambda: _running().time(),
    "monotonic_ns": lambda: _running().time_ns(),
    "time_ns": lambda: 1_000_000 * _running().host.corrected_ms,
}


async def _resolve(host: str, *, timeout_s: float) -> tuple[str, ...]:
    return (host,)


def _system_calls() -> list[Place]:
    """Return a patch for each place where the product gets time, random bytes or a socket."""
    virtual_time = SimpleNamespace(**vars(time) | _CLOCKS)
    virtual_os = SimpleNamespace(**vars(os) | {"urandom": lambda n: _running().random.randbytes(n)})
    replacements = [("time", time, virtual_time), ("os", os, virtual_os)]
    replacements += [(name, getattr(time, name), clock) for name, clock in _CLOCKS.items()]
    replacements += [
        ("monotonic", real_time.monotonic, _CLOCKS["monotonic"]),
        ("since_boot", real_time.since_boot, _CLOCKS["monotonic"]),
        ("uniform", random.uniform, lambda low, high: _running().random.uniform(low, high)),
    ]
    prefixes = (
        "kvnode.runtime.clock", "kvnode.runtime.clients.", "kvnode.redis.", "kvclient._base.clock",
        "kvclient._calls.", "kvclient._api.containers.", "kvclient._transport.cluster_connection",
    )  # fmt: skip
    places: list[Place] = [(stream, "resolve", _resolve), (stream, "_shut", lambda _: None)]
    places.append((cluster_connection, "Random", lambda: _running().random))
    return places + [
        (module, name, virtual)
        for path, module in sorted(sys.modules.items())
        if path.startswith(prefixes)
        for name, real, virtual in replacements
        if vars(module).get(name) is real
    ]


@contextmanager
def virtual_system() -> Iterator[None]:
    """Let the runtime use the time and the random numbers of the loop that was entered last."""
    with planted(Mutant("virtual system", "", _system_calls)):
        try:
            yield
        finally:
            try:
                while _LOOPS:
                    _LOOPS.pop().close()
            finally:
                asyncio._set_running_loop(None)

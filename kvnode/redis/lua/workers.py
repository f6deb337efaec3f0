"""The processes in which scripts run.

A single call of Lua's library, such as a search with a bad pattern, can run for hours or overflow
the C stack, and no hook can interrupt it. Scripts therefore run in processes that the node can
kill. A worker starts when a script needs one, runs one script at a time, and ends when it is idle.

`script_ms` limits the processor time of the worker, and so not the waits for a script's commands.
A script that lasts longer than that is *long*, and makes way for other scripts.

The node and a worker take turns at sending a message. Each has a length of 15 digits and a body.
The node's bodies are RESP. A worker's message begins with a `Kind`.
"""

from __future__ import annotations

import asyncio
import math
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from importlib.util import find_spec
from os import PRIO_PROCESS, environ, getpid, getpriority, setpriority
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from kvnode.core.messages.events import ErrorCode
from kvnode.core.settings import Limits
from kvnode.redis.protocol.replies import CommandError, Reply, encode

IDLE_S = 60.0
"""A worker ends when it has had no script for this long."""
SLOW_S = 0.25
"""A script that computes for this long without a message leaves the processor to the node."""
DURATION_FACTOR = 60
"""A script is stopped after this many times `script_ms`, including the waits for its commands."""
_NICENESS = 10
_START_S = 30.0
_LOADER_VARIABLES = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")
_HEAD_BYTES = 16
_RECEIVE_BYTES = 64 << 10
_OUT_OF_MEMORY = 3
"""The exit status of a worker whose allocation has failed."""


class Kind(Enum):
    """The meaning of a worker's message."""

    CALL_2 = b"2"
    """A command, whose reply the script wants in RESP 2."""
    CALL_3 = b"3"
    CHECK_RIGHTS = b"A"
    HASH = b"H"
    LOG = b"L"
    RESULT = b"R"
    """The encoded reply. After this kind and the two below, the worker waits for another script."""
    ERROR = b"E"
    SYNTAX_ERROR = b"C"


class Message(NamedTuple):
    """A message from a worker."""

    kind: Kind
    body: bytes


class Stopped(Exception):
    """A script was stopped, and its worker has ended. The message gives the reason."""


class Worker:
    """One process, and the state of the script that it runs.

    Raises:
        OSError: The process could not be started.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits, self._loop = limits, asyncio.get_running_loop()
        lupa = find_spec("lupa")
        assert lupa is not None and lupa.origin is not None, "lupa is a dependency"
        program, packages = Path(__file__).with_name("worker_main.py"), Path(lupa.origin).parents[1]
        arguments = [program, packages, limits.script_bytes, getpid(), limits.script_ms]
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-I", "-S", *map(str, arguments)],
                    stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=subprocess.DEVNULL,
                    cwd="/", env=_loader_environment(),
                )  # fmt: skip
            except OSError:
                self._socket.close()
                raise
        self._socket.setblocking(False)
        self._why_stopped = ""
        self.timer: asyncio.TimerHandle | None = None
        self.is_ready = False
        """Whether the process waits for a script."""
        self.is_demoted = False
        """Whether the process has a lower priority, which only root could raise again."""
        self.user = ""
        self.has_slot = False
        """Whether its script counts towards `script_workers`."""
        self.began_at = 0.0
        self.has_stored: Callable[[], bool] = bool
        """Returns whether the script has begun a write that stopping it would not undo."""

    @property
    def is_alive(self) -> bool:
        """Whether the process has neither been stopped nor ended."""
        return not self._why_stopped and self._process.poll() is None

    async def exchange(self, value: Reply, protocol: int = 2) -> Message:
        """Send a value, and return the worker's next message.

        Raises:
            Stopped: The process has ended.
        """
        parts: list[bytes] = [b""]
        encode(value, protocol, parts)
        parts[0], self.is_ready = b"%015d" % sum(map(len, parts)), False
        with suppress(ConnectionError):  # Receiving finds the reason.
            await self._loop.sock_sendall(self._socket, b"".join(parts))
        slow = self._loop.call_later(SLOW_S, self._demote)
        try:
            return await self.receive()
        finally:
            slow.cancel()

    async def receive(self) -> Message:
        """Return the worker's next message, or raise `Stopped`."""
        data, size = bytearray(), _HEAD_BYTES
        while len(data) < size:
            piece = b""
            with suppress(ConnectionError):
                piece = await self._loop.sock_recv(self._socket, _RECEIVE_BYTES)
            if not piece or self._why_stopped:
                raise Stopped(self._why_stopped or await self._why_ended())
            data += piece
            if size == _HEAD_BYTES <= len(data):
                size += int(data[1:_HEAD_BYTES])
                if size > (limit := self._limits.client_bytes):
                    raise Stopped(f"its reply or one of its commands exceeds {limit:,} bytes")
        kind = Kind(bytes(data[:1]))
        self.is_ready = kind in (Kind.RESULT, Kind.ERROR, Kind.SYNTAX_ERROR)
        return Message(kind, bytes(memoryview(data)[_HEAD_BYTES:]))

    def stop(self, why: str) -> None:
        """Kill the process. The exchange in flight, or the next one, raises `Stopped`."""
        self._why_stopped = self._why_stopped or why
        self._process.kill()

    def stop_after(self, seconds: float, why: str) -> None:
        """Set the time at which the process is killed."""
        self.cancel_timer()
        self.timer = self._loop.call_later(seconds, self.stop, why)

    def cancel_timer(self) -> None:
        """Cancel what was to happen to the process."""
        if self.timer is not None:
            self.timer.cancel()

    def close(self, *, waits: bool) -> None:
        """End the process. Unless `waits` is set, a thread collects its exit status."""
        self.cancel_timer()
        self.stop("the node is stopping")
        self._socket.close()
        if waits:
            self._process.wait()
        else:
            self._loop.run_in_executor(None, self._process.wait)

    def _demote(self) -> None:
        if not self.is_demoted and self.is_alive:
            self.is_demoted = True
            with suppress(OSError):  # The process has just ended.
                setpriority(
                    PRIO_PROCESS, self._process.pid, getpriority(PRIO_PROCESS, 0) + _NICENESS
                )

    async def _why_ended(self) -> str:
        status = await asyncio.to_thread(self._process.wait)
        if status == _OUT_OF_MEMORY:
            return f"it needs more than {self._limits.script_bytes:,} bytes (script_bytes)"
        if status == -signal.SIGPROF:
            return f"it computed for more than {self._limits.script_ms:,} ms (script_ms)"
        return self._why_stopped or f"its interpreter ended with status {status}"


def _loader_environment() -> dict[str, str]:
    """Return the variables that Python may need to start. The others can hold secrets."""
    return {name: environ[name] for name in _LOADER_VARIABLES if name in environ}


class Workers:
    """The workers of a node. Scripts get them in the order of their arrival."""

    def __init__(self) -> None:
        self.busy: list[Worker] = []
        self._idle: list[Worker] = []
        self._taken: Counter[str] = Counter()
        """The number of workers that each user has, or is about to get."""
        self._waiting: dict[asyncio.Future[None], tuple[str, Limits]] = {}
        self._is_closed = False

    async def take(self, user: str, limits: Limits, most_s: float = math.inf) -> Worker:
        """Return a worker whose time limit has begun. The caller must pass it to `give_back`.

        `user` is empty in a cluster without users. `most_s` shortens the wait for a worker.

        Raises:
            CommandError: No worker became free in time, or none could be started.
        """
        await self._await_slot(user, limits, most_s)
        worker = None
        try:
            worker = self._take_idle() or Worker(limits)
            if not worker.is_ready:
                worker.stop_after(_START_S, "it did not start in time")
                await worker.receive()
        except BaseException as error:
            self._free_slot(user)
            if worker is not None:
                worker.close(waits=self._is_closed)
            if isinstance(error, OSError | Stopped):
                text = f"cannot start a process for the script: {error}"
                raise CommandError(text, "TRYAGAIN") from None
            raise
        worker.user, worker.began_at = user, monotonic()
        worker.has_slot = True
        worker.cancel_timer()
        loop = asyncio.get_running_loop()
        worker.timer = loop.call_later(limits.script_ms / 1_000, self._on_long, worker, limits)
        self.busy.append(worker)
        return worker

    def give_back(self, worker: Worker) -> None:
        """Keep a worker for the next script, unless its script was slow or has not ended."""
        self.busy.remove(worker)
        worker.has_stored = bool
        if worker.is_ready and worker.is_alive and not worker.is_demoted:
            worker.cancel_timer()
            worker.timer = asyncio.get_running_loop().call_later(IDLE_S, self._retire, worker)
            self._idle.append(worker)
        else:
            worker.close(waits=self._is_closed)
        if worker.has_slot:
            self._free_slot(worker.user)

    def close(self) -> None:
        """End all workers, because the node stops."""
        self._is_closed = True
        for worker in self.busy:
            worker.stop("the node is stopping")
        while self._idle:
            self._idle.pop().close(waits=True)

    def _on_long(self, worker: Worker, limits: Limits) -> None:
        """Free the slot of a long script, unless `script_workers` such scripts are running."""
        most_ms = DURATION_FACTOR * limits.script_ms
        why = f"it ran for more than {most_ms:,} ms ({DURATION_FACTOR} times script_ms)"
        worker.stop_after((most_ms - limits.script_ms) / 1_000, why)
        if sum(not each.has_slot for each in self.busy) < limits.script_workers:
            worker.has_slot = False
            self._free_slot(worker.user)

    def _take_idle(self) -> Worker | None:
        while self._idle:
            if (worker := self._idle.pop()).is_alive:
                return worker
            worker.close(waits=False)
        return None

    def _retire(self, worker: Worker) -> None:
        self._idle.remove(worker)
        worker.close(waits=False)

    def _has_slot(self, user: str, limits: Limits) -> bool:
        """Return whether a user may have another worker. A quarter are kept for other users."""
        most = limits.script_workers
        return self._taken.total() < most and not (user and self._taken[user] >= most - most // 4)

    async def _await_slot(self, user: str, limits: Limits, most_s: float) -> None:
        if self._has_slot(user, limits):
            self._taken[user] += 1
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting[granted] = user, limits
        wait_s = min(most_s, (limits.script_ms + limits.timeout_ms) / 1_000)
        try:
            await asyncio.wait([granted], timeout=wait_s)
        finally:
            self._waiting.pop(granted, None)
        if not granted.done():
            text = "node overloaded: other scripts kept its workers busy (script_workers)"
            raise CommandError(text, "TRYAGAIN", ErrorCode.OVERLOADED)

    def _free_slot(self, user: str) -> None:
        self._taken -= Counter([user])
        for granted, (waiter, limits) in self._waiting.items():
            if self._has_slot(waiter, limits):
                self._taken[waiter] += 1
                del self._waiting[granted]
                granted.set_result(None)
                return

"""Runs the evictor's generators, and makes their requests on this node's coordinator and store.

Invariant: every request gets exactly one result, so every task ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from typing import Any, NamedTuple, TypeVar

from kvnode.core.jobs.service import NewId, Tick
from kvnode.core.keys import StorageKey
from kvnode.core.latches.requester import Hold, Latches, pin_of
from kvnode.core.latches.table import EXCLUSIVE
from kvnode.core.messages import (
    ClientGet,
    ClientWrite,
    Failure,
    Instant,
    ReplicaRead,
    Scan,
    SessionId,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.usage import OWN_SESSIONS
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.ring.quorums import complete_r
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Record
from kvnode.core.versions.resolve import EVICTION_MARK
from kvnode.core.writes.operation import Operation

EVICTION_SESSION = SessionId(OWN_SESSIONS + 1)
RETRY_US = 1_000_000
_TIMEOUT_US = 5_000_000
_LATCH_POLL_US = 1_000, 20_000
"""The shortest and the longest pause between looks for a latch, which is granted between turns."""


class LocalRead(NamedTuple):
    """Requests this node's record. A write in the next step meets that very record."""

    key: StorageKey


class QuorumRead(NamedTuple):
    """Requests a record that includes every acknowledged write that a level sees."""

    key: StorageKey
    level: Consistency | None = None
    """None stands for the keyspace's level."""


class Write(NamedTuple):
    """Requests a write, whose result is a PutResult."""

    key: StorageKey
    operation: Operation
    seen: Context
    timestamp: int


class Pause(NamedTuple):
    """Requests a delay. It must be the only request of its step."""

    delay_us: int


class Latch(NamedTuple):
    """Requests that no Redis command uses a key, until the task ends or requests `Unlatch`."""

    key: StorageKey


class Unlatch(NamedTuple):
    """Lets commands use the task's key again."""


class Postponed(Exception):
    """A task cannot be completed now."""

    def __init__(self, delay_us: int = RETRY_US) -> None:
        self.delay_us = delay_us


_Result = TypeVar("_Result")
_Request = LocalRead | QuorumRead | Write | Scan | Pause | Latch | Unlatch
Steps = Generator[Sequence[_Request], Any, _Result]


def client_id(replica: Replica) -> bytes:
    """Return the bytes with which the write ids of this node's evictor begin."""
    return EVICTION_MARK + replica.actor.to_bytes(8)[len(EVICTION_MARK) :]


@dataclass(slots=True)
class _Task:
    keyspace: Keyspace
    steps: Steps[None]
    on_end: Callable[[int], None]
    requests: Sequence[_Request] = ()
    results: list[Any] = field(default_factory=list)
    """The results of `requests`. None stands for a failure."""
    outstanding: int = 0
    hold: Hold | None = None


class Runner:
    """The tasks in flight. A failed request raises `Postponed` in its task."""

    __slots__ = (
        "_coordinator", "_latches", "_latching", "_new_id", "_now", "_paused", "_ready", "_replica",
        "_wake", "awaited", "window",
    )  # fmt: skip

    def __init__(
        self,
        replica: Replica,
        coordinator: Coordinator,
        latches: Latches,
        new_id: NewId,
        wake: Callable[[], None],
        window: int,
    ) -> None:
        self._replica, self._coordinator = replica, coordinator
        self._new_id, self._wake = new_id, wake
        self._latches, self._now = latches, 0
        self._latching: dict[int, int] = {}
        """For each `Latch` that has not been granted, when it fails. The earliest comes first."""
        self._ready: deque[_Task] = deque()
        self._paused: list[tuple[int, int, _Task]] = []
        """A heap of tasks by the end of their pause. They do not count towards the window."""
        self.awaited: dict[int, tuple[_Task, int]] = {}
        """For each outstanding request, its task and its index in the task's step."""
        self.window = window
        """While this many requests are outstanding, no task takes another step."""

    def start(self, keyspace: Keyspace, steps: Steps[None], on_end: Callable[[int], None]) -> None:
        """Add a task. `on_end` receives the microseconds by which it was postponed, or 0."""
        self._ready.append(_Task(keyspace, steps, on_end))

    def resumes_at(self) -> int:
        """Return when a task that waits for no message may continue, or 0 if there is none."""
        times = [self._paused[0][0]] if self._paused else []
        if self._latching:
            waited_us = self._now + _TIMEOUT_US - next(reversed(self._latching.values()))
            times.append(self._now + min(max(_LATCH_POLL_US[0], waited_us // 2), _LATCH_POLL_US[1]))
        return min(times, default=0)

    def keys_for(self, request_id: int) -> list[StorageKey]:
        """Return the keys whose records must be fetched for the turn of a request's result."""
        if (found := self.awaited.get(request_id)) is None:
            return []
        request = found[0].requests[found[1]]
        return [request.key] if isinstance(request, LocalRead) else []

    def on_result(self, request_id: int, result: object) -> None:
        """Store a request's result, which is None if the request has failed."""
        if (found := self.awaited.pop(request_id, None)) is not None:
            task, index = found
            task.results[index] = result
            task.outstanding -= 1
            if not task.outstanding:
                self._ready.appendleft(task)

    def run(self, tick: Tick) -> None:
        """Take the next step of each task that has its results."""
        self._now = tick.now
        while self._latching and self._latching[number := next(iter(self._latching))] <= tick.now:
            self._unlatch(self.awaited[number][0])
            self._on_latched(number, None)
        while self._paused and self._paused[0][0] <= tick.now:
            self._ready.append(heappop(self._paused)[2])
        while True:
            for result in tick.out.clients.pop(EVICTION_SESSION, ()):
                self.on_result(result.id, None if isinstance(result, Failure) else result)
            if not self._ready or len(self.awaited) >= self.window:
                return
            writes: list[ClientWrite] = []
            while self._ready and len(self.awaited) < self.window:
                if self._advance(task := self._ready.popleft()):
                    self._request(task, writes, tick)
                else:
                    self._unlatch(task)
            self._coordinator.on_writes(EVICTION_SESSION, writes)
            self._coordinator.end()

    def _advance(self, task: _Task) -> bool:
        """Give a task its results and take its next requests. Return False if it has ended."""
        try:
            if None in task.results:
                task.requests = task.steps.throw(Postponed())
                return True
            for index, request in enumerate(task.requests):
                if isinstance(request, LocalRead):
                    if not self._replica.has_fetched(request.key):
                        return True  # The task has waited beyond that turn, so it reads again.
                    task.results[index] = self._replica.peek(request.key)
            task.requests = task.steps.send(task.results or None)
        except StopIteration:
            task.on_end(0)
        except UnreadableRecord:
            task.on_end(RETRY_US)
        except Postponed as exc:
            task.on_end(exc.delay_us)
        else:
            return True
        return False

    def _request(self, task: _Task, writes: list[ClientWrite], tick: Tick) -> None:
        keyspace, deadline = task.keyspace, Instant(tick.now + _TIMEOUT_US)
        topology = self._replica.topology
        scope = node_scope(topology, self._replica.number) if topology.is_multi_region else None
        task.results, task.outstanding = [None] * len(task.requests), len(task.requests)
        for index, request in enumerate(task.requests):
            number = self._new_id()
            self.awaited[number] = task, index
            match request:
                case LocalRead(key):
                    read = ReplicaRead(number, key, deadline, b"", metadata_only=True)
                    tick.out.send(self._replica.number, read)
                case Write(key, operation, seen, timestamp):
                    write_id = client_id(self._replica) + number.to_bytes(8)
                    header = (number, key, keyspace, keyspace.w, deadline, seen)
                    writes.append(ClientWrite(*header, write_id, timestamp, operation, scope=scope))
                case QuorumRead(key, level):
                    r, at = complete_r(topology, keyspace), scope and scope._replace(level=level)
                    get = ClientGet(
                        number, key, keyspace, r, deadline, NOTHING_SEEN, b"", False, scope=at
                    )
                    self._coordinator.read_record(get, partial(self._on_record, number))
                case Pause(delay_us):
                    del self.awaited[number]
                    task.results = []
                    heappush(self._paused, (tick.now + delay_us, number, task))
                case Latch(key):
                    name = int.from_bytes(key[:8])
                    wanted = {keyspace.name: dict.fromkeys((name, pin_of(name)), EXCLUSIVE)}
                    hold = task.hold = self._latches.acquire(wanted, is_everywhere=True)
                    self._latching[number] = deadline
                    if hold.is_granted:
                        self._on_latched(number, hold)
                    else:
                        hold.on_granted = partial(self._on_latched, number, hold)
                case Unlatch():
                    self._unlatch(task)
                    self.on_result(number, request)
                case Scan():
                    tick.out.scans.append(request._replace(id=number))

    def _on_latched(self, request_id: int, hold: Hold | None) -> None:
        del self._latching[request_id]
        self.on_result(request_id, hold)
        self._wake()

    def _unlatch(self, task: _Task) -> None:
        if (hold := task.hold) is not None:
            task.hold = None
            self._latches.release(hold)

    def _on_record(self, request_id: int, record: Record | None, is_complete: bool) -> None:
        self.on_result(request_id, record if is_complete else None)
        self._wake()

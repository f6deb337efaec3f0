"""Identifies the threads, tasks and pool jobs that a block starts, directly or indirectly.

Python has no hook for their start, so the three methods that start them are wrapped while a block
runs, in any implementation of the event loop. The wrappers set a context variable, which libraries
such as anyio and asgiref carry to the threads that work for a caller.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeAlias
from weakref import WeakSet

from kvclient.testing.call_faults import stacks
from kvclient.testing.call_faults.patches import wrap_loop_methods, wrap_method
from kvclient.testing.call_faults.stacks import Line
from kvproto.process.real_time import monotonic

_TIMEOUT_CALLBACKS = ("_on_timeout", "_release_waiter", "_timeout")
"""The callbacks of `asyncio.timeout`, of `wait_for` in Python 3.11, and of anyio's deadlines."""

Origin: TypeAlias = tuple[str, Line]
"""The kind of a caller, and the line that has started it."""
Lineage: TypeAlias = tuple[tuple[Origin, int], ...]
"""For a caller and each of its ancestors, the origin and its count. It is the same in each round,
even if a library starts a thread in only some of them.
"""


@dataclass(eq=False)
class Group:
    """The callers of one block, which together stand for one process."""

    is_dead: bool = False
    tasks: set[asyncio.Task[Any]] = field(default_factory=set)
    """The tasks that have not finished."""
    known_tasks: WeakSet[asyncio.Task[Any]] = field(default_factory=WeakSet)
    timeouts: list[tuple[asyncio.Handle, float]] = field(default_factory=list)
    """The timers of the tasks' timeouts, each with the monotonic time at which it is due."""

    def add(self, task: asyncio.Task[Any]) -> None:
        """Note a task of one of the callers."""
        self.tasks.add(task)
        self.known_tasks.add(task)

    def forget(self, task: asyncio.Task[Any]) -> None:
        """Drop a finished task. After a crash, asyncio must not log its error as unretrieved."""
        self.tasks.discard(task)
        if self.is_dead and not task.cancelled():
            task.exception()


@dataclass(eq=False)
class Caller:
    """A thread, a task or a job of a thread pool.

    Attributes:
        group: None for a caller that no block has started.
        order: Sorts the callers of a group by their start, each directly before its descendants.
    """

    group: Group | None
    lineage: Lineage = ()
    order: tuple[int, ...] = ()
    started_at: Line | None = None
    children: Counter[Origin] = field(default_factory=Counter)

    def new_child(self, kind: str, line: Line) -> Caller:
        """Return a caller that this one starts."""
        if self.group is None:
            return Caller(None, started_at=line)
        self.children[origin := (kind, line)] += 1
        lineage = (*self.lineage, (origin, self.children[origin]))
        return Caller(self.group, lineage, (*self.order, self.children.total()), line)

    @property
    def is_dead(self) -> bool:
        """Whether the caller's block has crashed."""
        return self.group is not None and self.group.is_dead


OUTSIDER = Caller(None)
current: ContextVar[Caller] = ContextVar("caller", default=OUTSIDER)


@contextmanager
def acting_as(caller: Caller) -> Iterator[None]:
    """Make a caller the current one."""
    before = current.get()
    current.set(caller)
    try:
        yield
    finally:
        current.set(before)


def track_scheduling(patches: ExitStack) -> None:
    """Give each thread, task and job a caller of its own, until `patches` is closed."""
    wrap_loop_methods(patches, create_task=_create_task, call_later=_set_timer, call_at=_set_timer)
    wrap_method(patches, ThreadPoolExecutor, "submit", _submit)
    wrap_method(patches, threading.Thread, "start", _start)


def _create_task(create: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    with acting_as(child := _new_child("task")):
        task = create(*arguments, **options)
    if child.group is not None:
        child.group.add(task)
        task.add_done_callback(child.group.forget)
    return task


def _set_timer(set_timer: Callable[..., Any], /, loop: Any, *arguments: Any, **options: Any) -> Any:
    timer, group = set_timer(loop, *arguments, **options), current.get().group
    is_timeout = any(getattr(x, "__name__", "") in _TIMEOUT_CALLBACKS for x in arguments[1:2])
    if group is not None and is_timeout and hasattr(timer, "when"):  # uvloop: not if it is due.
        group.timeouts.append((timer, monotonic() + timer.when() - loop.time()))
    return timer


def _submit(submit: Callable[..., Any], pool: object, /, *arguments: Any, **options: Any) -> Any:
    child = _new_child("job")
    with acting_as(OUTSIDER):  # A new worker thread also serves later rounds.
        return submit(pool, _run_as, child, *arguments, **options)


def _start(start: Callable[..., None], thread: threading.Thread) -> None:
    child, real_run = _new_child("thread"), thread.run

    def run() -> None:
        try:
            _run_as(child, real_run)
        except BaseException:
            if not child.is_dead:  # The threads of a crashed process end silently.
                raise
        finally:
            vars(thread).pop("run", None)

    vars(thread)["run"] = run
    start(thread)


def _new_child(kind: str) -> Caller:
    frames = stacks.outer_frames()
    starters = (frame for frame in frames if stacks.package_of(frame) != "asyncio")
    if (starter := next(starters, None)) is None or stacks.is_client(starter):
        return OUTSIDER  # The client's own threads and tasks outlive a block.
    return current.get().new_child(kind, stacks.application_line(frames))


def _run_as(
    caller: Caller, function: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    with acting_as(caller):
        return function(*arguments, **options)

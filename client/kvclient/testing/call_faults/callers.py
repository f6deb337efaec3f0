"""Identifies the threads, tasks and pool jobs that a block starts, directly or indirectly.

Python has no hook for their start, so the three methods that start them are wrapped while a block
runs. The wrappers only set a context variable, which libraries such as anyio and asgiref carry to
the threads that work for a caller.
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

from kvclient.testing.call_faults import stacks
from kvclient.testing.call_faults.patches import replace_method
from kvclient.testing.call_faults.stacks import Line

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

    def create_task(*arguments: Any, **options: Any) -> asyncio.Task[Any]:
        with acting_as(child := _new_child("task")):
            task: asyncio.Task[Any] = real_create_task(*arguments, **options)
        if child.group is not None:
            child.group.tasks.add(task)
            task.add_done_callback(child.group.forget)
        return task

    def submit(pool: ThreadPoolExecutor, /, *arguments: Any, **options: Any) -> Any:
        child = _new_child("job")
        with acting_as(OUTSIDER):  # A new worker thread also serves later rounds.
            return real_submit(pool, _run_as, child, *arguments, **options)

    def start(thread: threading.Thread) -> None:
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
        real_start(thread)

    real_create_task = replace_method(patches, asyncio.BaseEventLoop, "create_task", create_task)
    real_submit = replace_method(patches, ThreadPoolExecutor, "submit", submit)
    real_start = replace_method(patches, threading.Thread, "start", start)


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

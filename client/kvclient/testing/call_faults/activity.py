"""Finds out whether all threads and tasks of the application are waiting for something.

A thread that stands still is waiting for another, for example in `join` or for a lock, unless it
sleeps, does I/O or is inside the client, after which it goes on by itself. A thread or task that
sleeps again and again in one place is polling, which is waiting too. On Linux, the kernel also says
whether a thread that stands still only lacks a CPU. Elsewhere, it must stand still for longer.

No wait lasts for more than half of a timeout that the application has running, so that a delayed
call does not make right code time out.
"""

from __future__ import annotations

import asyncio
import linecache
import re
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future, wait
from itertools import islice, takewhile
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, TypeAlias

from kvclient.testing.call_faults import stacks
from kvclient.testing.call_faults.callers import Group
from kvproto.process.real_time import monotonic

PATIENCE_S = 5.0
"""A caller that computes or sleeps for longer than this is taken to be waiting."""
_THREADS = Path("/proc/self/task")
_POLL_S = 0.002
_QUIET_POLLS = 3 if _THREADS.exists() else 25
_NAPS_MAX = 8
_SLEEP = re.compile(r"sleep\(")
_STATUS = re.compile(r"^State:\s(\w).*^voluntary_ctxt_switches:\s(\d+)", re.MULTILINE | re.DOTALL)
_IO_MODULES = ("socket", "ssl", "subprocess")
_TIMED_WAITS = {
    each.__code__ for each in (Future.result, Future.exception, wait, threading.Thread.join)
}
_TIMED_WAIT_DEPTH = 3

Runner: TypeAlias = threading.Thread | asyncio.Task[Any]


def current_runner() -> Runner:
    """Return the running task, or else the running thread."""
    loop = asyncio._get_running_loop()
    return (loop and asyncio.current_task(loop)) or threading.current_thread()


class Activity:
    """Watches a block's tasks, and all threads except those that were asleep when it began."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._naps: defaultdict[Runner, defaultdict[Hashable, set[Hashable]]] = defaultdict(
            lambda: defaultdict(set)
        )
        self._ignored: set[Runner] = set()
        self._ignored |= {thread for thread, frame in self._threads() if _sleeps(thread, frame)}
        self._ignored.discard(threading.current_thread())

    def ignore(self, runner: Runner) -> None:
        """Stop waiting for a thread or a task."""
        self._ignored.add(runner)

    def note_call(self, runner: Runner) -> None:
        """Note that a thread or a task is making progress."""
        self._ignored.discard(runner)
        self._naps.pop(runner, None)

    def wait_for_rest(self, is_void: Callable[[], bool], pause: Callable[[float], object]) -> bool:
        """Return True once everything is waiting, or False as soon as `is_void` returns True."""
        began, patience_s, quiet = monotonic(), PATIENCE_S, 0
        places: dict[Runner, Hashable] = {}
        while quiet < _QUIET_POLLS:
            pause(_POLL_S)
            if is_void():
                return False
            before, (places, active) = places, self._poll()
            active |= {each for each, place in places.items() if before.get(each, place) != place}
            quiet = 0 if active or before.keys() != places.keys() else quiet + 1
            if active:
                patience_s = min([patience_s, *(each / 2 for each in self._timeouts_s())])
            if monotonic() > began + patience_s:
                self._ignored |= active
                break
        return True

    def _threads(self) -> list[tuple[threading.Thread, FrameType]]:
        frames = sys._current_frames()
        frames.pop(threading.get_ident(), None)  # Under gevent, it names a greenlet.
        return [
            (thread, frames[thread.ident])
            for thread in threading.enumerate()
            if thread.ident is not None
            and thread.ident in frames
            and thread not in self._ignored
            and not thread.name.startswith("kvclient")
        ]

    def _poll(self) -> tuple[dict[Runner, Hashable], set[Runner]]:
        """Return where each thread stands, and the threads and tasks that go on by themselves."""
        places: dict[Runner, Hashable] = {}
        active: set[Runner] = set()
        for thread, frame in self._threads():
            places[thread] = place = frame.f_code, frame.f_lasti
            is_asleep = _sleeps(thread, frame)
            is_runnable, wakeups = _status(thread)
            is_busy = is_runnable or _is_in_client(each for each, _ in walk_stack(frame))
            if is_busy or (is_asleep and not self._polls(thread, place, wakeups)):
                active.add(thread)
        for task in self._group.tasks.copy() - self._ignored:
            awaited = _awaited_by(task) if task.get_loop().is_running() else []
            nap = _nap_of(awaited)
            is_busy = _is_in_client(frame for _, frame in reversed(awaited))
            if is_busy or (nap and not self._polls(task, *nap)):
                active.add(task)
        return places, active

    def _timeouts_s(self) -> Iterator[float]:
        """Yield the timeouts with which the application waits for its threads and tasks."""
        for _, top in self._threads():
            for frame, _ in islice(walk_stack(top), _TIMED_WAIT_DEPTH):
                if frame.f_code in _TIMED_WAITS and (timeout := frame.f_locals.get("timeout")):
                    yield timeout
        for timer, due in self._group.timeouts.copy():
            if not timer.cancelled() and (left_s := due - monotonic()) > 0:
                yield left_s

    def _polls(self, runner: Runner, place: Hashable, nap: Hashable) -> bool:
        naps = self._naps[runner][place]
        if len(naps) < _NAPS_MAX:
            naps.add(nap)
        return len(naps) >= _NAPS_MAX


def _status(thread: threading.Thread) -> tuple[bool, int]:
    """Return whether a thread wants a CPU or the disk, and how often it has gone to sleep."""
    try:
        found = _STATUS.search((_THREADS / f"{thread.native_id}/status").read_text())
    except OSError:
        found = None
    return (found[1] in "RD", int(found[2])) if found else (False, 0)


def _sleeps(thread: threading.Thread, frame: FrameType) -> bool:
    frames = [frame for frame, _ in walk_stack(frame)]
    if isinstance(thread, threading.Timer) and not any(map(stacks.is_application, frames)):
        return thread.interval < PATIENCE_S
    if stacks.module_of(frame) in _IO_MODULES:
        return frame.f_code.co_name != "accept"
    return bool(_SLEEP.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)))


def _is_in_client(frames: Iterable[FrameType]) -> bool:
    """Return whether a stack, given from its innermost frame, waits inside the client."""
    inner = takewhile(lambda frame: not stacks.is_application(frame), frames)
    return any(stacks.module_of(frame).startswith("kvclient._") for frame in inner)


def _awaited_by(task: asyncio.Task[Any]) -> list[tuple[object, FrameType]]:
    """Return the coroutines that a task is in, with their frames, from the outermost."""
    found: list[tuple[object, FrameType]] = []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        found.append((awaited, frame))
        awaited = awaited.cr_await
    return found


def _nap_of(awaited: list[tuple[object, FrameType]]) -> tuple[Hashable, Hashable] | None:
    """Return the place and the identity of the `asyncio.sleep` in which a task is, if any."""
    if not awaited or awaited[-1][1].f_code is not asyncio.sleep.__code__:
        return None
    return tuple((frame.f_code, frame.f_lasti) for _, frame in awaited), awaited[-1][0]

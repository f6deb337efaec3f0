"""Notices the callers whose calls `races=True` cannot put in order.

A test with such a caller would pass although its races were never tried, so its block fails.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import threading
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from multiprocessing.pool import Pool
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from kvclient._base.key_names import Name
from kvclient._calls.call_hook import CallKind, ClientCall
from kvclient.testing.call_faults import callers, stacks
from kvclient.testing.call_faults.activity import Runner, current_runner
from kvclient.testing.call_faults.callers import Caller, Group
from kvclient.testing.call_faults.calls import READS, Site
from kvclient.testing.call_faults.patches import wrap_method
from kvclient.testing.files import KitError

_WORKER_STARTS = (
    (os, "fork"),
    (BaseProcess, "start"),
    (ProcessPoolExecutor, "submit"),
    (Pool, "_check_running"),  # Each method that gives work to a pool calls it.
)
_CLIENT_PROGRAM = re.compile(r"(^|[/\s])(python[\d.]*|kvnode|redis-cli)(\s|$)")

_context: ContextVar[object] = ContextVar("context", default=None)
"""Distinguishes the greenlets of a thread, and the requests that a server's thread handles."""


class _Use(NamedTuple):
    """A call that names a key. Its `caller` is a `Caller` only if the block has started it."""

    caller: Hashable
    is_write: bool
    site: Site


class Uncontrolled:
    """Watches the callers of one block, until `patches` is closed. It is thread-safe."""

    def __init__(self, group: Group, patches: ExitStack) -> None:
        self._group = group
        self._lock = threading.Lock()
        self._causes: list[str] = []
        self._tasks: dict[asyncio.Task[Any], tuple[Site, Sequence[Name]]] = {}
        self._calling: dict[Caller, Runner] = {}
        self._uses = defaultdict[tuple[Name, bool], set[_Use]](set)
        """By the key, and by whether it is the prefix or the collection of a scan."""
        for owner, name in _WORKER_STARTS:
            wrap_method(patches, owner, name, self._start_worker)
        wrap_method(patches, subprocess.Popen, "__init__", self._start_program)

    def _start_worker(self, start: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        self._note_process()
        return start(*arguments, **options)

    def _start_program(
        self, start: Callable[..., None], /, child: object, args: Any, *more: Any, **options: Any
    ) -> None:
        words = [args] if isinstance(args, str | bytes | os.PathLike) else [*args]
        start(child, args if words == [args] else words, *more, **options)
        if _CLIENT_PROGRAM.search(" ".join(map(os.fsdecode, words))):
            self._note_process()

    def _note_process(self) -> None:
        frames = stacks.outer_frames()
        if callers.current.get().group is self._group and not any(map(stacks.is_kit, frames)):
            self._causes.append(
                f"the process that works for {stacks.application_line(frames)}, because it sees "
                "only the calls of this process. Run that work in a thread or a task"
            )

    def note_outsider(self, call: ClientCall, site: Site) -> None:
        """Note a call of a thread or task that the block has not started."""
        if _context.get() is None:
            _context.set(object())
        self._note_use(call, (current_runner(), _context.get()), site)

    @contextmanager
    def calling(self, call: ClientCall, caller: Caller, site: Site) -> Iterator[None]:
        """Note a call of one of the block's callers while it waits and runs."""
        self._note_use(call, caller, site)
        with self._lock:
            if isinstance(runner := current_runner(), asyncio.Task):
                self._tasks[runner] = site, call.keys
            if self._calling.setdefault(caller, runner) is not runner:
                self._causes.append(
                    f"{site.describe(call.keys)}, because several threads or tasks run at once in "
                    "copies of one context, which makes them look like one caller. Start them "
                    "without `Context.run` and `context=`"
                )
        try:
            yield
        finally:
            self._calling.pop(caller, None)

    def _note_use(self, call: ClientCall, caller: Hashable, site: Site) -> None:
        use = _Use(caller, call.kind not in READS, site)
        with self._lock:
            for key in call.keys:
                self._uses[key, call.kind is CallKind.SCAN].add(use)

    def require_none(self) -> None:
        """Raise KitError if the block has had a caller that the kit could not control."""
        with self._lock:
            cause = self._unknown_task() or next(iter(self._causes), "") or self._outside_race()
        if cause:
            raise KitError(f"races=True cannot control {cause}, or test without races=True")

    def _unknown_task(self) -> str:
        for task, (site, keys) in self._tasks.items():
            if task not in self._group.known_tasks:
                return (
                    f"{site.describe(keys)}, because its task was not created by the `create_task` "
                    "of a known event loop. Use `asyncio.create_task` with asyncio's loop or uvloop"
                )
        return ""

    def _outside_race(self) -> str:
        scans = [(prefix, uses) for (prefix, is_scan), uses in self._uses.items() if is_scan]
        for (key, _), own in self._uses.items():
            name = key if isinstance(key, bytes) else key.collection
            uses = own.union(*(x for prefix, x in scans if name.startswith(prefix)))
            for use in (each for each in uses if not isinstance(each.caller, Caller)):
                if any(x.caller != use.caller and (x.is_write or use.is_write) for x in uses):
                    return (
                        f"{use.site.describe([key])}, which can race with another caller, because "
                        "it comes from a greenlet, or from a thread or task that was running "
                        "before `with fault:`. Use a thread or task that the block starts"
                    )
        return ""

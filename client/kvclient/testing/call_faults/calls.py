"""Identifies an application's call by its place in the source, which is the same in every round.

A key cannot identify a call, because it may be random. A position among all calls cannot either,
because threads interleave differently in each round.
"""

from __future__ import annotations

import inspect
import sys
from asyncio import BaseEventLoop
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple

from kvclient._base.key_names import Name
from kvclient.testing.call_faults.patches import replace_method

_KEYS_SHOWN = 3
_LEASES = ("kvclient._api.lease", "kvclient._api.async_lease")
_BLOCK_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__")
_scheduled_at: ContextVar[tuple[str, int] | None] = ContextVar("scheduled_at", default=None)


class Site(NamedTuple):
    """A line of the application, the method that it calls, and a kind of request."""

    file: str
    line: int
    method: str
    request: str


@dataclass(frozen=True, order=True)
class Call:
    """One request of a call. Most calls send one, but `update`, for example, reads and writes."""

    site: Site
    repetition: int
    """The number of this request among those of its site in the round, from 1."""
    keys: Sequence[Name] = field(compare=False)

    def __str__(self) -> str:
        file, line, method, request = self.site
        keys = [*map(_shown, self.keys[:_KEYS_SHOWN]), *["..."] * (len(self.keys) > _KEYS_SHOWN)]
        path, here = Path(file), Path.cwd()
        place = path.relative_to(here) if path.is_relative_to(here) else path
        which = f" ({request} {self.repetition} of that line)" * (self.repetition > 1)
        return f"{method}({', '.join(keys)}) at {place}:{line}{which}"


def _shown(key: Name) -> str:
    if isinstance(key, bytes):
        return repr(key.decode(errors="backslashreplace"))
    return f"{_shown(key.key)} in {_shown(key.collection)}"


def current_site(request: str) -> Site | None:
    """Return the site of the running call, or None if the application did not ask for it."""
    stack = _stack()[1:]  # A frame that refers to itself would keep its callers' objects alive.
    client = [*takewhile(lambda frame: _package(frame) == "kvclient", stack)]
    if any(map(_is_internal, client)):
        return None
    callers = stack[len(client) :] or client[-1:]
    is_scheduled = _package(callers[0]) in ("asyncio", "concurrent")
    file, line = (is_scheduled and _scheduled_at.get()) or _application_line(callers)
    names = (frame.f_code.co_name for frame in reversed(client) if not _is_kit(frame))
    method = next((name for name in names if name[0].isalpha() and name != "page"), request)
    return Site(file, line, method, request)


def track_scheduling(patches: ExitStack) -> None:
    """Note the line that starts each task or job, which `gather(db.get(k))` leaves on no stack."""

    def create_task(*arguments: Any, **options: Any) -> Any:
        return _run_from(_application_line(_stack()), real_create_task, *arguments, **options)

    def submit(pool: ThreadPoolExecutor, /, *arguments: Any, **options: Any) -> Any:
        return real_submit(pool, _run_from, _application_line(_stack()), *arguments, **options)

    real_create_task = replace_method(patches, BaseEventLoop, "create_task", create_task)
    real_submit = replace_method(patches, ThreadPoolExecutor, "submit", submit)


def _run_from(
    line: tuple[str, int], function: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    token = _scheduled_at.set(line)
    try:
        return function(*arguments, **options)
    finally:
        _scheduled_at.reset(token)


def _stack() -> list[FrameType]:
    return [frame for frame, _ in walk_stack(inspect.currentframe())][1:]


def _application_line(frames: Sequence[FrameType]) -> tuple[str, int]:
    frame = next(filter(_is_application, frames), frames[0])
    return frame.f_code.co_filename, frame.f_lineno


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _package(frame: FrameType) -> str:
    return _module(frame).partition(".")[0]


def _is_kit(frame: FrameType) -> bool:
    return _module(frame).startswith("kvclient.testing.")


def _is_internal(frame: FrameType) -> bool:
    """Return whether a frame belongs to `Cluster`, background work or a lease's protocol."""
    if frame.f_code.co_qualname.endswith("Repeater._run"):
        return True
    if _module(frame) in _LEASES:
        return frame.f_code.co_name not in _BLOCK_METHODS
    return _is_kit(frame) and not _module(frame).startswith(str(__package__))


def _is_application(frame: FrameType) -> bool:
    is_installed = {"site-packages", "dist-packages"} & {*Path(frame.f_code.co_filename).parts}
    package = _package(frame)
    return not (is_installed or package == "kvclient" or package in sys.stdlib_module_names)

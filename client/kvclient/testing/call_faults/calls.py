"""Identifies an application's call by its place in the source, which is the same in every round.

A key cannot identify a call, because it may be random. A position among all calls cannot either,
because threads interleave differently in each round.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from kvclient._base.key_names import Name, describe
from kvclient._calls.call_hook import CallKind
from kvclient.testing.call_faults import callers, stacks
from kvclient.testing.call_faults.stacks import Line

READS = (CallKind.READ, CallKind.SCAN, CallKind.QUERY)
_KEYS_SHOWN = 3
_PUBLIC = ("kvclient._api.", "kvclient._admin.", "kvclient.django")
"""The modules that have the public methods."""

is_in_lease: ContextVar[bool] = ContextVar("is_in_lease", default=False)
"""Whether a request is part of a call that takes, renews or releases a lock."""


@contextmanager
def in_lease() -> Iterator[None]:
    """Set `is_in_lease`."""
    token = is_in_lease.set(True)
    try:
        yield
    finally:
        is_in_lease.reset(token)


class Site(NamedTuple):
    """A line of the application, the method that it calls, and a kind of request."""

    file: str
    line: int
    method: str
    request: str
    is_outside: bool = False
    """Whether the calling thread or task was not started in a block."""

    def describe(self, keys: Sequence[Name]) -> str:
        """Return the method with its keys, and the line."""
        keys = [*dict.fromkeys(keys)]
        texts = [*map(describe, keys[:_KEYS_SHOWN]), *["..."] * (len(keys) > _KEYS_SHOWN)]
        return f"{self.method}({', '.join(texts)}) at {Line(self.file, self.line)}"


@dataclass(frozen=True, order=True)
class Call:
    """One request of a call. Most calls send one, but `update`, for example, reads and writes."""

    site: Site
    repetition: int
    """The number of this request among those of its site in the round, from 1."""
    keys: Sequence[Name] = field(compare=False)

    def __str__(self) -> str:
        which = f" ({self.site.request} {self.repetition} of that line)" * (self.repetition > 1)
        return self.site.describe(self.keys) + which


def current_site(request: str, name: str = "") -> Site | None:
    """Return the site of the running call, or None if the kit itself has made it.

    `request` and `name` are the kind and the name that the hook has received. The public method
    that the application has called, if there is one, replaces that name.
    """
    frames, caller = stacks.outer_frames(), callers.current.get()
    client = [*takewhile(stacks.is_client, frames)]
    if any(map(stacks.is_kit, client)):
        return None
    outer = frames[len(client) :] or client[-1:]
    # `gather(db.get(key))` and `submit(db.get, key)` leave their line on no stack.
    is_scheduled = stacks.package_of(outer[0]) in ("asyncio", "concurrent", "threading")
    line = (is_scheduled and caller.started_at) or stacks.application_line(outer)
    public = (frame for frame in reversed(client) if stacks.module_of(frame).startswith(_PUBLIC))
    names = (frame.f_code.co_name for frame in public)
    method = next((each for each in names if each[0].isalpha()), name or request)
    return Site(*line, method, request, caller.group is None)


def current_stack() -> Hashable:
    """Return a value that is the same for two calls only if a loop has made both."""
    return tuple((frame.f_code, frame.f_lasti) for frame in stacks.outer_frames())

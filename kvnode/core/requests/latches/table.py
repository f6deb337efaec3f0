"""The latches that one replica has granted, and the requests that wait for them.

A latch has a 64-bit *name*, and is requested in a *mode*. Requests share a latch if their modes are
equal and not `EXCLUSIVE`. The table attaches no other meaning to either number.

Invariants:
- A request is granted all of its latches in one step, and holds none before that.
- Each latch is granted in the order of arrival, with two exceptions:
  - A request that has waited is granted together with all equal ones that are waiting then, if they
    can share. Otherwise alternating pushes and pops would each wait for a disk sync.
  - A request that *overtakes* gets a latch that nobody holds. Its command has other latches
    already, and the requests before it may be waiting for those.
- A latch that nobody holds or waits for takes no memory.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

EXCLUSIVE: Final = 0
READING: Final = 1
"""The mode that all readers of a key share."""
Modes: TypeAlias = dict[int, int]
"""The mode for each latch's name."""


def can_share(mode: int, other: int) -> bool:
    """Return whether two requests with these modes may hold a latch together."""
    return mode == other != EXCLUSIVE


@dataclass(slots=True, eq=False)
class LatchRequest:
    """A request for some latches at one replica."""

    id: int
    """Unique among the requests of one node."""
    modes: Modes
    waits: bool
    """Whether the request is queued, instead of refused, if it cannot be granted at once."""
    overtakes: bool
    on_granted: Callable[[int], None]
    """Gets the id if the request is granted after it has waited."""
    keyspace: str = ""
    """If set, a peer's grant comes with its leaves for the latches' keys in this keyspace."""
    is_granted: bool = False


class LatchTable:
    """The latches of one replica."""

    def __init__(self) -> None:
        self._held: Modes = {}
        self._sharers: dict[int, int] = {}
        """For each latch that has several holders, their number beyond the first."""
        self._queues: dict[int, OrderedDict[LatchRequest, None]] = {}
        self._equals: dict[frozenset[tuple[int, int]], dict[LatchRequest, None]] = {}
        """The waiting requests that have no exclusive mode, by their latches and modes."""

    @property
    def is_empty(self) -> bool:
        """Whether no latch is held or waited for."""
        return not (self._held or self._queues or self._equals)

    def exclusive_in(self, first: int, last: int) -> tuple[int, ...]:
        """Return the names from `first` to `last` whose latches are held exclusively."""
        held = self._held
        return tuple(name for name in held if first <= name <= last and held[name] == EXCLUSIVE)

    def request(self, request: LatchRequest) -> bool:
        """Grant a request if possible, or else queue it if it waits. Return whether it is granted.

        A request that is granted or queued must be released.
        """
        if self._is_grantable(request):
            self._grant(request)
        elif request.waits:
            for name in request.modes:
                self._queues.setdefault(name, OrderedDict())[request] = None
            if EXCLUSIVE not in request.modes.values():
                self._equals.setdefault(frozenset(request.modes.items()), {})[request] = None
        return request.is_granted

    def release(self, request: LatchRequest) -> None:
        """Release a request's latches or stop its waiting, and grant the requests that are next."""
        if request.is_granted:
            for name in request.modes:
                if name not in self._sharers:
                    del self._held[name]
                elif others := self._sharers.pop(name) - 1:
                    self._sharers[name] = others
        elif request.waits:
            self._leave_queues(request)
        if self._queues and not self._queues.keys().isdisjoint(request.modes):
            for granted in self._grant_waiters([*request.modes]):
                granted.on_granted(granted.id)

    def _grant_waiters(self, names: list[int]) -> list[LatchRequest]:
        """Grant what has become possible after a change to these latches."""
        granted = []
        blocked: set[LatchRequest] = set()  # A request with many latches is checked only once.
        while names:
            name = names.pop()
            for place, request in enumerate(self._queues.get(name, ())):
                if place and name in self._held:
                    break
                if request in blocked or (place and not request.overtakes):
                    continue
                if self._is_grantable(request):
                    for each in [*self._equals.get(frozenset(request.modes.items()), [request])]:
                        self._leave_queues(each)
                        self._grant(each)
                        granted.append(each)
                    names += request.modes
                    blocked.clear()
                    break
                blocked.add(request)
        return granted

    def _is_grantable(self, request: LatchRequest) -> bool:
        for name in request.modes:
            is_held = name in self._held
            if is_held and not can_share(request.modes[name], self._held[name]):
                return False
            is_behind = name in self._queues and next(iter(self._queues[name])) is not request
            if is_behind and (is_held or not request.overtakes):
                return False
        return True

    def _grant(self, request: LatchRequest) -> None:
        request.is_granted = True
        for name in request.modes:
            if name in self._held:
                self._sharers[name] = self._sharers.get(name, 0) + 1
            else:
                self._held[name] = request.modes[name]

    def _leave_queues(self, request: LatchRequest) -> None:
        for name in request.modes:
            del self._queues[name][request]
            if not self._queues[name]:
                del self._queues[name]
        if equals := self._equals.get(latches := frozenset(request.modes.items())):
            del equals[request]
            if not equals:
                del self._equals[latches]

"""Lets one client's simultaneous updates of a key run one after the other.

Calls of `update` that overlap leave a sibling each, which all of them then read and merge. Of calls
of `modify` that overlap, all but one start again. Both costs grow with the square of their number.
The queue only saves that work: the calls are correct without it. It therefore needs no lock, and an
update leaves a queue that has stopped moving, for example because nodes are down or because a
`change` function is slow.

Deletes of one range of a collection queue too, because each of them would delete every entry. One
*covers* those that were waiting when it began: if it succeeds, they have nothing left to do.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from itertools import count

from kvclient._base.background import AsyncSignal

STALL_S = 0.5
"""An update stops waiting if no update before it has made progress for this many seconds."""


@dataclass(slots=True)
class _Queue:
    """The updates of one key, each of which waits for the end of the previous one."""

    last: AsyncSignal
    progress: int = 0
    succeeded: int = 0
    failed: int = 0
    """The tickets with which the latest covering updates of each outcome began."""


_queues: dict[Hashable, _Queue] = {}
_tickets = count(1)


class AsyncUpdateTurn:
    """An update's place in the queue of `name`, which identifies a connection and a key."""

    def __init__(self, name: Hashable) -> None:
        self._name, self._end = name, AsyncSignal()
        self._ticket = self._began = next(_tickets)
        self._queue = queue = _queues.setdefault(name, _Queue(self._end))
        self._previous, queue.last = queue.last, self._end

    @property
    def is_covered(self) -> bool:
        """Whether an update that began after this one was queued has done its work."""
        return self._ticket < self._queue.succeeded

    @property
    def has_failed_cover(self) -> bool:
        """Whether such an update has failed."""
        return self._ticket < self._queue.failed

    async def wait(self, most_s: float, stall_s: float = 0) -> None:
        """Wait until the previous update has ended, the queue stalls, or `most_s` have passed."""
        seen, stall_s = None, stall_s or STALL_S
        while self._previous is not self._end and most_s > 0 and seen != self._queue.progress:
            seen = self._queue.progress
            if await self._previous.wait(min(most_s, stall_s)):
                break
            most_s -= stall_s
        self._began = next(_tickets)

    def cover(self, *, has_succeeded: bool) -> None:
        """Report this update's outcome to those that were queued when it began."""
        if has_succeeded:
            self._queue.succeeded = self._began
        else:
            self._queue.failed = self._began

    def note_progress(self) -> None:
        """Keep the later updates waiting, because this one has lost a race but is not stuck."""
        self._queue.progress += 1

    def close(self) -> None:
        """Let the next update begin."""
        self.note_progress()
        if self._queue.last is self._end:
            _queues.pop(self._name, None)
        self._end.set()

"""Orders the commands of one node that need the same latch exclusively.

Only the first of them requests it from the replicas. The others wait in a *line* on their own node,
where waiting and giving up cost no message, and where they delay no other node's commands.

A line is served in the order of arrival until a command gives up. The oldest commands are then the
ones whose callers are about to leave too, so the next turns go to the newest. See "adaptive LIFO"
in Maurer, "Fail at Scale" (2015).
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Generic, TypeVar

T = TypeVar("T")

NEWEST_FIRST_TURNS = 16
"""The number of turns that go to the newest command after one has given up."""


@dataclass(slots=True)
class _Line(Generic[T]):
    waiting: OrderedDict[T, None] = field(default_factory=OrderedDict)
    newest_first_turns: int = 0


class KeyLines(Generic[T]):
    """A line for each latch at which a command has its turn."""

    def __init__(self) -> None:
        self._lines: dict[int, _Line[T]] = {}

    def choose(self, names: list[int]) -> int:
        """Return the latch in whose line a command with several exclusive latches waits."""
        return min(self._lines.keys() & names or names)

    def join(self, name: int, command: T) -> bool:
        """Add a command, which must `leave` later. Return whether it has its turn at once."""
        if (line := self._lines.get(name)) is None:
            self._lines[name] = _Line()
        else:
            line.waiting[command] = None
        return line is None

    def leave(self, name: int, command: T, *, gives_up: bool) -> T | None:
        """Remove a command. If it had its turn, return the command that has the next one."""
        line = self._lines[name]
        if gives_up:
            line.newest_first_turns = NEWEST_FIRST_TURNS
        if command in line.waiting:
            del line.waiting[command]
            return None
        if not line.waiting:
            del self._lines[name]
            return None
        is_newest_first = line.newest_first_turns > 0
        line.newest_first_turns -= is_newest_first
        return line.waiting.popitem(last=is_newest_first)[0]

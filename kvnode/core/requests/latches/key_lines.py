"""Limits how many commands of one node hold or request the same latch.

Commands that all run at once would all finish too late. So only those with a *turn* request the
latch from the replicas. The others wait in a *line* on their own node, where waiting and giving up
cost no message, and where they delay no command of another kind or of another node.

A line is served in the order of arrival until a command gives up. The oldest commands are then the
ones whose callers are about to leave too, so the next turns go to the newest.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Generic, TypeAlias, TypeVar

from kvnode.core.requests.latches.table import EXCLUSIVE

T = TypeVar("T")
Latch: TypeAlias = tuple[int, int]
"""A latch's name and mode."""

SHARED_TURNS = 256
"""The number of commands that have their turn at once, if they can share their latch."""
NEWEST_FIRST_ROUNDS = 16
"""After a command has given up, each of a line's turns goes to the newest one this many times."""


@dataclass(slots=True)
class _Line(Generic[T]):
    waiting: OrderedDict[T, None] = field(default_factory=OrderedDict)
    newest_first_turns: int = 0


class KeyLines(Generic[T]):
    """The turns and the lines of one node."""

    def __init__(self) -> None:
        self._turns: dict[Latch, int] = {}
        self._lines: dict[Latch, _Line[T]] = {}

    def join(self, latch: Latch, command: T) -> bool:
        """Add a command, which must `leave` later. Return whether it has its turn at once."""
        taken = self._turns.get(latch, 0)
        if not taken or taken < _turns_of(latch):
            self._turns[latch] = taken + 1
            return True
        if latch not in self._lines:
            self._lines[latch] = _Line()
        self._lines[latch].waiting[command] = None
        return False

    def leave(self, latch: Latch, command: T, *, gives_up: bool) -> T | None:
        """Remove a command. If another one gets its turn, return that."""
        if (line := self._lines.get(latch)) is None:
            if others := self._turns.pop(latch) - 1:
                self._turns[latch] = others
            return None
        following = None
        if gives_up:
            line.newest_first_turns = NEWEST_FIRST_ROUNDS * _turns_of(latch)
        if command in line.waiting:
            del line.waiting[command]
        else:
            following, _ = line.waiting.popitem(last=line.newest_first_turns > 0)
            line.newest_first_turns -= 1
        if not line.waiting:
            del self._lines[latch]
        return following


def _turns_of(latch: Latch) -> int:
    return 1 if latch[1] == EXCLUSIVE else SHARED_TURNS

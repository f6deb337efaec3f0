"""Limits how many commands on one key are in flight, in a node and in the Python client.

Commands that all run at once would all finish too late. So only those with a *turn* go ahead. The
others wait in a *line*, where waiting and giving up cost no message, and where they delay no
command of another kind or of another process.

A line is served in the order of arrival until a command gives up. The oldest commands are then the
ones whose callers are about to leave too, so the next turns go to the newest.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

Name = TypeVar("Name", bound=Hashable)
T = TypeVar("T")

SHARED_TURNS = 256
"""The number of commands that have their turn at once, unless they exclude each other."""
NEWEST_FIRST_ROUNDS = 16
"""After a command has given up, each of a line's turns goes to the newest one this many times."""


@dataclass(slots=True)
class _Line(Generic[T]):
    waiting: OrderedDict[T, None] = field(default_factory=OrderedDict)
    newest_first_turns: int = 0


class KeyLines(Generic[Name, T]):
    """The turns and the lines of one process.

    Args:
        turns_of: Returns the number of turns of a line, given its name.
    """

    def __init__(self, turns_of: Callable[[Name], int] = lambda _: SHARED_TURNS) -> None:
        self._turns_of = turns_of
        self._turns: dict[Name, int] = {}
        self._lines: dict[Name, _Line[T]] = {}

    def join(self, name: Name, command: T) -> bool:
        """Add a command, which must `leave` later. Return whether it has its turn at once."""
        taken = self._turns.get(name, 0)
        if not taken or taken < self._turns_of(name):
            self._turns[name] = taken + 1
            return True
        if name not in self._lines:
            self._lines[name] = _Line()
        self._lines[name].waiting[command] = None
        return False

    def leave(self, name: Name, command: T, *, gives_up: bool) -> T | None:
        """Remove a command. If another one gets its turn, return that."""
        if (line := self._lines.get(name)) is None:
            if others := self._turns.pop(name) - 1:
                self._turns[name] = others
            return None
        following = None
        if gives_up:
            line.newest_first_turns = NEWEST_FIRST_ROUNDS * self._turns_of(name)
        if command in line.waiting:
            del line.waiting[command]
        else:
            following, _ = line.waiting.popitem(last=line.newest_first_turns > 0)
            line.newest_first_turns -= 1
        if not line.waiting:
            del self._lines[name]
        return following

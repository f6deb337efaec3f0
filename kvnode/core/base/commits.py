"""Keeps the writes of a commit together wherever messages are queued, cut or refused.

A commit is a set of writes that each replica stores in one write batch, or not at all. Its writes,
and the messages that replicate them, have the same nonzero number in the field `commit`. They also
have the same deadline. See docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import TypeVar

_Message = TypeVar("_Message")


def commit_of(message: object) -> int:
    """Return the number of a message's commit, or 0. Any type of message may be passed."""
    return getattr(message, "commit", 0)


def has_commit(messages: Iterable[object]) -> bool:
    """Return whether any message belongs to a commit, without a Python call for each."""
    return any(map(getattr, messages, repeat("commit"), repeat(0)))


def units(messages: Iterable[_Message]) -> list[list[_Message]]:
    """Group messages by commit, in the order of each group's first message.

    A message that belongs to no commit is a group by itself.
    """
    found: list[list[_Message]] = []
    commits: dict[int, list[_Message]] = {}
    for message in messages:
        if not (commit := getattr(message, "commit", 0)):
            found.append([message])
        elif commit in commits:
            commits[commit].append(message)
        else:
            found.append(commits.setdefault(commit, [message]))
    return found


def commit_around(messages: Sequence[object], cut: int) -> tuple[int, int]:
    """Return the start and end of the commit that a cut before index `cut` would divide.

    Both are `cut` if it divides none. The messages of a commit must be contiguous.
    """
    start = end = cut
    if 0 < cut < len(messages) and (commit := commit_of(messages[cut])):
        while start and commit_of(messages[start - 1]) == commit:
            start -= 1
        while start < cut and end < len(messages) and commit_of(messages[end]) == commit:
            end += 1
    return start, end

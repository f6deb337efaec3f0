"""The position of an iteration over a sorted set, in the order of its scores.

A page begins at the score of the last member that was returned, and skips the earlier members with
that score by an offset. It includes that last member again, which shows that the offset holds.
So a member that keeps its score throughout is returned exactly once, whatever else changes.
"""

from __future__ import annotations

from typing import Any

from kvclient._calls.commands import Argument
from kvclient._calls.members import PAGE_MEMBERS, next_page_size


class ScorePages:
    """Builds the commands for the pages between two scores, and filters their replies."""

    def __init__(self, low: bytes, high: bytes, *, reverse: bool) -> None:
        self._begin: Argument
        self._begin, self._end = (high, low) if reverse else (low, high)
        self._reverse = reverse
        self._last: tuple[float, bytes] | None = None
        self._offset = 0
        self.count = PAGE_MEMBERS
        """The number of members to request next."""
        self.is_complete = False

    def command(self, count: int) -> tuple[Argument, ...]:
        """Return the name of the command for the next page, and its arguments after the key."""
        options = ("BYSCORE", "REV") if self._reverse else ("BYSCORE",)
        limit = "LIMIT", self._offset, count + 1
        return "ZRANGE", self._begin, self._end, *options, *limit, "WITHSCORES"

    def take(self, page: list[Any], count: int) -> list[tuple[bytes, float]]:
        """Advance by the reply to `command(count)`, and return the members that are new."""
        found = [(float(score), member) for member, score in page]
        if self._offset and (not found or self._is_new(found[0])):
            self._offset = 0  # Members were removed, so the offset may have skipped new ones.
            return []
        new = [(member, score) for score, member in found if self._is_new((score, member))]
        self.is_complete = len(found) <= count
        if found:
            score = found[-1][0]
            skipped = self._offset if self._last and self._last[0] == score else 0
            self._offset = skipped + sum(each == score for each, _ in found) - 1
            self._begin = score
            self._last = found[-1] if new else self._last
            size = sum(len(member) for _, member in found)
            self.count = min(next_page_size(count, size), max(self._offset, PAGE_MEMBERS))
        return new

    def _is_new(self, entry: tuple[float, bytes]) -> bool:
        return self._last is None or (entry < self._last if self._reverse else entry > self._last)

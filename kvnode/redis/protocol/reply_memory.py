"""Limits the replies that the concurrent commands of a wave collect.

The size of a reply is known only while it is being read. If a wave's replies grow large, the reads
at its end are therefore *postponed*: they are dropped, and run again in the next wave. A read that
precedes a write cannot be postponed, and fails at a higher limit.

Invariant: a command that may write is counted, but is never postponed or refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from kvnode.core.settings import Limits
from kvnode.redis.protocol.replies import CommandError

GRANTED_BYTES = 1 << 20
"""A wave can always hold this much, so that large replies cannot lock out small ones."""
POSTPONE_BYTES = 16 << 20
"""A wave that holds more than this postpones reads."""
ELEMENT_COST = 128
"""The bytes that each element of a reply counts in addition to its length."""


class NodeMemory(Protocol):
    """The parts of `Host` that count the memory of all waves."""

    limits: Limits
    large_bytes: int


class Postponed(CommandError):
    """Ends a read that will run again. No client receives it."""


class ReplyMemory:
    """The memory that the commands of one wave hold.

    Args:
        node: Counts the memory of all waves.
        count: The number of commands.
        is_read: Returns whether the command at a position only reads.
        first_optional: The position of the first command that can be postponed.
    """

    __slots__ = ("_first_optional", "_is_read", "_node", "_place", "_sizes", "_total", "answered")

    def __init__(
        self, node: NodeMemory, count: int, is_read: Callable[[int], bool], first_optional: int
    ) -> None:
        self._node, self._is_read, self._first_optional = node, is_read, first_optional
        self._sizes = [0] * count
        self._place = self._total = 0
        self.answered = count
        """The commands from this position on are postponed."""

    def switch_to(self, place: int) -> None:
        """Note the position of the command that runs next."""
        self._place = place

    def hold(self, size: int) -> None:
        """Record that the running command holds at least `size` bytes.

        Raises:
            CommandError: The command is a read, and must end because there is too little memory.
        """
        if not self._sizes or size <= self._sizes[self._place]:  # The wave may have ended.
            return
        node, place = self._node, self._place
        self._resize(size)
        if self._total <= GRANTED_BYTES:
            return
        is_node_full = node.large_bytes > max(size, node.limits.clients_bytes)
        most = node.limits.client_bytes
        if place >= self._first_optional:
            if is_node_full or place >= self.answered or self._total > min(most, POSTPONE_BYTES):
                self.answered = min(self.answered, place)
                self._resize(0)
                raise Postponed("the command runs again")
        elif self._is_read(place) and (
            is_node_full or sum(self._sizes[: self._first_optional]) > max(size, most)
        ):
            self._resize(0)
            if is_node_full:
                raise CommandError("node overloaded: large replies fill its memory", "TRYAGAIN")
            what = "the replies that a pipeline or transaction collects at once"
            raise CommandError(f"the command ran, but {what} must be at most {most:,} bytes")

    def release(self) -> None:
        """Stop counting, because the wave has ended."""
        self._node.large_bytes -= self._total
        self._sizes.clear()

    def _resize(self, size: int) -> None:
        change = size - self._sizes[self._place]
        self._sizes[self._place] = size
        self._total += change
        self._node.large_bytes += change


def size_of_reply(reply: Any) -> int:
    """Estimate the memory that a reply holds, in bytes."""
    if type(reply) is bytes:
        return len(reply)
    if type(reply) is dict:
        reply = [*reply, *reply.values()]
    elif not isinstance(reply, (list, tuple)):
        return 0
    sizes = [len(each) if type(each) is bytes else size_of_reply(each) for each in reply]
    return sum(sizes) + ELEMENT_COST * len(sizes)

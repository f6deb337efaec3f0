"""How the Redis front end of a node reaches those of the other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from kvnode.redis.procedures.steps import Steps, wait
from kvnode.runtime.peers.calls import OutgoingCalls


class Neighbours(Protocol):
    """Sends calls and notices. A real node uses its links, and a simulator its own network."""

    def call(
        self, node: int, request: bytes, timeout_s: float, *, is_optional: bool = False
    ) -> Steps[bytes | None]:
        """Have a node run `kvnode.redis.typed.homes.serve`, and return the response.

        The result is None if nothing was sent, and empty if no response came in time. An optional
        call also ends without a response as soon as the node is suspected.
        """

    def has_just_responded(self, node: int) -> bool:
        """Return whether a node has responded to any request within the last few milliseconds."""

    def notify(self, node: int, notice: bytes) -> None:
        """Have a node run `Waiters.on_notice`. The notice may be lost."""


class LinkedNeighbours:
    """The `Neighbours` of a real node.

    Args:
        calls_to: Returns the calls to a peer, or None if it cannot take any now.
    """

    def __init__(self, calls_to: Callable[[int], OutgoingCalls | None] = lambda _: None) -> None:
        self._calls_to = calls_to

    def call(
        self, node: int, request: bytes, timeout_s: float, *, is_optional: bool = False
    ) -> Steps[bytes | None]:
        """Send a request over the link to a node, and return the response."""
        if (calls := self._calls_to(node)) is None:
            return None
        response: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        calls.call(
            request, timeout_s, lambda data: _resolve(response, data), is_optional=is_optional
        )
        return (yield from wait(_result_of(response)))

    def has_just_responded(self, node: int) -> bool:
        """Return whether a response has just arrived over the link to a node."""
        return (calls := self._calls_to(node)) is not None and calls.has_just_responded

    def notify(self, node: int, notice: bytes) -> None:
        """Send a notice over the link to a node, if there is one."""
        if (calls := self._calls_to(node)) is not None:
            calls.notify(notice)


def _resolve(response: asyncio.Future[bytes | None], data: bytes | None) -> None:
    if not response.done():  # It is cancelled when the node stops.
        response.set_result(data)


async def _result_of(response: asyncio.Future[bytes | None]) -> bytes | None:
    return await response

"""Connects to a host that has several IP addresses, of which some may be dead.

The attempts start one after another and overlap, which is known as Happy Eyeballs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

_NEXT_S = 0.25
"""The longest wait for one address before the next is tried as well."""

T = TypeVar("T")


async def connect_first(
    hosts: Sequence[str],
    connect: Callable[[str], Awaitable[T]],
    close: Callable[[T], object],
    *,
    timeout_s: float,
) -> T:
    """Return the first connection that succeeds, or raise the most informative error.

    Args:
        hosts: One or more IP addresses, in order of preference.
        connect: Connects to one of them.
        close: Closes a connection that has lost the race.
        timeout_s: When to raise TimeoutError. Every address gets at least half of this time.
    """
    async with asyncio.timeout(timeout_s):
        if len(hosts) == 1:
            return await connect(hosts[0])
        stagger_s = min(_NEXT_S, timeout_s / 2 / len(hosts))
        left, tried = deque(hosts), list[asyncio.Future[T]]()
        winner = None

        def discard(attempt: asyncio.Future[T]) -> None:
            if not attempt.cancelled() and attempt.exception() is None:
                close(attempt.result())

        try:
            while winner is None:
                if left:
                    tried.append(asyncio.ensure_future(connect(left.popleft())))
                running = [attempt for attempt in tried if not attempt.done()]
                if not running:
                    # A server's own error, as in a TLS handshake, says more than a dead address.
                    return min(tried, key=lambda x: isinstance(x.exception(), OSError)).result()
                wait_s = stagger_s if left else None
                await asyncio.wait(running, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                winner = next((x for x in tried if x.done() and x.exception() is None), None)
            return winner.result()
        finally:
            for attempt in tried:
                if attempt is not winner:
                    attempt.cancel()
                    attempt.add_done_callback(discard)
            # The winner is returned without a wait, during which a cancellation would leak it.
            if winner is None:
                await asyncio.wait(tried)

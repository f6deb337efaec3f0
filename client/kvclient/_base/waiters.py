"""The interfaces through which the engine reports finished operations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol


class Waiter(Protocol):
    """Receives the result of an operation. An asyncio.Future satisfies this protocol."""

    def done(self) -> bool:
        """Return True if the caller has stopped waiting for the result."""
        ...

    def set_result(self, result: Any, /) -> None:
        """Deliver the finished operation."""
        ...


class BatchWaiter(Waiter, Protocol):
    """A waiter for several operations, which receives those that finish together in one call."""

    def set_results(self, results: Sequence[Any], /) -> None:
        """Deliver two or more finished operations."""
        ...

"""Who waits for operations, and how they hear.

Tests: tests/unit/client/routing/test_engine.py, test_batches.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol


class Waiter(Protocol):
    """Whoever waits for an operation; an asyncio.Future is one."""

    def done(self) -> bool:
        """Whether nobody waits any more."""
        ...

    def set_result(self, result: Any, /) -> None:
        """Wake up: the operation is finished."""
        ...


class BatchWaiter(Waiter, Protocol):
    """Whoever waits for several operations: hears at once of those that end together."""

    def set_results(self, results: Sequence[Any], /) -> None:
        """These are finished, two at least."""
        ...

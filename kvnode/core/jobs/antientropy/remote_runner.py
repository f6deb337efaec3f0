"""Runs the exchanges with peers in other regions, which mostly wait for the network.

They have their own budget, so a slow link never delays repair within the region. Many run at once,
even while the node serves clients, but only one for each partition.
"""

from __future__ import annotations

from typing import Any

from kvnode.core.jobs.antientropy.exchange import PAGE
from kvnode.core.jobs.antientropy.exchange_runner import ExchangeRunner, Name
from kvnode.core.messages.events import Instant
from kvnode.core.replica.hash_trees import LEAVES
from kvnode.core.tasks.steps import NEVER

_RUNNING_MAX = 32
"""The number of exchanges with other regions that run at once, unless requests time out."""


class RemoteExchangeRunner(ExchangeRunner):
    """Queues and runs the exchanges that this node initiates with other regions."""

    def __init__(self, local: ExchangeRunner, *arguments: Any, **options: Any) -> None:
        """Take the runner for this node's own region, and the arguments of `ExchangeRunner`."""
        super().__init__(*arguments, **options)
        self._local = local
        self._width = _RUNNING_MAX

    @property
    def _running_max(self) -> int:
        # Streamed batches are large, so they keep the narrower limits of a local transfer.
        is_streaming = any(run.begun.may_copy for run in self._runs.values())
        return min(self._width, super()._running_max) if is_streaming else self._width

    def _next_queued(self) -> Name | None:
        """Skip the partitions that are being exchanged, which may bring the same records."""
        if not self._queue:
            return None
        taken = self.open_partitions() | self._local.open_partitions()
        return next((name for name in self._queue if name[1] not in taken), None)

    def _bridged_leaves(self) -> int:
        """List up to half a page of equal keys to save the round trips of a separate range."""
        leaves = LEAVES * len(self._holdings.proofs.owned())
        return PAGE // 2 * leaves // max(1, self._holdings.trees.census.records)

    def _repairs_deadline(self, count: int) -> Instant:
        """The link sets the pace of the repairs, and each of them has its own timeout."""
        return NEVER

    def _on_timeout(self) -> None:
        self._width = max(1, self._width // 2)

    def _end(self, name: Name, *, is_complete: bool) -> None:
        self._width = min(self._width + is_complete, _RUNNING_MAX)
        super()._end(name, is_complete=is_complete)

"""Checks that the operations on one key are linearizable, and that the key's versions grow.

A history is linearizable if each operation can be given one instant between its start and its end,
so that running the operations in that order on a single copy of the key gives the recorded results.

- The key is absent at first, and its values do not expire.
- A write that is uncertain or unfinished takes effect at any time after its start, or never.
- A write that was not applied, and a read that failed, have no effect.
- Each write, including a delete, creates a version above all earlier versions of the key.
- Plain puts, gets and deletes count as operations without a condition and without a known version.
  kvnode does not promise that they are linearizable.

`model` defines the operations, `search` looks for an order, and `counterexample` explains a
failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from kvclient.testing.history import Op
from kvclient.testing.linearizability.counterexample import describe, shrink
from kvclient.testing.linearizability.model import calls_of
from kvclient.testing.linearizability.search import Budget, OutOfSteps, find_dead_end

__all__ = ["KeyResult", "check_key"]

BASE_STEPS = 2_000_000
STEPS_PER_OPERATION = 2_000
"""The search of a key gives up after `BASE_STEPS`, plus this many steps for each operation."""


@dataclass(frozen=True, slots=True)
class KeyResult:
    """The result of checking one key.

    Attributes:
        status: `undecided` means that the search gave up, so the history may or may not be
            linearizable.
        counterexample: For a violation, a few operations in the order of their starts.
        is_conclusive: Whether the results in `counterexample` contradict each other, whichever of
            the other writes took effect. Otherwise the counterexample only shows the operations at
            which the search found no way to continue.
    """

    status: Literal["linearizable", "violated", "undecided"]
    counterexample: tuple[Op, ...] = ()
    is_conclusive: bool = False

    @property
    def is_linearizable(self) -> bool:
        """Whether the search found a valid order of all operations."""
        return self.status == "linearizable"

    @property
    def lines(self) -> tuple[str, ...]:
        """One line of text for each operation of the counterexample."""
        return tuple(describe(op) for op in self.counterexample)


def check_key(ops: Sequence[Op], *, max_steps: int | None = None) -> KeyResult:
    """Check the operations on one key for linearizability and growing versions.

    The time is about linear in the number of operations if the writes have unique values and
    return their versions. Other histories are checked correctly too, but may end as `undecided`.

    Args:
        ops: All operations on the key. Their order in time is given by `invoked` and `ended`. If
            one operation ends at the position at which another starts, the two are concurrent.
        max_steps: The work after which the search gives up. The default grows with the number of
            operations. A step takes about a microsecond.

    Returns:
        The result, with a counterexample if the history is not linearizable.
    """
    if max_steps is None:
        max_steps = BASE_STEPS + STEPS_PER_OPERATION * len(ops)
    calls, budget = calls_of(ops), Budget(max_steps)
    try:
        dead_end = find_dead_end(calls, budget, is_greedy=True) and find_dead_end(calls, budget)
    except OutOfSteps:
        return KeyResult("undecided")
    if dead_end is None:
        return KeyResult("linearizable")
    shown, is_conclusive = shrink(calls, dead_end)
    return KeyResult("violated", tuple(call.op for call in shown), is_conclusive)

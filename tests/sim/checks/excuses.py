"""The anomalies that the checker accepts, by name, and how often each one was needed.

Each excuse is one exception in docs/guarantees.md, under the same name, and
tests/sim/checks/test_guarantees.py keeps the two lists equal. A rule is first checked with no
excuse at all. An excuse is counted only if the rule fails without it and holds with it.

A rule takes the set of granted excuses and applies each one only under its own conditions.
Granting more excuses must never produce a violation that fewer excuses did not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import NamedTuple


class Excuse(StrEnum):
    """A documented exception. If either of two would explain an anomaly, the earlier one counts."""

    SMALL_QUORUMS = "small-quorums"
    SLOPPY_STALE_READ = "sloppy-stale-read"
    SLOW_CLIENT_CLOCK = "slow-client-clock"
    REPLACED_ON_FALLBACKS = "replaced-on-fallbacks"
    OWN_WRITE_RETURNS = "own-write-returns"
    LATE_DUPLICATE = "late-duplicate"
    PERIODIC_DURABILITY = "periodic-durability"
    EMPTY_REPLICA_ACK = "empty-replica-ack"
    ALL_COPIES_LOST = "all-copies-lost"
    FORGOTTEN_DELETE = "forgotten-delete"
    MIXED_REPLICATION = "mixed-replication"
    SESSION_OVERFLOW = "session-overflow"
    SESSION_RESET = "session-reset"
    EXPIRY_CLOCK_SKEW = "expiry-clock-skew"
    TOUCH_MISSES_SIBLING = "touch-misses-sibling"
    MIXED_WRITES = "mixed-writes"
    UNDETECTED_ROLLBACK = "undetected-rollback"
    LOST_DOT = "lost-dot"
    COUNTER_ROLLBACK = "counter-rollback"
    COUNTER_CLOCK_SKEW = "counter-clock-skew"
    COUNT_RACES_DELETE = "count-races-delete"
    TYPED_CLOCK_SKEW = "typed-clock-skew"
    TYPED_ROLLBACK = "typed-rollback"
    LOST_LATCH = "lost-latch"
    POP_IN_DOUBT = "pop-in-doubt"


Granted = frozenset[Excuse]
NONE: Granted = frozenset()
ALL: Granted = frozenset(Excuse)


class Finding(NamedTuple):
    """A violation of one invariant."""

    invariant: str
    message: str


Rule = Callable[[Granted], Finding | None]


class Excuses:
    """Grants excuses during one run, and counts those that changed a verdict."""

    def __init__(self) -> None:
        self.used: Counter[Excuse] = Counter()

    def judge(self, rule: Rule) -> Finding | None:
        """Return the violation of a rule that no excuse explains, or None.

        If the rule holds only with excuses, a smallest sufficient set of them is counted.
        """
        if rule(NONE) is None:
            return None
        if (finding := rule(ALL)) is not None:
            return finding
        needed = ALL
        for excuse in reversed(Excuse):
            if rule(needed - {excuse}) is None:
                needed -= {excuse}
        self.used.update(needed)
        return None


def format_counts(used: Mapping[str, int]) -> str:
    """Return one line with the count of every excuse, including those that were never needed."""
    counts = ", ".join(f"{used.get(excuse, 0):,} {excuse}" for excuse in Excuse)
    return f"{sum(used.values()):,} excuses: {counts}"

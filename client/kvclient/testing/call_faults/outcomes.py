"""The ways in which the guarantees allow a call to fail."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, StrEnum


class Outcome(StrEnum):
    """What happens to the call that a round fails."""

    REFUSED = "refused"
    TIMED_OUT = "timed out"
    APPLIED = "uncertain and applied"
    NEVER_APPLIED = "uncertain and never applied"
    APPLIED_LATE = "uncertain and applied at the end of the block"
    APPLIED_UNRESOLVED = "uncertain until the timeout, and applied"
    NEVER_APPLIED_UNRESOLVED = "uncertain until the timeout, and never applied"
    PARTLY_APPLIED = "uncertain and partly applied"
    FIRST_REFUSED = "partly failed: the first item is refused"
    LAST_NEVER_APPLIED = "partly failed: the last item is uncertain and never applied"
    INTERRUPTED = "partly failed: the scan is refused after one item"
    LEASE_LOST = "the lease is lost"
    NOT_RELEASED = "refused, and the lock stays taken"
    CRASH_BEFORE = "the process crashes before this write"
    CRASH_MIDWAY = "the process crashes before the last item of this batch"
    CRASH_AFTER = "the process crashes after this write"

    @property
    def message(self) -> str:
        """The message of the error. Like a real one, it does not reveal an uncertain outcome."""
        what = "the request was refused" if self in REFUSALS else "no response arrived"
        return f"{what} (injected by each_fault)"

    def of_items(self, count: int, writes: Sequence[int] = ()) -> list[Outcome | None]:
        """Return the outcome of each item of a batch, with None for an item that succeeds.

        `writes` has the places of a pipeline's writes. If there are several, a partial failure
        hits one of them, so that the reads around them cannot prevent a tear.
        """
        places = writes if len(writes) > 1 else range(count)
        if self is Outcome.FIRST_REFUSED:
            return [Outcome.REFUSED if at == places[0] else None for at in range(count)]
        if self is Outcome.LAST_NEVER_APPLIED:
            return [Outcome.NEVER_APPLIED if at == places[-1] else None for at in range(count)]
        return [self] * count


class Race(IntEnum):
    """What happens to the call that waits for the other callers. It decides the round's number."""

    HELD_BACK = 0
    MISSED_INCREMENT = 1
    PAUSED_BEFORE = 2
    PAUSED_AFTER = 3

    @property
    def label(self) -> str:
        """The race in words."""
        return self.name.lower().replace("_", " ") + " this call" * (self in PAUSES)


PAUSES = (Race.PAUSED_BEFORE, Race.PAUSED_AFTER)
UNRESOLVED = (Outcome.APPLIED_UNRESOLVED, Outcome.NEVER_APPLIED_UNRESOLVED)
"""The further outcomes of the write of a `modify`, which resolves the other uncertain ones."""
SENT = (None, Outcome.APPLIED, Outcome.APPLIED_UNRESOLVED)
"""The outcomes of the items that reach the nodes during their call."""
REFUSALS = (Outcome.REFUSED, Outcome.NOT_RELEASED)
CRASHES = (Outcome.CRASH_BEFORE, Outcome.CRASH_MIDWAY, Outcome.CRASH_AFTER)


def possible_outcomes(*, is_write: bool, is_batch: bool = False) -> list[Outcome]:
    """Return the ways in which a read or a write can fail."""
    if not is_write:
        return [Outcome.REFUSED, Outcome.TIMED_OUT, *[Outcome.FIRST_REFUSED] * is_batch]
    uncertain = [Outcome.APPLIED, Outcome.NEVER_APPLIED, Outcome.APPLIED_LATE]
    partial = [Outcome.FIRST_REFUSED, Outcome.LAST_NEVER_APPLIED] * is_batch
    return [Outcome.REFUSED, *uncertain, *partial]

"""Numbers the rounds that follow from the calls of the first one.

The numbers depend on no race, so `only=` finds the same round on every run. Each option appends its
rounds, and leaves the numbers of the others as they are.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvclient.testing.call_faults.outcomes import CRASHES, Outcome, Race
from kvclient.testing.call_faults.scheduler import Hold, Scheduler
from kvclient.testing.call_faults.script import Failure, Script
from kvclient.testing.files import KitError

_NUMBERS_PER_RACE = 10_000


def failures(first: Script, *, crashes: bool, races: bool) -> list[Failure]:
    """Return the failures to inject, in the order of their numbers.

    Raises:
        KitError: The first round has made no call to which the options apply.
    """
    if not first.possible:
        raise KitError(
            "each_fault found no call to fail: inside `with fault:`, no kvclient of this process "
            "called this cluster. Subprocesses and Redis clients need network faults instead"
        )
    if (crashes or races) and all(site.is_outside for site in first.repetitions):
        raise KitError(
            "each_fault cannot crash or hold back any call: all of them came from threads or tasks "
            "that were running before `with fault:`, or from greenlets. Use threads or tasks that "
            "the block starts"
        )
    last = [Failure(write, Outcome.CRASH_AFTER) for write in first.last_writes.values()]

    def is_wanted(failure: Failure) -> bool:
        is_outside = failure.call.site.is_outside
        if failure.outcome in CRASHES:
            return crashes and not is_outside
        return not (races and is_outside)  # Their number would change those of the races.

    def place(failure: Failure) -> tuple[object, ...]:
        call, outcome = failure
        return call.site.is_outside, outcome in CRASHES, outcome is Outcome.NOT_RELEASED, call

    return sorted(filter(is_wanted, [*first.possible, *last]), key=place)


class Holds:
    """The calls to hold back: the first of each caller, then the second of each, and so on.

    A caller may make more calls when it goes first than in the first round. Its rounds therefore
    continue until one in which it has finished before it could be held back. Its further numbers
    stay unused.

    The round that holds a call back shows which further races that call can have. Their rounds
    follow at once, and their numbers exceed its own by multiples of 10,000.
    """

    def __init__(self, first: Scheduler | None, first_number: int) -> None:
        callers = sorted(first.counts if first else (), key=lambda caller: caller.order)
        self._lineages = [caller.lineage for caller in callers] if len(callers) > 1 else []
        self._first_number = first_number

    def get(self, number: int) -> Hold | None:
        """Return the hold of a round, or None if no round has this number."""
        if not self._lineages or number < self._first_number:
            return None
        race, place = divmod(number - self._first_number, _NUMBERS_PER_RACE)
        call, caller = divmod(place, len(self._lineages))
        return Hold(self._lineages[caller], call + 1, Race(race)) if race < len(Race) else None

    def schedulers(self) -> Iterator[tuple[int, Scheduler]]:
        """Yield the number and the scheduler of each round, which must run before the next."""
        unfinished = {*self._lineages}
        for number in range(self._first_number, self._first_number + _NUMBERS_PER_RACE):
            if not unfinished:
                return
            if (hold := self.get(number)) and hold.lineage in unfinished:
                yield number, (scheduler := Scheduler(hold))
                if scheduler.held is None:
                    unfinished.remove(hold.lineage)
                for race in sorted(scheduler.further_races):
                    yield number + race * _NUMBERS_PER_RACE, Scheduler(hold._replace(race=race))
        raise KitError(
            f"races=True has not held back every call after {_NUMBERS_PER_RACE:,} numbered rounds: "
            "make fewer calls in the block"
        )

"""Runs the calls of a block's callers one at a time, in an order that is the same on every run.

A caller goes on until it finishes or waits. The scheduler then lets all the others reach their next
call, and chooses the one that was started first. A `Hold` changes this in two ways: its caller is
preferred at first, and at one of its calls it goes behind all the others. A caller that is to be
paused first gets its turn, in which it loses its leases.

Invariants:
- Every order is one that could really happen, so a failure is the application's.
- No call waits for ever. A caller that repeats itself, as in a retry loop, goes behind the others.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from itertools import count, takewhile
from typing import NamedTuple

from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.call_hook import CallKind, ClientCall, LeaseCall, OperationsCall
from kvclient.testing.call_faults.activity import PATIENCE_S, Activity, Runner, current_runner
from kvclient.testing.call_faults.callers import Caller, Lineage
from kvclient.testing.call_faults.calls import Site, current_stack
from kvclient.testing.call_faults.increments import Count
from kvclient.testing.call_faults.outcomes import PAUSES, Race
from kvproto.process.real_time import monotonic

_BLOCKED_AFTER_S = 0.25
"""A call that may wait for another caller is taken to be waiting after this time."""
_OWN_REPEATS_MAX, _REPEATS_MAX, _ITERATIONS_MAX = 3, 12, 50
"""How often a call may come from one place before it counts as a repetition: with the same keys
from one caller, with the same keys from all callers, and with any keys.
"""
_STEPS_SHOWN = 60


class Hold(NamedTuple):
    """The call to hold back, by its caller and its number among that caller's calls, from 1."""

    lineage: Lineage
    number: int
    race: Race = Race.HELD_BACK


@dataclass(eq=False)
class Step:
    """A call that waits for its turn, or has it. It must be created by its caller.

    Attributes:
        start: Wakes the caller.
        is_locked_out: Returns whether the call would wait for a lock that another caller holds.
        counts: The results of the call's increments, once it has run.
    """

    caller: Caller
    call: ClientCall
    site: Site
    start: Callable[[], object]
    is_locked_out: Callable[[], bool]
    stack: Hashable = field(default_factory=current_stack)
    runner: Runner = field(default_factory=current_runner)
    thread: threading.Thread = field(default_factory=threading.current_thread)
    exclusive_until: float = math.inf
    counts: list[Count] = field(default_factory=list)

    @property
    def is_async(self) -> bool:
        """Whether the caller's event loop goes on while it waits."""
        return isinstance(self.call.connection, AsyncConnection)

    @property
    def waiter(self) -> Runner:
        """The task or the thread that stands still during the call."""
        return self.runner if self.is_async else self.thread


class Scheduler:
    """The order of the calls of one round. It is thread-safe.

    Attributes:
        hold: The call to hold back, if any.
        counts: The number of calls of each caller, without repetitions.
        held: The call that has been held back.
        effect: What has happened to that call, for the report.
        further_races: The other races that this call can have.
    """

    def __init__(self, hold: Hold | None) -> None:
        self.counts = Counter[Caller]()
        self.held: Step | None = None
        self.hold = hold
        self.effect = "held back while the other callers run"
        if self.race in PAUSES:
            self.effect = "not paused, because no lock is held"
        self.further_races: set[Race] = set()
        self._started_before_hold = 0
        self._changed = threading.Condition()
        self._version = 0
        """Counts the events after which callers may move again."""
        self._waiting: list[Step] = []
        self._running: list[Step] = []
        self._started: list[Step] = []
        self._latest: tuple[Caller, int] | None = None
        """The caller that has the turn, and how many callers it had started when it got it."""
        self._setbacks: dict[Caller, int] = {}
        self._setback_numbers = count(1)
        self._seen = Counter[Hashable]()
        self._polled: defaultdict[Caller, set[Hashable]] = defaultdict(set)
        """The calls of each caller since its last plain write, or since it has taken a lock."""
        self._activity: Activity | None = None
        """None while no block runs."""

    @property
    def race(self) -> Race:
        """What happens to the held call."""
        return self.hold.race if self.hold else Race.HELD_BACK

    @property
    def has_reached_hold(self) -> bool:
        """Whether the caller of the hold has made all of its calls before the one to hold back."""
        counts = {caller.lineage: calls for caller, calls in self.counts.items()}
        return self.hold is None or counts.get(self.hold.lineage, 0) >= self.hold.number - 1

    def open(self, root: Caller, activity: Activity) -> None:
        """Begin a block, in which `root` has the first turn."""
        self._activity, self._latest = activity, (root, 0)
        threading.Thread(None, self._run, "kvclient scheduler", [activity], daemon=True).start()

    def close(self) -> None:
        """Let all calls go on."""
        with self._changed:
            self._activity = None
            waiting, self._waiting = self._waiting, []
            for step in waiting:
                step.start()
            self._note_change()

    def arrive(self, step: Step) -> None:
        """Start a call now or later. `leave` must follow."""
        with self._changed:
            if self._activity is None:
                step.start()
                return
            self._activity.ignore(step.waiter)  # The scheduler knows what it is waiting for.
            self._waiting.append(step)
            caller = step.caller
            if self._is_repetition(step) or (self._is_to_hold(step) and self.race not in PAUSES):
                self._setbacks[caller] = next(self._setback_numbers)
            elif self._latest == (caller, caller.children.total()) and not (
                self._exclusive_s() or step.is_locked_out()
            ):
                self._start(step)
            self._note_change()

    def pause(self, step: Step) -> None:
        """Take the turn from a running call, and start it again after the other callers."""
        with self._changed:
            if self._activity is None:
                step.start()
                return
            self._running.remove(step)
            self._waiting.append(step)
            self._setbacks[step.caller] = next(self._setback_numbers)
            self._note_change()

    def rivals(self) -> list[Step]:
        """Return the calls that have overtaken the held one, and then those that are waiting."""
        with self._changed:
            steps = [*self._started[self._started_before_hold :], *self._waiting]
        return [each for each in steps if each is not self.held]

    def leave(self, step: Step) -> None:
        """Note that a call has ended, or that its caller was cancelled."""
        with self._changed:
            for steps in (self._waiting, self._running):
                if step in steps:
                    steps.remove(step)
            call = step.call
            if isinstance(call, LeaseCall) and call.kind is CallKind.LOCK and call.lease.remaining:
                # Reading a key again under a lock is no polling, but taking the lock again is.
                self._polled[step.caller] = {(step.stack, tuple(call.keys))}
            if self._activity is not None:
                self._activity.note_call(step.runner)
                self._activity.note_call(step.waiter)
            self._note_change()

    def _note_change(self) -> None:
        self._version += 1
        self._changed.notify()

    def _is_repetition(self, step: Step) -> bool:
        call, polled = step.call, self._polled[step.caller]
        same = step.stack, tuple(call.keys)
        is_polling = same in polled and call.kind is not CallKind.SCAN
        polled.add(same)
        if call.kind is CallKind.WRITE and not (
            isinstance(call, OperationsCall) and call.operations[0].kind.needs_first_replica
        ):
            polled.clear()
        limits: dict[Hashable, int] = {
            (step.caller, same): _OWN_REPEATS_MAX,
            same: _REPEATS_MAX,
            step.stack: _ITERATIONS_MAX,
        }
        self._seen.update(limits.keys())
        return is_polling or any(self._seen[each] > most for each, most in limits.items())

    def _is_to_hold(self, step: Step) -> bool:
        self.counts[step.caller] += 1
        if self.hold == (step.caller.lineage, self.counts[step.caller], self.race):
            self.held, self._started_before_hold = step, len(self._started)
        return self.held is step

    # ---- choosing the next call ----

    def _run(self, activity: Activity) -> None:
        with self._changed:
            while self._activity is activity:
                if not self._waiting:
                    self._changed.wait()
                elif seconds := self._exclusive_s():
                    self._changed.wait(seconds)
                elif activity.wait_for_rest(
                    partial(self._has_changed, self._version), self._changed.wait
                ):
                    self._start(min(self._waiting, key=self._rank))
                    self._version += 1

    def _has_changed(self, version: int) -> bool:
        return self._version != version

    def _exclusive_s(self) -> float:
        """Return how much longer the running calls keep the others waiting."""
        ends = [step.exclusive_until for step in self._running if not self._is_stuck(step)]
        return max(0, max(ends, default=0) - monotonic())

    def _is_stuck(self, step: Step) -> bool:
        """Return whether a waiting call of the sync client blocks a task's event loop."""
        return step.is_async and any(
            each.thread is step.thread and not each.is_async for each in self._waiting
        )

    def _rank(self, step: Step) -> tuple[bool, bool, int, int, tuple[int, ...]]:
        caller, preferred = step.caller, self.hold.lineage if self.hold else ()
        # The held call may be one of several tasks that its ancestor runs one after the other.
        pairs = zip(caller.lineage, preferred, strict=False)
        kinship = len([*takewhile(lambda pair: pair[0] == pair[1], pairs)])
        setback = self._setbacks.get(caller, 0)
        return self._is_stuck(step), step.is_locked_out(), setback, -kinship, caller.order

    def _start(self, step: Step) -> None:
        may_block = step.call.may_block or step.is_locked_out()
        step.exclusive_until = monotonic() + (_BLOCKED_AFTER_S if may_block else PATIENCE_S)
        self._waiting.remove(step)
        self._running.append(step)
        self._started.append(step)
        self._latest = step.caller, step.caller.children.total()
        step.start()

    def describe(self) -> list[str]:
        """Return the order of the calls as lines of text, if there were several callers."""
        callers = sorted({step.caller for step in self._started}, key=lambda each: each.order)
        if len(callers) < 2:
            return []
        names = {caller: _name(caller, number) for number, caller in enumerate(callers, 1)}
        lines = []
        for place, step in enumerate(self._started[:_STEPS_SHOWN]):
            text = step.site.describe(step.call.keys)
            if step.site.method in ("modify", "update"):  # Each call appears twice.
                text += f", its {step.site.request}"
            if step is self.held:
                text = "goes on" if step in self._started[:place] else f"{text} ({self.race.label})"
            lines.append(f"  {names[step.caller]}: {text}")
        more = len(self._started) - _STEPS_SHOWN
        return ["The calls ran in this order:", *lines, *[f"  and {more} more"] * (more > 0)]


def _name(caller: Caller, number: int) -> str:
    return f"{caller.lineage[-1][0][0]} {number}" if caller.lineage else "the test"

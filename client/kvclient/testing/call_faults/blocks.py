"""The state of a running `with fault:` block: its callers, their calls and their locks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from kvclient._base.key_names import Name
from kvclient._calls import call_hook
from kvclient._calls.call_hook import CallKind, ClientCall, LeaseCall
from kvclient.testing.call_faults import callers
from kvclient.testing.call_faults.activity import PATIENCE_S, Activity, current_runner
from kvclient.testing.call_faults.callers import Caller, Group
from kvclient.testing.call_faults.calls import Site
from kvclient.testing.call_faults.crashes import Unwinding
from kvclient.testing.call_faults.outcomes import CRASHES
from kvclient.testing.call_faults.scheduler import Scheduler
from kvclient.testing.call_faults.script import Script
from kvclient.testing.call_faults.uncontrolled import Uncontrolled

_REFUSALS_MAX = 10
_running: set[Block] = set()


def _needs_hook() -> bool:
    """Return whether a block is running, or the current caller has outlived one that crashed."""
    return bool(_running) or callers.current.get().is_dead


def _lock_of(lease: Any) -> tuple[str, Name]:
    return lease._keyspace, lease._name


@dataclass
class StuckLock:
    """A lock whose release has failed. The kit skips the time that callers would wait for it."""

    keyspace: str
    name: Name
    owner: bytes
    left_s: float
    refusals: int = 0

    def expires_within(self, wait_s: float) -> bool:
        """Let a caller wait. Time also passes for one that keeps trying without waiting."""
        self.left_s -= wait_s
        self.refusals += 1
        return self.left_s <= 0 or self.refusals > _REFUSALS_MAX


class Block(Group):
    """Lasts until `patches` is closed. The current thread or task is its first caller."""

    def __init__(
        self, script: Script, patches: ExitStack, scheduler: Scheduler | None = None
    ) -> None:
        super().__init__()
        self.scheduler = scheduler
        self.activity = Activity(self)
        self.uncontrolled = Uncontrolled(self, patches) if scheduler else None
        self.leases: list[Any] = []
        self.stuck: StuckLock | None = None
        self._in_flight: list[threading.Thread] = []
        self._finished = threading.Condition()
        call_hook.applies = _needs_hook
        _running.add(self)
        patches.callback(_running.discard, self)
        root, runner = Caller(self), current_runner()
        if isinstance(runner, asyncio.Task):
            self.add(runner)
        if scheduler is not None:
            scheduler.open(root, self.activity)
            patches.callback(scheduler.close)
        callers.track_scheduling(patches)
        patches.enter_context(callers.acting_as(root))
        self._unwinding = Unwinding(runner, self.activity)
        if script.planned is not None and script.planned.outcome in CRASHES:
            patches.enter_context(self._unwinding)

    def is_locked_out(self, call: ClientCall) -> bool:
        """Return whether a call would wait for a lock that one of the block's callers holds."""
        if not (isinstance(call, LeaseCall) and call.kind is CallKind.LOCK and call.lease._wait_s):
            return False
        return _lock_of(call.lease) in map(_lock_of, self.held_leases())

    def held_leases(self) -> list[Any]:
        """Return the leases that the block's callers hold now."""
        return [lease for lease in dict.fromkeys(self.leases) if lease.remaining]

    def has_successor(self, rivals: Iterable[ClientCall]) -> bool:
        """Return whether one of these calls wants a lock that some other caller has taken."""
        theirs = [x.lease for x in rivals if isinstance(x, LeaseCall) and x.kind is CallKind.LOCK]
        held = {_lock_of(lease) for lease in self.held_leases() if lease not in theirs}
        return not held.isdisjoint(map(_lock_of, theirs))

    # ---- crashes ----

    def crash(self) -> None:
        """Kill all callers. Their locks are neither renewed nor released any more."""
        self.is_dead = True
        for lease in self.leases:
            lease._is_held = False
        if self.scheduler is not None:
            self.scheduler.close()
        self._unwinding.begin()

    def require_alive(self, call: ClientCall, caller: Caller, site: Site) -> None:
        """Raise `Crash` if the block has crashed."""
        if self.is_dead:
            if isinstance(call, LeaseCall):
                call.lease._is_held = False
            self._unwinding.raise_in(caller, site)

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Note that a call is in flight."""
        self._in_flight.append(thread := threading.current_thread())
        try:
            yield
        finally:
            with self._finished:
                self._in_flight.remove(thread)
                self._finished.notify_all()

    def wait_for_calls(self) -> None:
        """Wait for the calls that other threads had sent before a crash."""
        own = threading.current_thread()
        with self._finished:
            self._finished.wait_for(lambda: {*self._in_flight} <= {own}, PATIENCE_S)

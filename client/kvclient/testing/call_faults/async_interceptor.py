"""The hook of AsyncClient during a block: gives each call its turn and its outcome.

The client's own code builds the errors. A lease retries failed requests until its `wait` has
passed, so its calls fail as a whole, and their requests are left alone.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from kvclient._api.async_lease import AsyncLease
from kvclient._base.background import AsyncSignal, is_background
from kvclient._base.key_names import describe
from kvclient._calls import call_hook, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.call_hook import (
    AsyncSend,
    CallKind,
    ClientCall,
    LeaseCall,
    OperationsCall,
    WorkCall,
)
from kvclient._routing.kinds import CONDITIONAL_WRITE
from kvclient.testing.call_faults import callers, increments, requests, tears
from kvclient.testing.call_faults.activity import current_runner
from kvclient.testing.call_faults.blocks import Block, StuckLock
from kvclient.testing.call_faults.callers import Caller
from kvclient.testing.call_faults.calls import Site, current_site, in_lease, is_in_lease
from kvclient.testing.call_faults.outcomes import CRASHES, SENT, UNRESOLVED, Outcome, Race
from kvclient.testing.call_faults.scheduler import Scheduler, Step
from kvclient.testing.call_faults.script import Script
from kvproto.text.formatting import listed

_POLL_S = 60.0
_RESOLVING = "modify", "put", "delete", "put_many", "delete_many"
"""The methods that resolve their own conditional writes. All but the first are those of a table."""


class AsyncInterceptor:
    """Applies a script to every AsyncClient, until `patches` is closed.

    The interceptors of the two clients must share their `block`. Calls to other clusters pass on to
    the hook that was installed before.
    """

    def __init__(self, script: Script, patches: ExitStack, block: Block | None = None) -> None:
        self._script, self._block = script, block or Block(script, patches)
        self._previous, call_hook.async_installed = call_hook.async_installed, self._intercept
        patches.callback(self._uninstall)

    def _uninstall(self) -> None:
        # The threads and tasks of a crashed block can outlive it.
        lasting = _refuse_dead_callers if self._block.is_dead else None
        call_hook.async_installed = self._previous or lasting

    async def _intercept(self, call: ClientCall, send: AsyncSend) -> Any:
        site, caller = _require_alive(call), callers.current.get()
        if site is None or is_in_lease.get():
            return await send(call)
        if not await self._covers(call):
            return await (self._previous(call, send) if self._previous else send(call))
        if caller.group is self._block:
            return await self._send_in_turn(call, send, caller, site)
        self._block.activity.ignore(current_runner())
        if self._block.uncontrolled is not None:
            self._block.uncontrolled.note_outsider(call, site)
        outcome = await self._decide(call, site)
        return await self._send(call, send, None if outcome in CRASHES else outcome)

    async def _covers(self, call: ClientCall) -> bool:
        connection: AsyncConnection = call.connection
        if connection.is_closed:
            return False
        timeout_s = validation.timeout_seconds(call.timeout, connection.timeout_s)
        return self._script.covers(await connection._run(requests.cluster_id, timeout_s))

    async def _decide(self, call: ClientCall, site: Site) -> Outcome | None:
        # Only the first round's outcomes are planned, so the others need not look for a tear.
        can_tear = self._script.planned is None and await _can_tear(call)
        outcomes = requests.outcomes_of(call, can_tear=can_tear)
        if site.method in _RESOLVING and _is_conditional_write(call):
            outcomes += UNRESOLVED
        if outcomes and (outcome := self._script.decide(site, call.keys, outcomes)):
            self._script.credentials = call.connection._tls
            return outcome
        return None

    async def _send_in_turn(
        self, call: ClientCall, send: AsyncSend, caller: Caller, site: Site
    ) -> Any:
        block = self._block
        if (scheduler := block.scheduler) is None or block.uncontrolled is None:
            return await self._send_or_crash(call, send, caller, site)
        step = Step(caller, call, site, lambda: None, partial(block.is_locked_out, call))
        with block.uncontrolled.calling(call, caller, site):
            try:
                await _wait_for_turn(step, scheduler.arrive)
                if step is scheduler.held and call.kind is CallKind.WRITE:
                    await _pause(block, scheduler, step, Race.PAUSED_BEFORE)
                result = await self._send_or_crash(call, send, caller, site)
                step.counts += increments.counts_of(call, result)
                if step is scheduler.held:
                    _miss_increments(scheduler, step)
                    await _pause(block, scheduler, step, Race.PAUSED_AFTER)
                return result
            finally:
                scheduler.leave(step)

    async def _send_or_crash(
        self, call: ClientCall, send: AsyncSend, caller: Caller, site: Site
    ) -> Any:
        block = self._block
        with block.sending():
            block.require_alive(call, caller, site)
            if isinstance(call, LeaseCall):
                block.leases.append(call.lease)
            outcome = await self._decide(call, site)
            try:
                if outcome not in CRASHES:
                    return await self._send(call, send, outcome)
                if outcome is Outcome.CRASH_AFTER:
                    await self._send(call, send, None)
                elif outcome is Outcome.CRASH_MIDWAY and isinstance(call, OperationsCall):
                    await send(replace(call, operations=call.operations[:-1]))
            finally:
                if outcome in CRASHES:
                    block.crash()
                block.require_alive(call, caller, site)

    async def _send(self, call: ClientCall, send: AsyncSend, outcome: Outcome | None) -> Any:
        script = self._script
        if isinstance(call, LeaseCall):
            with in_lease():
                return await _send_lease_call(self._block, call, send, outcome)
        if isinstance(call, WorkCall):
            requests.end_late_attempts(call.work, script)
        if outcome is None:
            return await send(call)
        if isinstance(call, WorkCall):
            return await send(replace(call, work=requests.failing(call.work, outcome, script)))
        assert isinstance(call, OperationsCall)
        outcomes = [*zip(call.operations, outcome.of_items(len(call.operations)), strict=True)]
        if sent := [operation for operation, each in outcomes if each in SENT]:
            await send(replace(call, operations=sent))
        for operation, each in outcomes:
            if each is not None and operation.error is None:
                fail = partial(requests.fail_operation, operation, call.session, each, script)
                await call.connection._run(fail, call.connection.timeout_s)
        return None


def _is_conditional_write(call: ClientCall) -> bool:
    return isinstance(call, OperationsCall) and call.operations[0].kind is CONDITIONAL_WRITE


async def _can_tear(call: ClientCall) -> bool:
    """Return whether a call has a single write, which a node stores in several steps."""
    if not isinstance(call, WorkCall) or call.kind is not CallKind.WRITE:
        return False
    if (pipeline := requests.pipeline_of(call.work)) is None:
        return False
    connection: AsyncConnection = call.connection
    timeout_s = validation.timeout_seconds(call.timeout, connection.timeout_s)
    return await connection._run(partial(tears.first_step, pipeline), timeout_s) is not None


def _require_alive(call: ClientCall) -> Site | None:
    """Return the site of the application's call, or raise `Crash` if its block has crashed."""
    caller = callers.current.get()
    site = None if is_background.get() else current_site(call.kind.value, call.name)
    if site is not None and isinstance(caller.group, Block):
        caller.group.require_alive(call, caller, site)
    return site


async def _refuse_dead_callers(call: ClientCall, send: AsyncSend) -> Any:
    if callers.current.get().is_dead:
        _require_alive(call)
    return await send(call)


# ---- races ----


async def _wait_for_turn(step: Step, queue: Callable[[Step], None]) -> None:
    turn = AsyncSignal()
    step.start = turn.set
    queue(step)
    while not await turn.wait(_POLL_S):
        pass


def _miss_increments(scheduler: Scheduler, held: Step) -> None:
    """Let the held call miss the increments that have overtaken it, or note that it could."""
    concurrent = (count for rival in scheduler.rivals() for count in rival.counts)
    for count, number in increments.overlapping(held.counts, concurrent):
        scheduler.further_races.add(Race.MISSED_INCREMENT)
        if scheduler.race is Race.MISSED_INCREMENT:
            count.replace(number)
            scheduler.effect = (
                f"returns {number} instead of {count.after}, because it misses a concurrent "
                "increment, as it can if the callers are different processes"
            )


async def _pause(block: Block, scheduler: Scheduler, held: Step, race: Race) -> None:
    """Pause the held call while the leases end and the others run, or note that this matters."""
    if block.has_successor(rival.call for rival in scheduler.rivals()):
        scheduler.further_races.add(race)
    if scheduler.race is race and (leases := block.held_leases()):
        names = listed(describe(lease._name) for lease in leases)
        scheduler.effect = f"{race.label}, and loses the lock {names} while the other callers run"
        with in_lease():
            for lease in leases:
                await _lose(lease, held.call.connection)
        await _wait_for_turn(held, scheduler.pause)


# ---- leases ----


async def _send_lease_call(
    block: Block, call: LeaseCall, send: AsyncSend, outcome: Outcome | None
) -> None:
    lease: AsyncLease = call.lease
    if outcome is Outcome.NOT_RELEASED:
        block.stuck = StuckLock(lease._keyspace, lease._name, lease._owner, lease.remaining)
        lease._is_held = False
        if lease._renewer is not None:
            await lease._renewer.stop()
    if outcome in (Outcome.REFUSED, Outcome.NEVER_APPLIED, Outcome.NOT_RELEASED):
        raise requests.error_of(outcome, is_write=True)
    if call.kind is CallKind.LOCK:
        await _skip_wait(block, lease)
        await send(call)
    if outcome is Outcome.LEASE_LOST:
        await _lose(lease, lease._connection)
    if call.kind is not CallKind.LOCK:
        await send(call)
    if outcome is Outcome.APPLIED:
        raise requests.error_of(outcome, is_write=True)


async def _lose(lease: AsyncLease, connection: AsyncConnection) -> None:
    """End a lease now, as if its holder had been paused for longer than the TTL."""
    lease._is_lost = True
    await async_expire(StuckLock(lease._keyspace, lease._name, lease._owner, 0), connection)


async def _skip_wait(block: Block, lease: AsyncLease) -> None:
    stuck = block.stuck
    if stuck is None or (stuck.keyspace, stuck.name) != (lease._keyspace, lease._name):
        return
    if stuck.expires_within(lease._wait_s):
        block.stuck = None
        await async_expire(stuck, lease._connection)
    else:
        lease._wait_s = 0


async def async_expire(stuck: StuckLock, connection: AsyncConnection) -> None:
    """Free a lock that its holder no longer renews or releases."""
    lease = AsyncLease(
        connection, stuck.keyspace, stuck.name, None, ttl=1, wait=0, renew=False, timeout=None
    )
    lease._owner = stuck.owner
    await lease._read()
    await lease._withdraw()

"""Searches for a linearization of one key's conditional calls.

A history is linearizable if its calls can be put into one order such that every call takes effect
between its start and its end, and gets the result that a single register would give. The register
here also requires that versions grow, even across deletes. It shares no code with the store.

The search is that of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with a set
of visited states. Two facts keep it short. Successful writes must be applied in the order of their
versions, and a call that changes nothing can be applied as soon as it fits.

A request needs time to reach a node, so a call that begins at the instant when another ends comes
after it. An uncertain write may take effect at any time after its start, or never. The search tries
it only with the results that a proposer has actually proposed for it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, ConditionalResult
from tests.sim.checks.history import OK, UNCERTAIN

REJECTED = "rejected"
"""The outcome of a call whose condition did not hold."""


@dataclass(slots=True, eq=False)
class ConditionalCall:
    """One conditional call as its caller sees it, over all its attempts."""

    key: StorageKey
    request: ConditionalRequest
    began_us: int
    ttl_ms: int = 0
    """The lifetime of the value that it writes, or 0 if that never expires."""
    ended_us: int | None = None
    outcome: str | None = None
    result: ConditionalResult | None = None
    """The result, if the outcome is OK or REJECTED."""
    proposed: dict[ConditionalResult, None] = field(default_factory=dict)
    """The results with which proposals have included this write as a success."""

    @property
    def is_write(self) -> bool:
        """Whether the call changes the key if its condition holds."""
        return self.request.action is not Action.READ

    def describe(self) -> str:
        """Return the request, the times and the result in one line."""
        action, condition, value, version, expected = self.request[:5]
        operand = {Condition.VERSION: f" {version}", Condition.EQUALS: f" {expected!r}"}
        text = f"{action.name} {value!r} if {condition.name}{operand.get(condition, '')}"
        found = "" if self.result is None else f", {self.result.value!r} at {self.result.version}"
        return f"{text} from {self.began_us} to {self.ended_us} us: {self.outcome}{found}"


class _Register(NamedTuple):
    value: bytes | None = None
    version: int = 0
    """The version of the last write, also if that was a delete."""
    expires_from_us: float = math.inf
    """The earliest time at which the value may expire."""
    expires_by_us: float = math.inf
    """The time by which the value must have expired."""


class _State(NamedTuple):
    """A point in the search."""

    waiting: tuple[ConditionalCall, ...]
    """The calls with a known result that have not been applied yet."""
    register: _Register
    used: frozenset[ConditionalCall]
    """The uncertain writes that have been applied, if they could be applied a second time."""


def find_misfit(calls: Sequence[ConditionalCall], *, skew_us: int = 0) -> ConditionalCall | None:
    """Return None if the history is linearizable, and otherwise a call that no order explains.

    Args:
        calls: All calls on one key, which was absent before them.
        skew_us: By how much a value may expire early or late.
    """
    certain = tuple(call for call in calls if call.outcome in (OK, REJECTED))
    uncertain = [call for call in calls if call.outcome in (UNCERTAIN, None) and call.proposed]
    stack, visited = [_State(certain, _Register(), frozenset())], set()
    fewest = certain
    while stack:
        state = _without_observers(stack.pop())
        if not state.waiting:
            return None
        if state not in visited:
            visited.add(state)
            fewest = min(fewest, state.waiting, key=len)
            stack += _successors(state, uncertain, skew_us)
    return min(fewest, key=_end_of)


def _end_of(call: ConditionalCall) -> float:
    is_open = call.outcome == UNCERTAIN or call.ended_us is None
    return math.inf if is_open else call.ended_us


def _has_won(call: ConditionalCall) -> bool:
    return call.is_write and call.outcome == OK


def _without_observers(state: _State) -> _State:
    """Apply every read and every rejected write that may come next and fits the register."""
    waiting = state.waiting
    while waiting:
        until_us = min(map(_end_of, waiting))
        rest = tuple(
            call
            for call in waiting
            if call.began_us >= until_us or _has_won(call) or not _observes(call, state.register)
        )
        if len(rest) == len(waiting):
            break
        waiting = rest
    return state._replace(waiting=waiting)


def _successors(
    state: _State, uncertain: Sequence[ConditionalCall], skew_us: int
) -> Iterator[_State]:
    """Yield the states after each possible change of the register, the likeliest last."""
    waiting, register, used = state
    until_us = min(map(_end_of, waiting))
    if register.expires_from_us <= until_us:
        yield state._replace(register=_Register(None, register.version))
    winner = min(filter(_has_won, waiting), key=lambda call: call.result.version, default=None)
    limit = math.inf if winner is None else winner.result.version
    for call in uncertain:
        if call.began_us >= until_us or call in used:
            continue
        for result in call.proposed:
            if result.version < limit and (after := _write(call, result, register, skew_us)):
                yield _State(waiting, after, used | {call} if len(call.proposed) > 1 else used)
    if winner is None or winner.began_us >= until_us:
        return
    if after := _write(winner, winner.result, register, skew_us):
        yield _State(tuple(call for call in waiting if call is not winner), after, used)


def _observes(call: ConditionalCall, register: _Register) -> bool:
    """Return whether the register gives the result that a read or a rejected write has got."""
    result = call.result
    if call.began_us > register.expires_by_us:
        return False
    if call.is_write and _holds(call.request, register):
        return False
    if register.value is None:
        return not result.version and result.value is None
    # A rejection that is answered from its receipt has a version, but no value.
    may_omit = call.is_write and result.value is None
    return result.version == register.version and (may_omit or result.value == register.value)


def _write(
    call: ConditionalCall, result: ConditionalResult, register: _Register, skew_us: int
) -> _Register | None:
    """Return the register after a successful write, or None if the write cannot succeed so."""
    request = call.request
    if result.version <= register.version or call.began_us > register.expires_by_us:
        return None
    if not _holds(request, register):
        return None
    if request.action is Action.DELETE:
        return _Register(None, result.version)
    value = request.value
    if request.action is Action.ADD:
        value = b"%d" % (int(register.value or 0) + request.amount)
        if value != result.value:
            return None
        if register.value is not None and not request.ttl_ms:
            return register._replace(value=value, version=result.version)
    if not call.ttl_ms:
        return _Register(value, result.version)
    margin_us = skew_us + 1_000  # The nodes' clocks count whole milliseconds.
    earliest, latest = call.began_us - margin_us, _end_of(call) + margin_us
    ttl_us = 1_000 * call.ttl_ms
    return _Register(value, result.version, earliest + ttl_us, latest + ttl_us)


def _holds(request: ConditionalRequest, register: _Register) -> bool:
    is_present = register.value is not None
    if request.action is Action.ADD and is_present and not register.value.isdigit():
        return False
    return {
        Condition.NONE: True,
        Condition.ABSENT: not is_present,
        Condition.PRESENT: is_present,
        Condition.VERSION: is_present and register.version == request.version,
        Condition.EQUALS: register.value == request.expected,
    }[request.condition]

"""The rules for conditional calls, from the section "Conditional writes" of docs/guarantees.md.

These calls are linearizable, so they never see a replaced version, whatever r, w and `sloppy` are.
They can see an uncertain write. After a plain write the guarantee is weaker, and `is_guaranteed`
says whether the model can predict a call at all.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from tests.model.reference.failure import Failure
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.versions import ANY_NUMBER, Interval, Observation, Version, distinct


class Condition(NamedTuple):
    """A condition on a key.

    Attributes:
        kind: "absent", "present", "equals", "version" (the one just read), or "old version".
        value: the expected value, or the value that was read with the version.
    """

    kind: str
    value: bytes | None = None

    def may_hold(self, version: Version, during: Interval) -> bool:
        if self.kind == "absent":
            return version.may_be_absent(during)
        expected = Observation(True, None if self.kind == "present" else self.value)
        return self.kind != "old version" and version.explains(expected, during)

    def may_fail(self, version: Version, during: Interval) -> bool:
        if self.kind == "absent":
            return version.may_be_present(during)
        if self.kind == "old version" or version.may_be_absent(during):
            return True
        return self.kind != "present" and version.value != self.value


class Refusal(NamedTuple):
    """A failed condition, with the state of the key that it reported."""

    found: Observation


def is_guaranteed(model: Model, place: Place, key: bytes, *, is_exclusive: bool = False) -> bool:
    """Return whether a conditional call is sure to see the plain writes that a key has had."""
    state = model.state(place, key)
    if state.rivals:
        return False
    if not state.has_plain_write:
        return True
    is_seen = model.is_calm and model.is_fresh(place.keyspace) and state.is_certain
    return is_seen and not (is_exclusive and state.is_conditional)


def begin(model: Model, place: Place, key: bytes) -> None:
    """Record that a conditional call is made. Even a read may store the key again."""
    model.places[place][key] = model.state(place, key)._replace(is_conditional=True)


def _latest(model: Model, place: Place, key: bytes) -> tuple[Version, ...]:
    state = model.state(place, key)
    return (*state.current, *state.pending)


def _wrong(model: Model, place: Place, key: bytes, event: str) -> Failure:
    expected = " or ".join(map(str, _latest(model, place, key)))
    return Failure("not linearizable", f"{event} for {place.name_of(key)}, which is {expected}")


def check_latest(
    model: Model, place: Place, key: bytes, seen: Observation, attempt: Attempt
) -> None:
    """Check the result of a linearizable read."""
    if not any(each.explains(seen, attempt.during) for each in _latest(model, place, key)):
        raise _wrong(model, place, key, f"a conditional call found {seen}")


def write_if(
    model: Model,
    place: Place,
    key: bytes,
    condition: Condition,
    written: tuple[Version, ...],
    result: int | Refusal | None,
    attempt: Attempt,
) -> None:
    """Check and apply a conditional put or delete.

    `written` holds the possible states of the key if the write takes effect. `result` is the new
    version number or a refusal, or None if the call returns no version or is uncertain.
    """
    state, latest, during = model.state(place, key), _latest(model, place, key), attempt.during
    may_hold = any(condition.may_hold(each, during) for each in latest)
    if isinstance(result, Refusal):
        check_latest(model, place, key, result.found, attempt)
        # An uncertain write of the same value would have changed the version.
        if not state.pending and not any(condition.may_fail(each, during) for each in latest):
            raise _wrong(model, place, key, f"{condition.kind} failed")
        if may_hold:  # Until the cluster converges, a plain read may see the failed proposal.
            proposals = ((each, math.inf) for each in written)
            model.places[place][key] = state._replace(past=(*state.past, *proposals))
    elif not attempt.is_acknowledged:
        # The TTL is counted from the time at which the write takes effect.
        late = (each._replace(expiry=Interval(each.expiry.start, math.inf)) for each in written)
        model.places[place][key] = state._replace(pending=distinct((*state.pending, *late)))
    elif not may_hold:
        raise _wrong(model, place, key, f"{condition.kind} held")
    elif result is not None and result <= state.version_number:
        raise _wrong(model, place, key, f"version {result} followed {state.version_number}")
    else:
        state = state._replace(version_number=result or state.version_number)
        model.places[place][key] = state.replaced_by(written, during.end)


def next_number(
    model: Model, place: Place, key: bytes, number: int | None, attempt: Attempt
) -> None:
    """Check and apply `next_number`. Only a retry or an uncertain call may leave a gap."""
    state, during = model.state(place, key), attempt.during
    if number is None:
        model.places[place][key] = state._replace(pending=distinct((*state.pending, ANY_NUMBER)))
        return
    earlier = [int(each.value) for each in state.current if each.may_be_present(during)]
    earlier += [0 for each in state.current if each.may_be_absent(during)]
    may_skip = attempt.was_retried or bool(state.pending)
    if not any(number == each + 1 or (may_skip and number > each) for each in earlier):
        raise _wrong(model, place, key, f"next_number returned {number}")
    model.places[place][key] = state.replaced_by((Version(b"%d" % number),), during.end)

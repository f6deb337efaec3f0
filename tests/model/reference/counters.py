"""The rule for increments: each counts exactly once, and a TTL starts with the counter."""

from __future__ import annotations

from tests.model.reference.failure import Failure
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.versions import ANY_NUMBER, NEVER, Interval, Version, distinct

_VERSIONS_MAX = 16
"""With more possible states than this, the model accepts any number until the next convergence."""


def increment(
    model: Model,
    place: Place,
    key: bytes,
    by: int,
    ttl: float | None,
    answer: int | None,
    attempt: Attempt,
) -> None:
    """Check and apply an increment. `answer` is None if the outcome is uncertain."""
    state, during = model.state(place, key), attempt.during
    before = (*state.current, *state.pending)
    is_exact = model.is_calm and model.is_fresh(place.keyspace)
    expiries = model.expiries(place.keyspace, ttl, during)
    recent = state.versions_since(min(model.calm_at, model.stale_since(place.keyspace)))
    # A coordinator that missed a write can disagree about whether the counter has expired.
    is_disputed = not is_exact and any(
        each.value is not None and each.may_be_absent(during) for each in recent
    )
    # An increment with a TTL starts the counter again if a stale read finds it absent.
    if not model.is_fresh(place.keyspace) and expiries != [NEVER]:
        is_disputed |= len({each.value is None for each in recent}) > 1
    after = tuple(
        result
        for each in before
        for result in _results(model, each, by, expiries, during, is_exact)
    )
    if answer is None:
        after += before
    if is_disputed or state.pending or ANY_NUMBER in before or len(set(after)) > _VERSIONS_MAX:
        after = (ANY_NUMBER,)
    elif answer is not None and is_exact:
        after = _matching(after, answer, during, place.name_of(key))
    state = state.replaced_by(distinct(after), during.end)
    model.places[place][key] = state._replace(is_counter=True)


def _results(
    model: Model, old: Version, by: int, expiries: list[Interval], during: Interval, is_exact: bool
) -> list[Version]:
    """Return the states that can result from incrementing a counter in the given state."""
    results = []
    if old.value is not None and old.may_be_present(during):
        kept = expiries if old.expiry == NEVER else [old.expiry]
        results += [Version(b"%d" % (int(old.value) + by), expiry) for expiry in kept]
    if old.may_be_absent(during):
        # A coordinator that missed the delete does not know that the counter starts again.
        started = expiries if is_exact else [*expiries, NEVER]
        results += [Version(b"%d" % by, expiry) for expiry in started]
    return results


def _matching(
    versions: tuple[Version, ...], answer: int, during: Interval, name: str
) -> tuple[Version, ...]:
    """Return the versions that are consistent with an increment's result. A counter that has just
    expired returns 0.
    """
    matching = tuple(
        each
        for each in versions
        if each.value == b"%d" % answer or (answer == 0 and each.may_be_absent(during))
    )
    if not matching:
        expected = " or ".join(map(str, versions))
        raise Failure("wrong count", f"incrementing {name} returned {answer}; expected {expected}")
    return matching

"""The contents of the store, and the rules for reading, writing and touching one key.

A read must return the latest acknowledged write, with the exceptions that the manual documents:

- With r + w <= n, it may return any version since the cluster last converged.
- If fallback nodes can take writes, it may return any version since the cluster was last calm.
  A session still reads its own writes.
- An uncertain write may take effect at any time until the cluster converges.

The cluster is *calm* from a convergence until the next fault, change, hint or client failover.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from tests.model.reference.failure import Failure, brief
from tests.model.reference.layout import Layout
from tests.model.reference.typed import UNWRITTEN, TypedKey
from tests.model.reference.versions import (
    ABSENT,
    ANY_NUMBER,
    MISSING,
    PRESENT,
    Interval,
    KeyState,
    Observation,
    Version,
    distinct,
    expiry_after,
)

_UNWRITTEN = KeyState()
_LONG_TTL_S = 3_600
"""No run lasts this long."""

KEEP = "keep"
"""The TTL of a write that keeps the expiry of what it has read."""
Ttl = float | str | None


class Place(NamedTuple):
    """A keyspace's own keys, or the entries of one collection in it."""

    keyspace: str
    collection: bytes = b""

    def name_of(self, key: bytes) -> str:
        inside = f" in collection {brief(self.collection)}" if self.collection else ""
        return f"key {brief(key)}{inside} of keyspace {self.keyspace}"


class Attempt(NamedTuple):
    """The circumstances of one call.

    Attributes:
        is_acknowledged: False if the outcome of a write is uncertain.
        was_retried: the client sent the request more than once.
        session: identifies the client's session, if it has one.
    """

    during: Interval
    is_acknowledged: bool = True
    was_retried: bool = False
    session: int | None = None


class Model:
    """The expected contents of all keyspaces."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.places: defaultdict[Place, dict[bytes, KeyState]] = defaultdict(dict)
        self.typed: defaultdict[str, dict[bytes, TypedKey]] = defaultdict(dict)
        self.is_calm = True
        self.calm_at = 0.0
        self.converged_at = 0.0
        self._before_bulk_write: dict[Place, dict[bytes, KeyState]] = {}

    # ---- the state of the cluster ----------------------------------------------------------------

    def disturb(self) -> None:
        """Record that replicas may differ from now until the next convergence."""
        self.is_calm = False

    def confirm_calm(self, at: float) -> None:
        """Record that no node held a hint at this time."""
        if self.is_calm:
            self.calm_at = at

    def converge(self, at: float) -> None:
        self.is_calm, self.calm_at, self.converged_at = True, at, at

    def drop(self, keyspace: str) -> None:
        self.typed.pop(keyspace, None)
        self._drop_places(keyspace)

    def _drop_places(self, keyspace: str) -> None:
        for place in self.places_of(keyspace):
            del self.places[place]

    def places_of(self, keyspace: str) -> list[Place]:
        return [place for place in self.places if place.keyspace == keyspace]

    def stale_since(self, keyspace: str) -> float:
        """Return the time since which a read may miss writes; infinity if it misses none."""
        if any(each.r + each.w <= each.n for each in self.layout.recent_settings(keyspace)):
            return self.converged_at
        if not self.is_calm and self.layout.may_use_fallbacks(keyspace):
            return self.calm_at
        return math.inf

    def is_fresh(self, keyspace: str) -> bool:
        """Return whether reads see every acknowledged write."""
        return self.stale_since(keyspace) == math.inf

    # ---- typed keys ------------------------------------------------------------------------------

    def typed_key(self, keyspace: str, key: bytes) -> TypedKey:
        return self.typed[keyspace].get(key, UNWRITTEN)

    def sure_until(self, keyspace: str, attempt: Attempt) -> float:
        """Return the time before which a read sees every acknowledged write."""
        return min(attempt.during.start, self.stale_since(keyspace))

    def is_typed_write_exact(self, keyspace: str) -> bool:
        """Return whether a command reads a key's current state, and a new key will not expire."""
        ttls = [each.ttl or _LONG_TTL_S for each in self.layout.recent_settings(keyspace)]
        return self.is_fresh(keyspace) and min(ttls) >= _LONG_TTL_S

    # ---- reads -----------------------------------------------------------------------------------

    def state(self, place: Place, key: bytes) -> KeyState:
        return self.places[place].get(key, _UNWRITTEN)

    def readable(self, place: Place, key: bytes, attempt: Attempt) -> tuple[Version, ...]:
        """Return the versions that a read may return."""
        state = self.state(place, key)
        if not (state.past or state.pending or state.rivals):
            return state.current
        since = attempt.during.start
        is_own = attempt.session is not None and all(
            version.session == attempt.session for version in state.current
        )
        if not is_own:
            since = min(since, self.stale_since(place.keyspace))
        rivals = state.rivals if self.layout.may_keep_siblings(place.keyspace) else ()
        return (*state.versions_since(since), *rivals)

    def check(
        self,
        place: Place,
        key: bytes,
        seen: Observation,
        attempt: Attempt,
        also: Iterable[Version] = (),
    ) -> None:
        """Raise Failure unless a readable version, or one of `also`, explains an observation."""
        allowed = (*self.readable(place, key, attempt), *also)
        is_explained = any(version.explains(seen, attempt.during) for version in allowed)
        if seen.siblings:
            is_explained &= self.layout.may_keep_siblings(place.keyspace) and all(
                any(version.explains(Observation.of(value), attempt.during) for version in allowed)
                for value in seen.siblings
            )
        if not is_explained:
            expected = " or ".join(dict.fromkeys(map(str, allowed)))
            details = f"{place.name_of(key)} is {seen} at {attempt.during.end:.3f}"
            raise Failure("wrong value", f"{details}; expected {expected}")

    # ---- writes ----------------------------------------------------------------------------------

    def expiries(self, keyspace: str, ttl: float | None, during: Interval) -> list[Interval]:
        """Return the possible expiries of a write. A node that was away may apply an old TTL."""
        recent = self.layout.recent_settings(keyspace)
        ttls = [ttl or each.ttl for each in (recent[-1:] if self.is_calm else recent)]
        return [expiry_after(during, each) for each in dict.fromkeys(ttls)]

    def versions_of(
        self, keyspace: str, value: bytes | None, ttl: float | None, attempt: Attempt
    ) -> tuple[Version, ...]:
        """Return the possible results of a put, or of a delete if the value is None."""
        version = Version(value, session=attempt.session, was_retried=attempt.was_retried)
        if value is None:
            return (version,)
        expiries = self.expiries(keyspace, ttl, attempt.during)
        return tuple(version._replace(expiry=expiry) for expiry in expiries)

    def put(
        self, place: Place, key: bytes, value: bytes | None, ttl: float | None, attempt: Attempt
    ) -> None:
        """Apply a put without a context, or a delete if the value is None."""
        self.store(place, key, self.versions_of(place.keyspace, value, ttl, attempt), attempt)

    def put_keeping_ttl(
        self, place: Place, key: bytes, value: bytes, ttl: float | None, attempt: Attempt
    ) -> None:
        """Apply a put that has the expiry of the version it read, or `ttl` if it read none."""
        fresh = self.versions_of(place.keyspace, value, ttl, attempt)
        kept = self._keeping_expiry(fresh, self.readable(place, key, attempt), attempt)
        self.store(place, key, kept, attempt)

    def _keeping_expiry(
        self, fresh: tuple[Version, ...], readable: Iterable[Version], attempt: Attempt
    ) -> tuple[Version, ...]:
        versions: list[Version] = []
        for read in readable:
            if read.is_any_number:
                versions.append(fresh[0]._replace(expiry=Interval(0, math.inf)))
            elif read.value is not None:
                versions.append(fresh[0]._replace(expiry=read.expiry))
            if read.may_be_absent(attempt.during):
                versions += fresh
        return distinct(tuple(versions))

    def _versions_with_context(
        self, place: Place, key: bytes, value: bytes | None, ttl: Ttl, attempt: Attempt
    ) -> tuple[Version, ...]:
        keeps = ttl == KEEP
        plain = attempt._replace(session=None)
        fresh = self.versions_of(place.keyspace, value, None if keeps else ttl, plain)
        if value is None or not keeps:
            return fresh
        readable = (*self.readable(place, key, attempt), *self.state(place, key).rivals)
        return self._keeping_expiry(fresh, readable, attempt)

    def store(
        self, place: Place, key: bytes, versions: tuple[Version, ...], attempt: Attempt
    ) -> None:
        """Apply a write that replaces all earlier versions with one of `versions`."""
        state = self.state(place, key)._replace(has_plain_write=True)
        if state.is_counter and not self._resets_exactly(place, state, attempt):
            versions = (ANY_NUMBER,)
        if not attempt.is_acknowledged:
            state = state._replace(pending=distinct((*state.pending, *versions)))
        elif state.is_conditional:  # Mixed writes can be concurrent, and either may win.
            versions = distinct((*versions, *state.current))
            rivals = distinct((*state.rivals, *versions))
            state = state.replaced_by(versions, attempt.during.end)._replace(rivals=rivals)
        elif self.is_calm and self.is_fresh(place.keyspace):
            state = state.replaced_by(versions, attempt.during.end)
        else:
            rivals = distinct((*state.rivals, *state.current))
            state = state.replaced_by(versions, attempt.during.end)._replace(rivals=rivals)
        self.places[place][key] = state

    def _resets_exactly(self, place: Place, state: KeyState, attempt: Attempt) -> bool:
        """Return whether a write to a counter is sure to remove exactly the earlier increments."""
        return (
            attempt.is_acknowledged
            and state.is_certain
            and self.is_fresh(place.keyspace)
            and not self.layout.impaired - set(self.layout.away)
            and self.layout.is_available(place.keyspace)
        )

    def put_with_context(
        self, place: Place, key: bytes, value: bytes | None, ttl: Ttl, attempt: Attempt
    ) -> None:
        """Apply a write whose context comes from a read just before it.

        It replaces only what that read returned, so after a stale read the latest version stays.
        """
        before = self.state(place, key)
        versions = self._versions_with_context(place, key, value, ttl, attempt)
        if not self.is_fresh(place.keyspace):
            versions += before.current
        self.store(place, key, versions, attempt)
        unseen = [each for each in before.current if each.was_retried or not before.is_certain]
        self.add_rivals(place, key, tuple(unseen))

    def put_concurrently(
        self, place: Place, key: bytes, value: bytes, ttl: Ttl, attempt: Attempt
    ) -> None:
        """Apply a write whose context is out of date, so that either it or its rival wins."""
        versions = self._versions_with_context(place, key, value, ttl, attempt)
        self.store(place, key, (*versions, *self.state(place, key).current), attempt)
        self.add_rivals(place, key, self.state(place, key).current)

    def begin_bulk_write(self, keyspace: str) -> None:
        """Remember a keyspace before a command's writes are added to it as uncertain."""
        places = self.places_of(keyspace)
        self._before_bulk_write = {place: dict(self.places[place]) for place in places}

    def end_bulk_write(self, keyspace: str) -> None:
        """Remove the uncertain writes of a command from the model, so that they can be applied with
        their real outcome.
        """
        self._drop_places(keyspace)
        self.places.update(self._before_bulk_write)

    def add_rivals(self, place: Place, key: bytes, rivals: tuple[Version, ...]) -> None:
        state = self.state(place, key)
        self.places[place][key] = state._replace(rivals=distinct((*state.rivals, *rivals)))

    def touch(
        self, place: Place, key: bytes, ttl: float | None, found: bool | None, attempt: Attempt
    ) -> None:
        """Check and apply a touch. `found` is its result, or None if the outcome is uncertain."""
        state, during = self.state(place, key), attempt.during
        attempt = attempt._replace(session=None)
        expiries = self.expiries(place.keyspace, ttl, during)

        def renewed(versions: tuple[Version, ...]) -> tuple[Version, ...]:
            alive = [each for each in versions if each.may_be_present(during)]
            return tuple(
                each if each.is_any_number else each._replace(expiry=expiry, session=None)
                for each in alive
                for expiry in expiries
            )

        touched = renewed(state.current)
        if found is not None:
            # A touch also renews losing siblings. A repeated attempt may find that the TTL of the
            # first attempt has ended already.
            also = (*state.rivals, *touched) if found or attempt.was_retried else ()
            self.check(place, key, PRESENT if found else MISSING, attempt, also)
        is_exact = (
            found is not None
            and state.is_certain
            and self.is_fresh(place.keyspace)
            and not state.current[0].was_retried
            and not (state.rivals and state.current[0].may_be_absent(during))
        )
        if is_exact:
            current = touched if found else (ABSENT, *touched) if attempt.was_retried else (ABSENT,)
        else:
            current = (*state.current, *touched)
        stale = renewed(state.versions_since(self.stale_since(place.keyspace)))
        state = state.replaced_by(current, during.end)
        self.places[place][key] = state._replace(
            pending=distinct(
                (*state.pending, *renewed(state.pending), *(touched * (found is None)))
            ),
            rivals=distinct((*state.rivals, *renewed(state.rivals))),
            past=(*state.past, *((version, during.end) for version in stale)),
        )

    # ---- after a convergence ---------------------------------------------------------------------

    def pin(self, place: Place, key: bytes, seen: Observation, *, has_conflict: bool) -> None:
        """Make a checked observation of the converged cluster the only possible state of a key.

        The winner of an open conflict can still change, for example when a node loses its votes.
        """
        state = self.state(place, key)
        if has_conflict and not state.is_counter:
            versions = distinct((*state.current, *state.pending, *state.rivals))
            pinned = KeyState(versions, rivals=versions)
        else:
            version = Version(seen.value, seen.expiry) if seen.expiry else ABSENT
            pinned = KeyState((version,), is_counter=state.is_counter)
        self.places[place][key] = pinned._replace(
            is_conditional=state.is_conditional, version_number=state.version_number
        )

"""The rules for listings, ranges and counts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tests.model.reference.failure import Failure, brief
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.typed import listing_bounds
from tests.model.reference.versions import ABSENT, MISSING, Observation

Rows = Sequence[tuple[bytes, Observation]]


class Selection(NamedTuple):
    """The keys that a listing asks for: from `start` on and before `end`, with a prefix."""

    prefix: bytes = b""
    start: bytes | None = None
    end: bytes | None = None
    reverse: bool = False
    limit: int | None = None
    with_typed_keys: bool = False

    def matches(self, key: bytes) -> bool:
        return (
            key.startswith(self.prefix)
            and (self.start is None or key >= self.start)
            and (self.end is None or key < self.end)
        )


def check_rows(
    model: Model, place: Place, selection: Selection, rows: Rows, attempt: Attempt
) -> None:
    """Check that a listing has each selected key once, and that a collection's are in order."""
    attempt = attempt._replace(session=None)
    keys = [key for key, _ in rows]
    _check_distinct(keys)
    typed = _typed_bounds(model, place, selection, attempt)
    for key, (least, _) in typed.items():
        if least and key not in keys:
            raise Failure("wrong listing", f"{place.name_of(key)} has members, and is not listed")
    rows = [row for row in rows if row[0] not in typed]
    if place.collection and keys != sorted(keys, reverse=selection.reverse):
        raise Failure("wrong listing", f"the entries of {place} are not in order")
    if selection.limit is not None and len(keys) > selection.limit:
        raise Failure("wrong listing", f"{len(keys)} rows exceed the limit of {selection.limit}")
    for key, seen in rows:
        if not selection.matches(key):
            raise Failure("wrong listing", f"{place.name_of(key)} is outside {selection}")
        model.check(place, key, seen, attempt)
    unlisted = set(filter(selection.matches, model.places[place])) - set(keys)
    if len(keys) == selection.limit:
        unlisted = {key for key in unlisted if keys and (key > keys[-1]) == selection.reverse}
    for key in sorted(unlisted):
        model.check(place, key, MISSING, attempt)


def count_bounds(
    model: Model, place: Place, selection: Selection, attempt: Attempt
) -> tuple[int, int]:
    """Return the least and the greatest number of selected keys that a listing can find."""
    attempt = attempt._replace(session=None)
    typed = _typed_bounds(model, place, selection, attempt).values()
    least, most = sum(low for low, _ in typed), sum(high for _, high in typed)
    for key in filter(selection.matches, model.places[place]):
        versions = model.readable(place, key, attempt)
        least += not any(each.may_be_absent(attempt.during) for each in versions)
        most += any(each.may_be_present(attempt.during) for each in versions)
    return least, most


def check_count(
    model: Model, place: Place, selection: Selection, count: int, attempt: Attempt
) -> None:
    least, most = count_bounds(model, place, selection, attempt)
    if not least <= count <= most:
        details = f"{place} has {count} keys in {selection}; expected {least} to {most}"
        raise Failure("wrong count", details)


def check_collections(
    model: Model, keyspace: str, prefix: bytes, names: Sequence[bytes], attempt: Attempt
) -> None:
    """Check that exactly the collections with at least one entry are listed."""
    _check_distinct(names)
    known = {place.collection for place in model.places_of(keyspace)} - {b""}
    for name in sorted(known | set(names)):
        least, most = count_bounds(model, Place(keyspace, name), Selection(), attempt)
        if not name.startswith(prefix):
            least = most = 0
        if (name in names and not most) or (name not in names and least):
            listed = "listed" if name in names else "not listed"
            details = f"collection {brief(name)} of {keyspace} is {listed} for prefix {prefix!r}"
            raise Failure("wrong listing", f"{details}; it has {least} to {most} matching entries")


def delete_range(
    model: Model, place: Place, selection: Selection, count: int | None, attempt: Attempt
) -> None:
    """Check and apply a range delete, which deletes the keys that a listing finds."""
    if count is not None:
        check_count(model, place, selection, count, attempt)
    attempt = attempt._replace(session=None)
    for key in list(filter(selection.matches, model.places[place])):
        state = model.state(place, key)
        is_found = state.is_certain and model.is_fresh(place.keyspace)
        model.store(place, key, (ABSENT,) if is_found else (ABSENT, *state.current), attempt)


def _typed_bounds(
    model: Model, place: Place, selection: Selection, attempt: Attempt
) -> dict[bytes, tuple[int, int]]:
    """Return how often a listing may show each of the selected typed keys."""
    keys = model.typed[place.keyspace] if selection.with_typed_keys else {}
    since = model.sure_until(place.keyspace, attempt)
    return {key: listing_bounds(keys[key], since) for key in filter(selection.matches, keys)}


def _check_distinct(keys: Sequence[bytes]) -> None:
    if len(set(keys)) < len(keys):
        key, times = Counter(keys).most_common(1)[0]
        raise Failure("wrong listing", f"{brief(key)} is listed {times} times")

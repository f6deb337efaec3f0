"""The rules for copies of a keyspace: exports, imports, backups and restores."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tests.model.reference.listings import Rows, Selection, check_rows
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.typed import UNWRITTEN, Members, TypedKey, check_members, type_of
from tests.model.reference.versions import (
    ABSENT,
    ANY_NUMBER,
    KeyState,
    Observation,
    Version,
    distinct,
)

Contents = Mapping[bytes, Rows]
"""The rows of each collection. The keyspace's own keys are under the empty name."""
Snapshot = dict[bytes, dict[bytes, KeyState]]


def check_contents(
    model: Model, keyspace: str, prefix: bytes, contents: Contents, attempt: Attempt
) -> None:
    """Check a copy of the keys and collections of a keyspace whose names have a prefix."""
    check_rows(model, Place(keyspace), Selection(prefix), contents.get(b"", ()), attempt)
    check_collection_contents(model, keyspace, prefix, contents, attempt)


def check_collection_contents(
    model: Model, keyspace: str, prefix: bytes, contents: Contents, attempt: Attempt
) -> None:
    """Check a copy of the collections of a keyspace whose names have a prefix."""
    names = {place.collection for place in model.places_of(keyspace)} | {*contents}
    for name in sorted(names - {b""}):
        selection = Selection() if name.startswith(prefix) else Selection(end=b"")
        check_rows(model, Place(keyspace, name), selection, contents.get(name, ()), attempt)


def import_contents(model: Model, keyspace: str, contents: Contents, attempt: Attempt) -> None:
    """Apply an import.

    A row that has expired leaves its key unchanged. An expiry of None means the default TTL.
    """
    for name, rows in contents.items():
        place = Place(keyspace, name)
        for key, row in rows:
            versions = tuple(_imported(model, place, key, row, attempt))
            model.store(place, key, versions, attempt)


def _imported(
    model: Model, place: Place, key: bytes, row: Observation, attempt: Attempt
) -> Iterable[Version]:
    if row.expiry is None:
        yield from model.versions_of(place.keyspace, row.value, None, attempt)
        return
    expiry, during = row.expiry, attempt.during
    if expiry.start <= during.end:
        yield from model.state(place, key).current
    if expiry.end >= during.start:
        yield Version(row.value, expiry, was_retried=attempt.was_retried)


def snapshot(model: Model, keyspace: str, attempt: Attempt) -> Snapshot:
    """Return the states that a backup may hold. A restore decides conflicts again."""
    saved: Snapshot = {}
    for place in model.places_of(keyspace):
        saved[place.collection] = {
            key: KeyState(
                distinct((*model.readable(place, key, attempt), *_contenders(state))),
                rivals=distinct((*state.rivals, *state.pending)),
                is_counter=state.is_counter,
            )
            for key, state in model.places[place].items()
        }
    return saved


def typed_snapshot(model: Model, keyspace: str, attempt: Attempt) -> dict[bytes, TypedKey]:
    """Return the typed keys that a copy holds. One that changed meanwhile is unknown."""
    since = model.sure_until(keyspace, attempt)
    return {key: TypedKey(each.as_of(since)) for key, each in model.typed[keyspace].items()}


def check_typed_export(
    model: Model, keyspace: str, prefix: bytes, found: Mapping[bytes, Members], attempt: Attempt
) -> dict[bytes, TypedKey]:
    """Check the typed keys of an export, and return what an import of them must store."""
    expected = typed_snapshot(model, keyspace, attempt)
    expected = {key: each for key, each in expected.items() if key.startswith(prefix)}
    for key in sorted({*expected, *found}):
        contents = expected.get(key, UNWRITTEN).contents
        if type_of(key) != "hyperloglog" or not contents or key not in found:
            check_members(key, contents, found.get(key, {}))
    return {key: expected[key] for key in found}


def import_typed(
    model: Model, keyspace: str, saved: Mapping[bytes, TypedKey], attempt: Attempt
) -> None:
    """Apply the import of typed keys, each of which replaces the key of that name."""
    is_exact = attempt.is_acknowledged and model.is_typed_write_exact(keyspace)
    for key, each in saved.items():
        model.typed[keyspace][key] = TypedKey(
            each.contents if is_exact else None, attempt.during.end
        )


def restore_typed(
    model: Model, keyspace: str, saved: Mapping[bytes, TypedKey], attempt: Attempt
) -> None:
    """Fill a new keyspace with the typed keys of a backup."""
    at = attempt.during.end
    model.typed[keyspace] = {key: TypedKey(each.contents, at) for key, each in saved.items()}


def _contenders(state: KeyState) -> tuple[Version, ...]:
    """Return the concurrent versions that can win when a conflict is resolved without the replicas'
    votes.

    The newest version wins then. It can differ from the current winner only if the order of the
    writes is unknown.
    """
    return () if state.is_certain else state.rivals


def restore(model: Model, keyspace: str, saved: Snapshot, attempt: Attempt) -> None:
    """Fill a new keyspace from a backup. A stale read may still find a key absent."""
    past = ((ABSENT, attempt.during.end),)
    for name, states in saved.items():
        restored = {
            key: state._replace(past=past, has_plain_write=True) for key, state in states.items()
        }
        model.places[Place(keyspace, name)] = restored


def restore_missing(
    model: Model, keyspace: str, prefix: bytes, saved: Snapshot, attempt: Attempt
) -> None:
    """Give the absent keys with a prefix their saved values. No other key may change."""
    during = attempt.during
    for name, states in saved.items():
        place = Place(keyspace, name)
        for key, old in states.items():
            state, found = model.state(place, key), model.readable(place, key, attempt)
            if not (name or key).startswith(prefix) or not any(
                x.may_be_absent(during) for x in found
            ):
                continue
            offered = [each._replace(session=None) for each in (*old.current, *old.rivals)]
            versions = [each for each in offered if each.may_be_present(during)]
            if state.is_counter and not state.is_certain:
                versions.append(ANY_NUMBER)
            may_skip = any(each.may_be_absent(during) or each.is_any_value for each in offered)
            is_sure = attempt.is_acknowledged and not (may_skip or state.pending or state.rivals)
            kept = [each for each in state.current if each.may_be_present(during) or not is_sure]
            rivals = distinct((*state.rivals, *(versions if old.rivals else ())))
            state = state.replaced_by((*kept, *versions), during.end)
            model.places[place][key] = state._replace(rivals=rivals, has_plain_write=True)


def restore_missing_typed(
    model: Model, keyspace: str, prefix: bytes, saved: Mapping[bytes, TypedKey], attempt: Attempt
) -> None:
    """Give the empty typed keys with a prefix their saved members."""
    for key, old in saved.items():
        contents = model.typed_key(keyspace, key).as_of(model.sure_until(keyspace, attempt))
        if key.startswith(prefix) and not contents:
            is_exact = attempt.is_acknowledged and contents is not None
            model.typed[keyspace][key] = TypedKey(
                old.contents if is_exact else None, attempt.during.end
            )

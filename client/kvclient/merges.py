"""Maps and sets that `update` can merge, for the JSON view of a keyspace or collection.

    users = db.as_json()
    users.update("prefs:ada", set_fields({"theme": "dark"}), merge=merge_maps)
    fields_of(users.get("prefs:ada", merge=merge_maps))  # {"theme": "dark"}

A map is stored as a JSON object with the last change of each field: `[time, value]`, or `[time]`
after a removal. The time is any number, and these functions write the seconds since 1970. A set is
a map whose values are all `true`.

Changes of different fields never affect each other. A change of a field replaces the change that
its update has read, whatever the clocks say. Of two concurrent changes of one field, the one that
is later by its client's clock wins. A removed field keeps its entry, so that no older sibling can
bring it back. Items that come and go, such as those of a cart, therefore belong in a hash.

These are the last-writer-wins element set and map of Shapiro et al., "A comprehensive study of
Convergent and Commutative Replicated Data Types" (2011). Their merge is commutative, associative
and idempotent.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeAlias

from kvclient.errors import DecodeError

__all__ = [
    "add_members",
    "fields_of",
    "members_of",
    "merge_maps",
    "merge_sets",
    "remove_fields",
    "remove_members",
    "set_fields",
]

State: TypeAlias = dict[str, list[Any]]
"""A map or a set as it is stored."""


def merge_maps(siblings: Iterable[State]) -> State:
    """Merge concurrent versions of a map. Pass this function as `merge` to `update` and `get`.

    Args:
        siblings: The stored maps, in any order.

    Returns:
        A map with the latest change of each field.

    Raises:
        DecodeError: A sibling is not a map that these functions wrote.
    """
    merged: State = {}
    for sibling in siblings:
        for name, entry in _checked(sibling).items():
            rival = merged.setdefault(name, entry)
            if rival is not entry and _is_later(entry, rival):
                merged[name] = entry
    return merged


def set_fields(fields: Mapping[str, Any]) -> Callable[[State | None], State]:
    """Return a change for `update` that sets some fields of a map, and keeps the others.

    Args:
        fields: The names of the fields, with any JSON values.

    Returns:
        The function to pass as `change`.

    Raises:
        TypeError: A name is not a str.
    """
    return _change({name: [value] for name, value in fields.items()})


def remove_fields(*names: str) -> Callable[[State | None], State]:
    """Return a change for `update` that removes some fields of a map.

    Args:
        *names: The names of the fields. A field that the map lacks is not an error.

    Returns:
        The function to pass as `change`.

    Raises:
        TypeError: A name is not a str.
    """
    return _change({name: [] for name in map(_name, names)})


def fields_of(stored: State | None) -> dict[str, Any]:
    """Return the fields of a stored map.

    Args:
        stored: The result of `update` or `get`. None counts as an empty map.

    Returns:
        The name and the value of each field that has not been removed.

    Raises:
        DecodeError: The value is not a map that these functions wrote.
    """
    return {name: entry[1] for name, entry in _checked(stored).items() if len(entry) > 1}


def merge_sets(siblings: Iterable[State]) -> State:
    """Merge concurrent versions of a set. Pass this function as `merge` to `update` and `get`.

    Args:
        siblings: The stored sets, in any order.

    Returns:
        A set with the latest addition or removal of each member.

    Raises:
        DecodeError: A sibling is not a set that these functions wrote.
    """
    return merge_maps(siblings)


def add_members(*members: str) -> Callable[[State | None], State]:
    """Return a change for `update` that adds members to a set.

    Args:
        *members: The members to add.

    Returns:
        The function to pass as `change`.

    Raises:
        TypeError: A member is not a str.
    """
    return set_fields(dict.fromkeys(map(_name, members), True))


def remove_members(*members: str) -> Callable[[State | None], State]:
    """Return a change for `update` that removes members from a set.

    Args:
        *members: The members to remove. A member that the set lacks is not an error.

    Returns:
        The function to pass as `change`.

    Raises:
        TypeError: A member is not a str.
    """
    return remove_fields(*members)


def members_of(stored: State | None) -> set[str]:
    """Return the members of a stored set.

    Args:
        stored: The result of `update` or `get`. None counts as an empty set.

    Returns:
        The members that have not been removed.

    Raises:
        DecodeError: The value is not a set that these functions wrote.
    """
    return set(fields_of(stored))


def _change(contents: Mapping[str, list[Any]]) -> Callable[[State | None], State]:
    """Return a change that gives each field an entry with these contents after its time."""
    names = [*map(_name, contents)]

    def change(stored: State | None) -> State:
        changed, now = dict(_checked(stored)), round(float(time.time()), 6)
        for name in names:
            after = math.nextafter(changed[name][0], math.inf) if name in changed else now
            changed[name] = [max(now, after), *contents[name]]
        return changed

    return change


def _is_later(entry: list[Any], rival: list[Any]) -> bool:
    if entry[0] != rival[0]:
        return bool(entry[0] > rival[0])
    if repr(entry) == repr(rival):  # Siblings share most entries. `==` would equate 1 and True.
        return False
    # Every client must break a tie in the same way. A value wins over a removal.
    ours, theirs = ((len(each), json.dumps(each, sort_keys=True)) for each in (entry, rival))
    return ours > theirs


def _name(name: str) -> str:
    if not isinstance(name, str):
        raise TypeError(f"a field or member must be a str, got {type(name).__name__}")
    return name


def _checked(stored: object) -> State:
    """Return a stored map, or an empty one for None. Raise DecodeError for any other value."""
    if stored is None:
        return {}
    if isinstance(stored, bytes | str):
        raise DecodeError("the functions of kvclient.merges need a JSON view: use db.as_json()")
    if not isinstance(stored, dict) or not all(map(_is_entry, stored.values())):
        raise DecodeError(
            "the value is not a map or set of kvclient.merges, which is a JSON object whose "
            "fields are [time] or [time, value]; read a plain document with get() alone"
        )
    return stored


def _is_entry(entry: object) -> bool:
    if type(entry) is not list or not 1 <= len(entry) <= 2:
        return False
    return type(entry[0]) in (float, int) and abs(entry[0]) < math.inf

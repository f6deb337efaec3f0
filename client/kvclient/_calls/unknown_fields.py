"""Carries the stored fields that a model lacks through an `update`.

In a rolling deploy, old code updates values that new code has written. The unknown fields are those
that the stored JSON has, but the encoding of the decoded value has not. Each returns to the object
that takes its owner's place, provided that this object has the same class.

An object keeps its fields wherever it moves. In a list, another object takes the place of an equal
one, or else of the one with the same identifying field. Any other element inherits nothing.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class UnknownField(NamedTuple):
    """A stored field, with the JSON object of the new value that should receive it."""

    target: dict[str, Any]
    name: str
    content: Any


@dataclass(slots=True)
class Original:
    """A part of a decoded value, with its JSON from before the application changed it."""

    value: Any
    plain: Any
    unknown: dict[str, Any] = field(default_factory=dict)
    parts: dict[Any, Original] = field(default_factory=dict)


def original(value: Any, plain: Any, stored: Any) -> Original:
    """Find the unknown fields of a value that was decoded from `stored`, and encodes as `plain`."""
    found = Original(value, plain)
    if isinstance(plain, dict) and isinstance(stored, dict):
        found.unknown = dict(stored)
        for name, part in _fields(value, plain).items():
            by_name = found.unknown.pop(name, None)
            stored_part = found.unknown.pop(_alias(value, name), by_name)
            found.parts[name] = original(part, plain[name], stored_part)
    elif isinstance(plain, list) and isinstance(stored, list):
        # A validator or a set may have reordered the elements.
        label = _identifying_field(plain)
        places = _paired(_unique_labels(plain, label), _unique_labels(stored, label))
        is_in_order = len(plain) == len(stored) and all(at == to for at, to in places.items())
        for at, part in enumerate(_elements(value, plain)):
            to = at if is_in_order else places.get(at)
            found.parts[at] = original(part, plain[at], None if to is None else stored[to])
    return found


def unknown_fields(old: Original, value: Any, plain: Any) -> Iterator[UnknownField]:
    """Yield the unknown fields that belong into `plain`, which is the JSON of a changed value."""
    by_id, unvisited = {}, [old]
    while unvisited:
        part = unvisited.pop()
        unvisited += part.parts.values()
        if part.parts and part.value is not None:
            by_id[id(part.value)] = part
    return _inherited(by_id, old, value, plain)


def _inherited(
    by_id: Mapping[int, Original], before: Original | None, value: Any, plain: Any
) -> Iterator[UnknownField]:
    old = by_id.get(id(value), before)
    if isinstance(plain, dict):
        if old is None or not isinstance(old.plain, dict) or type(value) is not type(old.value):
            old = Original(value, plain)
        for name, content in old.unknown.items():
            yield UnknownField(plain, name, content)
        for name, part in _fields(value, plain).items():
            yield from _inherited(by_id, old.parts.get(name), part, plain[name])
    elif isinstance(plain, list):
        elements = [*old.parts.values()] if old and isinstance(old.plain, list) else []
        new = [*map(Original, _elements(value, plain), plain)]
        for element, after in _successors(elements, new):
            yield from _inherited(by_id, element, after.value, after.plain)


def _successors(
    old: list[Original], new: list[Original]
) -> Iterator[tuple[Original | None, Original]]:
    """Pair each new element of a list with the one whose place it has taken, or with None."""
    name = _identifying_field([each.plain for each in old])
    rules: list[Callable[[list[Original]], Sequence[Hashable]]] = [
        lambda elements: [None if each.value is None else id(each.value) for each in elements],
        lambda elements: [repr(each.plain) for each in elements],
        lambda elements: _unique_labels([each.plain for each in elements], name),
    ]
    for labels in rules:
        places = _paired(labels(old), labels(new))
        yield from ((old[at], new[to]) for at, to in places.items())
        taken = {*places.values()}
        old = [each for at, each in enumerate(old) if at not in places]
        new = [each for at, each in enumerate(new) if at not in taken]
    yield from ((None, each) for each in new)


def _paired(ours: Sequence[Hashable], theirs: Sequence[Hashable]) -> dict[int, int]:
    """Map positions to distinct positions with the same label. None equals no label."""
    free: dict[Hashable, deque[int]] = defaultdict(deque)
    for at, label in enumerate(theirs):
        if label is not None:
            free[label].append(at)
    return {at: free[label].popleft() for at, label in enumerate(ours) if free[label]}


def _identifying_field(elements: list[Any]) -> str | None:
    """Return a field that differs among JSON objects: preferably an id, and otherwise a text."""
    objects = [each for each in elements if isinstance(each, dict)]
    first = objects[0] if objects else {}

    def rank(name: str) -> tuple[bool, bool]:
        return name.rpartition("_")[2] != "id", not isinstance(first[name], str)

    names = sorted(first, key=rank)
    return next((name for name in names if None not in _unique_labels(objects, name)), None)


def _unique_labels(elements: list[Any], name: str | None) -> list[str | None]:
    """Label JSON objects by one field. A missing or repeated label becomes None."""
    labels = [repr(it[name]) if isinstance(it, dict) and name in it else None for it in elements]
    counts = Counter(labels)
    return [label if counts[label] == 1 else None for label in labels]


def _fields(value: Any, plain: dict[str, Any]) -> dict[str, Any]:
    """Return the object behind each field of a value's JSON, or None if a serializer hides it."""
    value = _unwrapped(value)
    if isinstance(value, Mapping) and len(value) == len(plain):
        return dict(zip(plain, value.values(), strict=True))
    return {name: getattr(value, name, None) for name in plain}


def _elements(value: Any, plain: list[Any]) -> list[Any]:
    """Do as `_fields`, for a JSON array."""
    value = _unwrapped(value)
    is_visible = isinstance(value, Collection) and len(value) == len(plain)
    return [*value] if is_visible else [None] * len(plain)


def _alias(value: Any, name: str) -> str:
    """Return the other name under which a field may be stored."""
    declared = getattr(type(value), "__pydantic_fields__", {}).get(name)
    alias = declared and declared.validation_alias
    return alias if isinstance(alias, str) else name


def _unwrapped(value: Any) -> Any:
    return value.root if getattr(type(value), "__pydantic_root_model__", False) else value

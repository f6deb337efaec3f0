"""Carries the stored fields that a model lacks through an `update`.

In a rolling deploy, old code updates values that new code has written. The unknown fields are those
that the stored JSON has, but the encoding of the decoded value has not. Each returns to the object
that takes its owner's place, provided that this object has the same class.

In a list, an element takes the place of the same object, or else of an equal one, or else of the
only one with the same first field. Any other element is new, and inherits nothing.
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
        first = next((next(iter(it)) for it in plain if it and isinstance(it, dict)), "")
        places = _paired(_unique_labels(plain, first), _unique_labels(stored, first))
        is_in_order = len(plain) == len(stored) and all(at == to for at, to in places.items())
        for at, part in enumerate(_elements(value, plain)):
            to = at if is_in_order else places.get(at)
            found.parts[at] = original(part, plain[at], None if to is None else stored[to])
    return found


def unknown_fields(old: Original, value: Any, plain: Any) -> Iterator[UnknownField]:
    """Yield the unknown fields that belong into `plain`, which is the JSON of a changed value."""
    if isinstance(plain, dict) and isinstance(old.plain, dict) and type(value) is type(old.value):
        for name, content in old.unknown.items():
            yield UnknownField(plain, name, content)
        for name, part in _fields(value, plain).items():
            if name in old.parts:
                yield from unknown_fields(old.parts[name], part, plain[name])
    elif isinstance(plain, list) and isinstance(old.plain, list):
        new = [*map(Original, _elements(value, plain), plain)]
        for before, after in _successors([*old.parts.values()], new):
            yield from unknown_fields(before, after.value, after.plain)


def _successors(old: list[Original], new: list[Original]) -> Iterator[tuple[Original, Original]]:
    """Pair the elements of a list with those that have taken their places."""
    rules: list[Callable[[list[Original]], Sequence[Hashable]]] = [
        lambda elements: [None if each.value is None else id(each.value) for each in elements],
        lambda elements: [repr(each.plain) for each in elements],
        lambda elements: _unique_labels([each.plain for each in elements]),
    ]
    for labels in rules:
        places = _paired(labels(old), labels(new))
        yield from ((old[at], new[to]) for at, to in places.items())
        taken = {*places.values()}
        old = [each for at, each in enumerate(old) if at not in places]
        new = [each for at, each in enumerate(new) if at not in taken]


def _paired(ours: Sequence[Hashable], theirs: Sequence[Hashable]) -> dict[int, int]:
    """Map positions to distinct positions with the same label. None equals no label."""
    free: dict[Hashable, deque[int]] = defaultdict(deque)
    for at, label in enumerate(theirs):
        if label is not None:
            free[label].append(at)
    return {at: free[label].popleft() for at, label in enumerate(ours) if free[label]}


def _unique_labels(elements: list[Any], name: str = "") -> list[str | None]:
    """Label JSON objects by one field, by default their first. A repeated label becomes None."""
    labels = [
        repr(each.get(name or next(iter(each)))) if each and isinstance(each, dict) else None
        for each in elements
    ]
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

"""Carries the stored fields that a model lacks through an `update`.

In a rolling deploy, old code updates values that new code has written. The unknown fields are those
that the stored JSON has, but the encoding of the decoded value has not.

Unknown fields stay at the top level, and on a nested object that is the same, is equal, or has the
same `id`. They never move to another object. The same object keeps them wherever it goes. An equal
one, or one with the same id, must be in the same field or list, and its class must be the same.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence, Set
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
        places = _stored_places(plain, stored, is_ordered=not isinstance(_unwrapped(value), Set))
        for at, part in enumerate(_elements(value, plain)):
            stored_part = stored[places[at]] if at in places else None
            found.parts[at] = original(part, plain[at], stored_part)
    return found


def _stored_places(plain: list[Any], stored: list[Any], *, is_ordered: bool) -> dict[int, int]:
    """Map the positions of decoded elements to the stored ones, which a validator or a set may have
    reordered. Elements are compared by the fields whose values the decoding has left alone.
    """

    def cell(element: Any, name: str) -> str:
        return repr(element.get(name)) if isinstance(element, dict) else ""

    def column(elements: list[Any], name: str) -> Counter[str]:
        return Counter(cell(each, name) for each in elements)

    names = {name for each in plain if isinstance(each, dict) for name in each}
    kept = [x for x in names if column(plain, x) <= column(stored, x)]
    ours, theirs = ([tuple(cell(x, name) for name in kept) for x in xs] for xs in (plain, stored))
    if is_ordered and ours == theirs:
        return {at: at for at in range(len(plain))}
    return _paired(_unique(ours), _unique(theirs))


def unknown_fields(old: Original, value: Any, plain: Any) -> Iterator[UnknownField]:
    """Yield the unknown fields that belong into `plain`, which is the JSON of a changed value."""
    by_identity, unvisited = {}, [old]
    while unvisited:
        part = unvisited.pop()
        unvisited += part.parts.values()
        if part.parts and part.value is not None:
            by_identity[id(part.value)] = part
    return _inherited(by_identity, old, Original(value, plain), is_top_level=True)


def _inherited(
    by_identity: Mapping[int, Original],
    before: Original | None,
    new: Original,
    *,
    is_top_level: bool = False,
) -> Iterator[UnknownField]:
    """Yield the unknown fields of `new` and its parts, given what was in its place before."""
    value, plain = new.value, new.plain
    old = by_identity.get(id(value), before)
    if isinstance(plain, dict):
        if old is None or not isinstance(old.plain, dict) or type(value) is not type(old.value):
            old = new
        if is_top_level or any(rule(old) == rule(new) is not None for rule in _RULES):
            yield from (UnknownField(plain, *each) for each in old.unknown.items())
        elif _id(old) != _id(new):
            old = new  # The parts of another object are other objects too.
        for name, part in _fields(value, plain).items():
            yield from _inherited(by_identity, old.parts.get(name), Original(part, plain[name]))
    elif isinstance(plain, list):
        elements = [*old.parts.values()] if old and isinstance(old.plain, list) else []
        for pair in _successors(elements, [*map(Original, _elements(value, plain), plain)]):
            yield from _inherited(by_identity, *pair)


def _id(each: Original) -> str | None:
    """Return an object's field `id` as text, or None if it has none."""
    found = each.plain.get("id") if isinstance(each.plain, dict) else None
    return None if found is None else repr(found)


_RULES: tuple[Callable[[Original], Hashable], ...] = (
    lambda each: None if each.value is None else id(each.value),
    lambda each: repr(each.plain),
    _id,
)
"""Two objects are one if a rule gives both the same label. None equals no label."""


def _successors(
    old: list[Original], new: list[Original]
) -> Iterator[tuple[Original | None, Original]]:
    """Pair each new element of a list with the one whose place it has taken, or with None."""
    for rule in _RULES:
        ours, theirs = [*map(rule, old)], [*map(rule, new)]
        # An id that several elements have identifies none of them.
        places = _paired(_unique(ours), _unique(theirs)) if rule is _id else _paired(ours, theirs)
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


def _unique(labels: Sequence[Hashable]) -> list[Hashable]:
    """Replace the labels that occur more than once by None."""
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

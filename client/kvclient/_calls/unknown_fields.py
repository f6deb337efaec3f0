"""Carries the stored fields that a model lacks through an `update`.

In a rolling deploy, old code updates values that new code has written. The unknown fields are those
that the stored JSON has, but the encoding of the decoded value has not.

Unknown fields stay at the top level, and on a nested object that is the same, is a copy, is equal,
or has the same `id`. They never move to another object. The same object and its copy keep them
wherever they go. The other two must be in the same field or list, and have the same class.

A copy, such as `dataclasses.replace` and `model_copy` make, shares the values of its unchanged
fields with its source. A value that decoding has created for one object can have come from nowhere
else, so it proves where its new holder came from. None, small numbers and enum members prove
nothing, because the whole program shares them.

Any other object of the same class in the same place may be a copy or a replacement. It inherits
nothing, and the fields that it may have been meant to keep are reported as lost.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import (
    Callable,
    Collection,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import reduce
from operator import getitem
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
    is_own: bool = False
    """Whether decoding has created the value, so that nothing else in the program had it."""


def original(value: Any, twin: Any, plain: Any, stored: Any) -> Original:
    """Find the unknown fields of a value that encodes as `plain`. The value and its twin were
    decoded separately from `stored`.
    """
    found = Original(value, plain, is_own=value is not twin)
    if isinstance(plain, dict) and isinstance(stored, dict):
        found.unknown, twins = dict(stored), _fields(twin, plain)
        for name, part in _fields(value, plain).items():
            by_name = found.unknown.pop(name, None)
            stored_part = found.unknown.pop(_alias(value, name), by_name)
            found.parts[name] = original(part, twins[name], plain[name], stored_part)
    elif isinstance(plain, list) and isinstance(stored, list):
        places = _stored_places(plain, stored, is_ordered=not isinstance(_unwrapped(value), Set))
        twin_elements = _elements(twin, plain)
        for at, part in enumerate(_elements(value, plain)):
            stored_part = stored[places[at]] if at in places else None
            found.parts[at] = original(part, twin_elements[at], plain[at], stored_part)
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


class _Match(NamedTuple):
    """An old object, and the JSON of the new one that is, or may be, its successor."""

    old: Original
    target: dict[str, Any]
    is_certain: bool


def unknown_fields(
    originals: Sequence[Original], value: Any, plain: Any
) -> tuple[list[UnknownField], list[Original]]:
    """Return the unknown fields that belong into `plain`, which is the JSON of a changed value, and
    the old objects that lose theirs although `value` may contain a changed copy of them.
    """
    objects, doubtful = [*map(_by_identity, originals)], []
    new_objects = [*_nested_objects(value, plain)]
    for by_identity in objects:
        copies, copied = _copies(by_identity, new_objects)
        by_identity |= copies
        doubtful += copied
    stored = {identity for each in objects for identity in each}
    matches = [
        match
        for old, by_identity in zip(originals, objects, strict=True)
        for match in _Matcher(by_identity, stored).matches(
            old, Original(value, plain), is_top_level=True
        )
    ]
    certain = [each for each in matches if each.is_certain]
    kept = {id(each.old) for each in certain}
    doubtful += [each.old for each in matches]
    return (
        [UnknownField(each.target, *item) for each in certain for item in _carried(each).items()],
        [each for each in doubtful if each.unknown and id(each) not in kept],
    )


def _carried(match: _Match) -> dict[str, Any]:
    """Return an object's unknown fields. Where an `AliasPath` reads one, it gets the new value."""
    old, unknown = match.old, dict(match.old.unknown)
    for name in match.target if unknown else ():
        if match.target[name] == old.plain.get(name):
            continue
        for root, *inner, leaf in _alias_paths(old.value, name):
            with suppress(LookupError, TypeError):  # The stored value need not have the path.
                content = deepcopy(unknown[root])
                holder = reduce(getitem, inner, content)
                if holder[leaf] != match.target[name]:
                    holder[leaf], unknown[root] = match.target[name], content
    return unknown


def _by_identity(old: Original) -> dict[int, Original]:
    found, unvisited = {}, [old]
    while unvisited:
        part = unvisited.pop()
        unvisited += part.parts.values()
        if part.parts and part.value is not None:
            found[id(part.value)] = part
    return found


def _nested_objects(value: Any, plain: Any) -> Iterator[Original]:
    """Yield the parts of a value, at any depth, that encode as JSON objects."""
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(plain, dict):
        parts = zip(_fields(value, plain).values(), plain.values(), strict=True)
    elif isinstance(plain, list):
        parts = zip(_elements(value, plain), plain, strict=True)
    for part, plain_part in parts:
        if isinstance(plain_part, dict):
            yield Original(part, plain_part)
        yield from _nested_objects(part, plain_part)


def _copies(
    by_identity: Mapping[int, Original], new_objects: Sequence[Original]
) -> tuple[dict[int, Original], list[Original]]:
    """Find the new objects that hold values of old objects which are gone.

    Returns:
        The source of each certain copy, by the copy's identity, and all the sources. A copy is
        certain if it has one source, is that source's only copy, and has the same `id`.
    """
    remaining = {id(each.value): each for each in new_objects}
    holders = {
        (type(old.value), name, id(part.value)): identity
        for identity, old in by_identity.items()
        if identity not in remaining
        for name, part in old.parts.items()
        if part.is_own
    }
    pairs = dict.fromkeys(
        (identity, source)
        for identity, new in remaining.items()
        if identity not in by_identity
        for name, part in _fields(new.value, new.plain).items()
        if (source := holders.get((type(new.value), name, id(part))))
    )
    uses = Counter(identity for pair in pairs for identity in pair)
    certain = {
        copy: by_identity[source]
        for copy, source in pairs
        if uses[copy] == uses[source] == 1 and _id(remaining[copy]) == _id(by_identity[source])
    }
    return certain, [by_identity[source] for _, source in pairs]


@dataclass(frozen=True, slots=True)
class _Matcher:
    """Finds the successors of the objects of one stored value."""

    by_identity: Mapping[int, Original]
    """The old objects, by their own identities and by those of their certain copies."""
    stored: Set[int]
    """Those identities for all siblings. None of these objects can be a copy of any other."""

    def matches(
        self, before: Original | None, new: Original, *, is_top_level: bool = False
    ) -> Iterator[_Match]:
        """Yield the matches of `new` and its parts, given what was in its place before."""
        value, plain = new.value, new.plain
        old = self.by_identity.get(id(value), before)
        if isinstance(plain, dict):
            if old is None or not isinstance(old.plain, dict) or type(value) is not type(old.value):
                old = new
            is_known = is_top_level or id(value) in self.by_identity
            if is_known or any(rule(old) == rule(new) is not None for rule in _RULES):
                yield _Match(old, plain, is_certain=True)
            elif _id(old) != _id(new):
                old = new  # The parts of another object are other objects too.
            elif id(value) not in self.stored:
                yield _Match(old, plain, is_certain=False)
            for name, part in _fields(value, plain).items():
                yield from self.matches(old.parts.get(name), Original(part, plain[name]))
        elif isinstance(plain, list):
            elements = [*old.parts.values()] if old and isinstance(old.plain, list) else []
            pairs = [*_successors(elements, [*map(Original, _elements(value, plain), plain)])]
            for pair in pairs:
                yield from self.matches(*pair)
            followed = {id(each) for each, _ in pairs}
            yield from self._possible_copies(
                [each for each in elements if id(each) not in followed],
                [each for predecessor, each in pairs if predecessor is None],
            )

    def _possible_copies(self, removed: list[Original], added: list[Original]) -> Iterator[_Match]:
        """Match each removed element with an added one that neither class nor id tells from it."""
        candidates: dict[Hashable, deque[Original]] = defaultdict(deque)
        for new in added:
            if id(new.value) not in self.stored:
                candidates[type(new.value), _id(new)].append(new)
        for old in removed:
            if similar := candidates.get((type(old.value), _id(old))):
                yield from (x._replace(is_certain=False) for x in self.matches(old, similar[0]))
                similar.rotate(-1)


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
    alias = _validation_alias(value, name)
    return alias if isinstance(alias, str) else name


def _alias_paths(value: Any, name: str) -> list[list[Any]]:
    """Return the paths into other fields from which a field may be read."""
    alias = _validation_alias(value, name)
    paths = (getattr(each, "path", []) for each in getattr(alias, "choices", [alias]))
    return [each for each in paths if len(each) > 1]


def _validation_alias(value: Any, name: str) -> object:
    declared = getattr(type(value), "__pydantic_fields__", {}).get(name)
    return declared and declared.validation_alias


def _unwrapped(value: Any) -> Any:
    return value.root if getattr(type(value), "__pydantic_root_model__", False) else value

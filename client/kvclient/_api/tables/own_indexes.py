"""A program's own indexes, with what only its code knows about them. This module does no I/O.

Entries follow the stored JSON, which every process can read. The program can see something else:

- Validators and serializers change a field. A query converts its value in the same way, and checks
  each record as the model reads it.
- A `default_factory` supplies a field that a record lacks. A *companion* index nominates those
  records. It is an ordinary declaration, so every writer maintains it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import NamedTuple

from kvclient._api.tables.definitions import Definition, Document, Field, Index, Step
from kvclient._api.tables.sort_keys import JSON_KINDS, Kind, kind_of_type
from kvclient.errors import InvalidRequest

QUERY_OPTIONS = "start", "end", "reverse", "timeout"
_NAME_CHARACTERS = 64
_IS_MISSING = "is missing"
"""A companion index reads this member of its field, which only the field's default has."""
_JSON_TYPES: dict[type | None, tuple[type, ...]] = {
    int: (int, Decimal),
    float: (int, Decimal),
    Decimal: (int, Decimal, str),
    bool: (bool,),
}
"""For a declared type, the only ones that JSON may have. A model would also read "7" as 7."""


class Factory(NamedTuple):
    """A `default_factory` on the path of a field."""

    depth: int
    is_uniform: bool
    """Whether its result is independent of the record's other fields."""


@dataclass(frozen=True, slots=True)
class OwnField:
    """An indexed field.

    Attributes:
        stored: The part that is declared to other processes.
        has_hooks: Whether the model's code can make the field differ from its stored JSON.
        factories: The factories that can supply a value.
        validated: Returns the JSON of a record that is made with a value. It can raise anything.
        serialized: The same, without the validators.
        json_types: The types that its JSON must have, if the `Index` restricts them.
    """

    stored: Field
    has_hooks: bool = False
    factories: tuple[Factory, ...] = ()
    validated: Callable[[object], object] | None = None
    serialized: Callable[[object], object] | None = None
    json_types: tuple[type, ...] = ()

    @classmethod
    def untyped(cls, path: str) -> OwnField:
        """Return a field of records that have no model."""
        return cls(Field.untyped(path))

    def typed(self, declared: type | None) -> OwnField:
        """Return the field with the type that an `Index` gives it, or raise TypeError."""
        kind, own = kind_of_type(declared) if declared else None, self.stored.kind
        if kind is None or kind is own:
            return self
        if own is not Kind.JSON:
            raise TypeError(f"the model declares {self.stored.path!r} as {own}, and not as {kind}")
        stored = self.stored._replace(kind=kind)
        return replace(self, stored=stored, json_types=_JSON_TYPES.get(declared, ()))

    def check_json_types(self, document: Document) -> None:
        """Raise ValueError if a record has another type than the `Index` has declared."""
        for each in self.stored.members(document) if self.json_types else ():
            if type(each) not in self.json_types:
                raise ValueError(f"field {self.stored.path!r}: expected {self.stored.kind}")


@dataclass(frozen=True, slots=True)
class OwnIndex:
    """An index that the program declares."""

    name: str
    field: OwnField
    order: OwnField | None

    @classmethod
    def of(cls, definition: Definition) -> OwnIndex:
        """Return the index of a program that has only its stored declaration."""
        name, field, order = definition
        return cls(name, OwnField(field), order and OwnField(order))

    @property
    def definition(self) -> Definition:
        """The index as it is declared to other processes."""
        return Definition(self.name, self.field.stored, self.order.stored if self.order else None)

    @property
    def fields(self) -> list[OwnField]:
        """The field, and the order if there is one."""
        return [self.field, self.order] if self.order else [self.field]

    @property
    def has_hooks(self) -> bool:
        """Whether the model's code can make one of the fields differ from its stored JSON."""
        return any(each.has_hooks for each in self.fields)

    @property
    def has_default_order(self) -> bool:
        """Whether a factory may give the order a lasting value, unlike a clock or a new UUID."""
        factories = self.order.factories if self.order else ()
        is_plain = self.order is not None and self.order.stored.kind in {Kind.JSON, *JSON_KINDS}
        return any(is_plain or not each.is_uniform for each in factories)

    def companion(self, factory: Factory) -> Definition:
        """Return the index that holds, under True, the records that get a factory's value."""
        *outer, missing = self.field.stored.steps[: factory.depth + 1]
        marked = missing._replace(default=json.dumps({_IS_MISSING: True}))
        field = Field((*outer, marked, Step((_IS_MISSING,))), Kind.BOOLEAN)
        return Definition(f"{self.name}?{factory.depth}", field, self.definition.order)

    @property
    def definitions(self) -> list[Definition]:
        """The index and its companions."""
        return [self.definition, *map(self.companion, self.field.factories)]


def own_indexes(
    indexes: Mapping[str, Index], field_of: Callable[[str], OwnField]
) -> dict[str, OwnIndex]:
    """Validate the `indexes` of a table, and look up their fields."""
    given: object = indexes
    if not isinstance(given, Mapping) or not all(isinstance(x, Index) for x in given.values()):
        raise TypeError('indexes must map names to indexes, as in {"tag": kvclient.Index("tags")}')
    own = {}
    for name, index in given.items():
        is_word = isinstance(name, str) and name.isidentifier()
        if not is_word or len(name) > _NAME_CHARACTERS or name in QUERY_OPTIONS:
            raise InvalidRequest(
                f"an index cannot be named {name!r}: find() takes the name as a keyword, so it "
                f"must be an identifier of up to {_NAME_CHARACTERS} characters, other than "
                f"{', '.join(QUERY_OPTIONS)}"
            )
        order = None if index.order is None else field_of(index.order).typed(index.order_type)
        own[name] = OwnIndex(name, field_of(index.field).typed(index.type), order)
    return own

"""Finds the type, the aliases and the default of a model's field, in pydantic's core schema.

pydantic is an optional dependency, so only a table with a model imports this module.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Any, NamedTuple, TypeAlias

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from kvclient._api.tables.definitions import Field, Step
from kvclient._api.tables.sort_keys import JSON_KINDS, Kind, kind_of_type

Schema: TypeAlias = dict[str, Any]

_KINDS = {
    "str": Kind.TEXT,
    "int": Kind.NUMBER,
    "float": Kind.NUMBER,
    "decimal": Kind.NUMBER,
    "bool": Kind.BOOLEAN,
    "datetime": Kind.DATETIME,
    "date": Kind.DATE,
    "time": Kind.TIME,
    "uuid": Kind.UUID,
}
_OBJECTS = "model-fields", "dataclass-args", "typed-dict"
_UNORDERED = *_OBJECTS, "dict", "timedelta", "fraction", "complex"
ARRAYS = "list", "set", "frozenset", "tuple", "generator", "deque"
_ANY = {"type": "any"}


class Level(NamedTuple):
    """The record itself, or one of the fields on a path."""

    step: Step
    schemas: list[Schema]
    """Its schema in each class that can hold it."""
    wrappers: list[Schema]
    """All parts of those schemas, such as validators and lists, down to the types."""
    types: list[Schema]
    """The types of the value, or of its items."""
    definitions: list[Schema]
    """The schemas to which others refer."""
    has_alias_path: bool = False
    """Whether the model can also read it from inside another field, which `step` cannot say."""


def levels_of(model: Any, path: str) -> list[Level]:
    """Return the record and the fields on a path, or raise TypeError if the model lacks one."""
    adapter = TypeAdapter(model)
    adapter.rebuild()
    root: Any = adapter.core_schema
    shared = {each["ref"]: each for each in root.get("definitions", ())}

    def level(step: Step, schemas: list[Schema]) -> Level:
        parts = [part for each in schemas for part in _parts(each, shared, set())]
        types = [each for each in parts if not _inner(each, shared) and each["type"] != "none"]
        return Level(step, schemas, parts, types, [*shared.values()])

    levels = [level(Step(()), [root])]
    for name in path.split("."):
        members = [x for each in levels[-1].types if (x := _member(each, name)) is not None]
        if not members:
            raise TypeError(f"cannot index {path!r}, because the model stores no field {name!r}")
        aliases = [alias for each in members for alias in _aliases(each) if alias != name]
        step = Step((*dict.fromkeys(aliases), name), _default(members[0]["schema"]))
        found = level(step, [each["schema"] for each in members])
        levels.append(found._replace(has_alias_path=any(map(_has_alias_path, members))))
    return levels


def field_of(path: str, levels: Sequence[Level]) -> Field:
    """Return the field at the end of a path, or raise TypeError if it cannot be indexed."""
    return Field(tuple(each.step for each in levels[1:]), _kind(path, levels[-1].types))


def _parts(schema: Schema, shared: dict[str, Schema], seen: set[int]) -> Iterator[Schema]:
    """Yield a schema and all that it wraps, but not the fields of an object."""
    if id(schema) not in seen:
        seen.add(id(schema))
        yield schema
        for each in _inner(schema, shared):
            yield from _parts(each, shared, seen)


def _inner(schema: Schema, shared: dict[str, Schema]) -> list[Schema]:
    """Return the alternatives of a union, the items of an array, or what a wrapper holds."""
    name = schema["type"]
    if name == "definition-ref":
        return [shared[schema["schema_ref"]]]
    if name in ARRAYS:
        items = schema.get("items_schema", _ANY)
        return items if isinstance(items, list) else [items]
    if name == "union":
        return [each[0] if isinstance(each, tuple) else each for each in schema["choices"]]
    if name == "tagged-union":
        return [*schema["choices"].values()]
    if name == "chain":
        return [schema["steps"][0]]
    wrapped = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
    return [wrapped] if wrapped else []


def _member(schema: Schema, name: str) -> Schema | None:
    """Return the description of an object's field, or None if the type has no such field."""
    if schema["type"] in ("any", "dict"):
        return {"schema": schema.get("values_schema", _ANY)}
    fields = schema["fields"] if schema["type"] in _OBJECTS else {}
    if isinstance(fields, list):
        fields = {each["name"]: each for each in fields}
    member: Schema | None = fields.get(name)
    return None if member and member.get("serialization_exclude") else member


def _aliases(member: Schema) -> list[str]:
    alias = member.get("validation_alias", [])
    if isinstance(alias, str):
        return [alias]
    return [path[0] for path in alias if isinstance(path, list) and len(path) == 1]


def _has_alias_path(member: Schema) -> bool:
    alias = member.get("validation_alias", "")
    paths = [] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    return any(len(each) > 1 for each in paths)


def _default(schema: Schema) -> str:
    """Return a field's default as JSON. A factory is not called, because its result can vary."""
    default = schema.get("default")
    plain = to_jsonable_python(default)
    if isinstance(default, set | frozenset):
        plain.sort(key=str)
    return json.dumps(None if plain == [] else plain, sort_keys=True)


def _kind(path: str, leaves: list[Schema]) -> Kind:
    kinds: set[Kind] = set()
    for leaf in leaves:
        if leaf["type"] in _UNORDERED:
            found = "an object" if leaf["type"] in _OBJECTS else f"a {leaf['type']}"
            raise TypeError(
                f"cannot index {path!r}, because it is {found}, and not text, a number, a "
                "boolean, a date, a time or a UUID: name a nested field, or store another type"
            )
        if leaf["type"] in ("enum", "literal"):
            choices = leaf.get("members") or leaf["expected"]
            values = [each.value if isinstance(each, Enum) else each for each in choices]
            kinds |= {kind_of_type(type(each)) or Kind.JSON for each in values if each is not None}
        else:
            kinds.add(_KINDS.get(leaf["type"], Kind.JSON))
    if len(kinds) == 1:
        return kinds.pop()
    if kinds <= {*JSON_KINDS, Kind.JSON}:
        return Kind.JSON
    raise TypeError(f"cannot index {path!r}, because it can be {' or '.join(sorted(kinds))}")

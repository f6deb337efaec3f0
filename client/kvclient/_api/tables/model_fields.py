"""Finds the type, the aliases and the default of a model's field, in pydantic's core schema.

pydantic is an optional dependency, so only a table with a model imports this module.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from typing import Any, TypeAlias

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from kvclient._api.tables.definitions import Field, Step
from kvclient._api.tables.sort_keys import JSON_KINDS, Kind, kind_of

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
_ARRAYS = "list", "set", "frozenset", "tuple", "generator", "deque"


@lru_cache(maxsize=1024)  # Building a schema takes milliseconds, and tables are made per request.
def model_field(model: Any, path: str) -> Field:
    """Return the field that an `Index` names, or raise TypeError if it cannot be indexed."""
    adapter = TypeAdapter(model)
    adapter.rebuild()
    root: Any = adapter.core_schema
    shared = {each["ref"]: each for each in root.get("definitions", ())}
    schemas, steps = [root], []
    for name in path.split("."):
        members = [
            member
            for schema in schemas
            for each in _alternatives(schema, shared, set())
            if (member := _member(each, name)) is not None
        ]
        if not members:
            raise TypeError(f"cannot index {path!r}, because the model stores no field {name!r}")
        aliases = [alias for each in members for alias in _aliases(each) if alias != name]
        steps.append(Step((*dict.fromkeys(aliases), name), _default(members[0]["schema"])))
        schemas = [each["schema"] for each in members]
    leaves = [each for schema in schemas for each in _alternatives(schema, shared, set())]
    return Field(tuple(steps), _kind(path, leaves))


@lru_cache(maxsize=1024)
def has_hooks(model: Any) -> bool:
    """Return whether a model has a validator or a `__post_init__` at any depth."""
    adapter = TypeAdapter(model)
    adapter.rebuild()
    pending: list[object] = [adapter.core_schema]
    while pending:
        if isinstance(part := pending.pop(), dict):
            name = part.get("type")
            if isinstance(name, str) and (name.startswith("function-") or part.get("post_init")):
                return True
            pending += part.values()
        elif isinstance(part, list | tuple):
            pending += part
    return False


def _alternatives(schema: Schema, shared: dict[str, Schema], seen: set[str]) -> Iterator[Schema]:
    """Yield the types of a value or of its items, without wrappers such as validators."""
    name = schema["type"]
    if name == "definition-ref":
        inner = [] if schema["schema_ref"] in seen else [shared[schema["schema_ref"]]]
        seen.add(schema["schema_ref"])
    elif name in _ARRAYS:
        items = schema.get("items_schema", {"type": "any"})
        inner = items if isinstance(items, list) else [items]
    elif name == "union":
        inner = [each[0] if isinstance(each, tuple) else each for each in schema["choices"]]
    elif name == "tagged-union":
        inner = [*schema["choices"].values()]
    elif name == "chain":
        inner = schema["steps"][:1]
    elif wrapped := schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema"):
        inner = [wrapped]
    else:
        inner = []
        if name != "none":
            yield schema
    for each in inner:
        yield from _alternatives(each, shared, seen)


def _member(schema: Schema, name: str) -> Schema | None:
    """Return the description of an object's field, or None if the type has no such field."""
    if schema["type"] in ("any", "dict"):
        return {"schema": schema.get("values_schema", {"type": "any"})}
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
            raise TypeError(
                f"cannot index {path!r}, because it is not text, a number, a boolean, a time or a "
                "UUID, or a list of those: name a nested field, or store the value in another type"
            )
        if leaf["type"] in ("enum", "literal"):
            choices = leaf.get("members") or leaf["expected"]
            values = [each.value if isinstance(each, Enum) else each for each in choices]
            kinds |= {kind_of(each) or Kind.JSON for each in values if each is not None}
        else:
            kinds.add(_KINDS.get(leaf["type"], Kind.JSON))
    if len(kinds) == 1:
        return kinds.pop()
    if kinds <= {*JSON_KINDS, Kind.JSON}:
        return Kind.JSON
    raise TypeError(f"cannot index {path!r}, because it can be {' or '.join(sorted(kinds))}")

"""Finds the code that a model runs for one field, in pydantic's core schema, and runs it alone.

pydantic is an optional dependency, so only a table with a model imports this module.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from typing import Any

from pydantic_core import SchemaSerializer, SchemaValidator

from kvclient._api.tables.model_fields import (
    ARRAYS,
    Level,
    Schema,
    field_of,
    levels_of,
)
from kvclient._api.tables.own_indexes import Factory, OwnField

_EMPTY = list, set, frozenset, tuple, deque, dict
"""Factories whose result has nothing to index."""
_CHANGES = "post_init", "custom_init", "serialization", "strip_whitespace", "to_lower", "to_upper"
_CHANGING_TYPES = "function-", "url", "multi-host-url", "bytes"
_CHANGING_SETTINGS = "str_strip_whitespace", "str_to_lower", "str_to_upper", "ser_json_temporal"


@lru_cache(maxsize=1024)  # Building a schema takes milliseconds, and tables are made per request.
def own_field(model: Any, path: str) -> OwnField:
    """Return the field that an `Index` names, or raise TypeError if it cannot be indexed."""
    levels = levels_of(model, path)
    field, outer = field_of(path, levels), [x for level in levels[:-1] for x in level.wrappers]
    is_computed = any(map(_changes, outer)) or any(each.has_alias_path for each in levels)
    factories = tuple(_factories(levels, is_computed=is_computed))
    configs = [each["config"] for each in outer if "config" in each]
    config = configs[-1] if configs else {}
    if not (any(map(_changes, levels[-1].wrappers)) or any(map(config.get, _CHANGING_SETTINGS))):
        return OwnField(field, is_computed, factories)
    alone = _Alone(field.steps[-1].names[-1], levels[-1], config)
    validated, serialized = (partial(alone.stored, validates=each) for each in (True, False))
    return OwnField(field, True, factories, validated, serialized)


def _changes(schema: Schema) -> bool:
    """Return whether this part of a schema can change a value that it reads or writes."""
    return schema["type"].startswith(_CHANGING_TYPES) or any(map(schema.get, _CHANGES))


def _factories(levels: Sequence[Level], *, is_computed: bool) -> Iterator[Factory]:
    for depth, level in enumerate(levels[1:]):
        made = [x for x in level.schemas if x.get("default_factory", list) not in _EMPTY]
        if made or level.has_alias_path:
            takes_data = any(each.get("default_factory_takes_data") for each in made)
            is_uniform = len(level.schemas) == 1 and not (is_computed or takes_data)
            yield Factory(depth, is_uniform)


class _Alone:
    """Converts the value of one field, as if its class had no others."""

    def __init__(self, name: str, level: Level, config: Schema) -> None:
        member = {"type": "typed-dict-field", "schema": level.schemas[0], "required": False}
        whole: Any = {"type": "typed-dict", "fields": {name: member}, "config": config}
        schema: Any = {"type": "definitions", "schema": whole, "definitions": level.definitions}
        self._validator = SchemaValidator(schema, whole["config"])
        self._serializer = SchemaSerializer(schema, whole["config"])
        self._name = name
        self._is_array = any(each["type"] in ARRAYS for each in level.wrappers)

    def stored(self, value: object, *, validates: bool) -> object:
        """Return the JSON of the field in a record that has a value, or has it as its only item."""
        record = {self._name: [value] if self._is_array else value}
        if validates:
            record = self._validator.validate_python(record, strict=False)
        return self._serializer.to_python(record, mode="json", warnings=False)[self._name]

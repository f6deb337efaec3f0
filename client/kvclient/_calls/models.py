"""The format of `as_model`: dataclasses and pydantic models, stored as JSON.

pydantic does the conversion. It is an optional dependency, so only `as_model` imports this module.
pydantic can write JSON from which it cannot restore the value, so every value is also read back
before it is stored.
"""

from __future__ import annotations

import codecs
import dataclasses
import json
from collections.abc import Hashable, Iterable
from functools import lru_cache
from typing import Any, Generic

from kvclient._calls.formats import Format, T

try:
    from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError
    from pydantic_core import PydanticSerializationError
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "as_model needs pydantic: install the client with the extra [models], or run: "
        "pip install pydantic",
        name=error.name,
    ) from None

_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_SHOWN_FIELDS = 3


def model_format(model: type[T]) -> Format[T]:
    """Return the format for a type, or raise TypeError if pydantic cannot convert that type."""
    given: object = model
    if isinstance(given, str) or not isinstance(given, Hashable):
        raise TypeError(f"as_model takes a class, such as a dataclass, got {type(model).__name__}")
    return _cached_format(given)


@lru_cache(maxsize=1024)  # Building an adapter takes milliseconds, and views are made per request.
def _cached_format(model: Any) -> Format[Any]:
    name = model.__name__ if isinstance(model, type) else str(model)
    try:
        adapter = TypeAdapter(model)
        adapter.rebuild()  # Otherwise an unresolved annotation would fail only the first call.
    except NameError as error:
        raise TypeError(
            f"as_model cannot resolve the annotations of {name}: define or import {error.name} "
            "at the top level of its module"
        ) from None
    except PydanticUserError as error:
        raise TypeError(
            f"as_model cannot convert {name}: make it and the classes of its fields dataclasses "
            "or pydantic models, or use as_codec"
        ) from error
    converter = _Converter(adapter, name)
    return Format.with_equality(f"a valid {name}", converter.dump, converter.load)


@dataclasses.dataclass(frozen=True)
class _Converter(Generic[T]):
    """Converts the values of one type."""

    adapter: TypeAdapter[T]
    name: str

    def load(self, stored: bytes) -> T:
        """Return a stored value, or raise a ValueError that names the fields that do not fit."""
        text = stored.removeprefix(codecs.BOM_UTF8)
        try:
            return self.adapter.validate_json(text, by_alias=True, by_name=True)
        except ValidationError as error:  # Its own message would show the values.
            raise ValueError(_describe(error)) from None

    def dump(self, value: T) -> bytes:
        """Return a value as JSON, or raise TypeError or ValueError if it would not be restored."""
        try:
            plain = self.adapter.dump_python(value, mode="json", round_trip=True, warnings="error")
        except PydanticSerializationError as error:
            raise TypeError(f"value is not a valid {self.name}: {error}") from None
        stored = _ENCODER.encode(plain).encode()
        _require_restored(value, self.load(stored))
        return stored


def _require_restored(value: Any, restored: Any) -> None:
    """Raise an error for the losses that pydantic does not report: subclasses and secrets."""
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        if type(restored) is not type(value):
            raise TypeError(
                f"a {type(value).__name__} would be read back as a {type(restored).__name__}: "
                "declare its own class, or a union of classes"
            )
        parts = zip(_field_values(value), _field_values(restored), strict=True)
    elif isinstance(value, list | tuple) and isinstance(restored, list | tuple):
        parts = zip(value, restored, strict=False)
    elif isinstance(value, dict) and isinstance(restored, dict):
        parts = zip(value.values(), restored.values(), strict=False)
    elif hasattr(value, "get_secret_value") and restored != value:
        raise ValueError(
            "pydantic would store asterisks in place of a secret: give the field a "
            "field_serializer that returns get_secret_value()"
        )
    for part, restored_part in parts:
        _require_restored(part, restored_part)


def _field_values(model: Any) -> list[Any]:
    """Return the values of a model's fields, with None for those that are not to be stored."""
    if isinstance(model, BaseModel):
        fields = type(model).model_fields
        return [None if fields[name].exclude else getattr(model, name, None) for name in fields]
    return [getattr(model, each.name, None) for each in dataclasses.fields(model)]


def _describe(error: ValidationError) -> str:
    """Return the first faults of a value on one line."""
    faults = [
        f"field {'.'.join(map(str, each['loc']))!r}: " * bool(each["loc"]) + each["msg"]
        for each in error.errors(include_url=False, include_input=False)[:_SHOWN_FIELDS]
    ]
    if (more := error.error_count() - len(faults)) > 0:
        faults.append(f"and {more:,} more")
    return "; ".join(faults)

"""The format of `as_model`: dataclasses and pydantic models, stored as JSON.

pydantic does the conversion. It is an optional dependency, so only `as_model` imports this module.
pydantic can write JSON from which it cannot restore the value, so every value is also read back
before it is stored.
"""

from __future__ import annotations

import codecs
import dataclasses
import itertools
import json
from collections.abc import Hashable, Iterable, Sequence
from datetime import datetime
from functools import lru_cache
from inspect import getattr_static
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
_BINARY_FIELDS = 'for bytes, set pydantic\'s ser_json_bytes and val_json_bytes both to "base64"'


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
        except UnicodeDecodeError:
            raise ValueError(f"a field is not UTF-8 text: {_BINARY_FIELDS}") from None
        except PydanticSerializationError as error:
            advice = ""
            if isinstance(value, dict):
                advice = "; use as_json() for dicts and for the functions of kvclient.merges"
            raise TypeError(f"value is not a valid {self.name}{advice}: {error}") from None
        stored = _ENCODER.encode(plain).encode()
        _require_restored(value, self.load(stored))
        return stored


def _require_restored(value: Any, restored: Any, path: tuple[object, ...] = ()) -> None:
    """Raise TypeError or ValueError, with the field's name, if a value has come back changed."""
    parts: Iterable[tuple[object, Any, Any]] = ()
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        if type(restored) is not type(value):
            raise TypeError(
                f"{_field(path)}a {type(value).__name__} would be read back as a "
                f"{type(restored).__name__}: declare its own class, or a union of classes whose "
                "fields differ, for example by a Literal"
            )
        ours, theirs = _fields(value), _fields(restored)
        parts = ((name, part, theirs.get(name)) for name, part in ours.items())
    elif isinstance(value, dict) and isinstance(restored, dict) and value.keys() == restored.keys():
        parts = ((name, part, restored[name]) for name, part in value.items())
    elif _is_sequence(value) and _is_sequence(restored) and len(value) == len(restored):
        parts = zip(itertools.count(), value, restored, strict=False)
    elif _differs(value, restored):
        raise ValueError(f"{_field(path)}it would be read back changed: {_remedy(value, restored)}")
    for name, part, restored_part in parts:
        _require_restored(part, restored_part, (*path, name))


def _fields(model: Any) -> dict[str, Any]:
    if isinstance(model, BaseModel):
        return dict(model)
    return {each.name: getattr(model, each.name, None) for each in dataclasses.fields(model)}


def _is_sequence(value: object) -> bool:
    return isinstance(value, list | tuple)


def _differs(value: Any, restored: Any) -> bool:
    if isinstance(value, datetime) and isinstance(restored, datetime):
        # In the hour that a zone repeats, `==` is false for equal times in different zones.
        if value.isoformat() == restored.isoformat():
            return False
    elif type(value) is type(restored) and getattr_static(type(value), "__eq__") is object.__eq__:
        return False  # Its class cannot compare instances.
    return (value != restored) is True  # The comparison of arrays is an array, and says nothing.


def _remedy(value: object, restored: object) -> str:
    if hasattr(value, "get_secret_value"):
        return "pydantic masks secrets, so add a field_serializer that returns get_secret_value()"
    if isinstance(value, bytes):
        return _BINARY_FIELDS
    if type(value) is not type(restored) and restored is not None:
        return (
            f"its type would be {type(restored).__name__}, so declare it as {type(value).__name__}"
        )
    return (
        "it must not be NaN or excluded, and a validator or __post_init__ must leave its own "
        "result as it is"
    )


def _field(path: Sequence[object]) -> str:
    return f"field {'.'.join(map(str, path))!r}: " if path else ""


def _describe(error: ValidationError) -> str:
    """Return the first faults of a value on one line."""
    faults = [
        _field(each["loc"]) + each["msg"]
        for each in error.errors(include_url=False, include_input=False)[:_SHOWN_FIELDS]
    ]
    if (more := error.error_count() - len(faults)) > 0:
        faults.append(f"and {more:,} more")
    return "; ".join(faults)

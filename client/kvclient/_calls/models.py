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
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import lru_cache, partial
from inspect import getattr_static
from typing import Any, Generic, Literal, cast, get_type_hints

from kvclient._calls.formats import Format, T
from kvclient._calls.unknown_fields import Original, UnknownField, original, unknown_fields

try:
    from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError
    from pydantic_core import PydanticSerializationError, SchemaValidator
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "as_model needs pydantic: install the client with the extra [models], or run: "
        "pip install pydantic",
        name=error.name,
    ) from None

_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_SHOWN_FIELDS = 3
_DEEPEST = 8
"""The most levels in the path of a field that an error names. A value can contain itself."""
_BINARY_FIELDS = 'for bytes, set pydantic\'s ser_json_bytes and val_json_bytes both to "base64"'


def model_format(model: type[T]) -> Format[T]:
    """Return the format for a type, or raise TypeError if pydantic cannot convert that type."""
    given: object = model
    if isinstance(given, str) or not isinstance(given, Hashable):
        raise TypeError(f"as_model takes a class, such as a dataclass, got {type(model).__name__}")
    converter = _converter(given)
    name = f"a valid {converter.name}"
    return Format.with_equality(name, converter.dump, converter.load, converter.rewriter)


@lru_cache(maxsize=1024)  # Building an adapter takes milliseconds, and views are made per request.
def _converter(model: Any) -> _Converter[Any]:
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
            f"as_model cannot convert {name}: {_unsupported_field(model)}make it and the classes "
            "of its fields dataclasses or pydantic models, or use as_codec"
        ) from error
    # With pydantic's cache, unrelated values would share strings, as only copies may.
    config: Any = getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})
    validator = SchemaValidator(adapter.core_schema, config | {"cache_strings": False})
    return _Converter(model, adapter, validator, name)


def _unsupported_field(model: Any) -> str:
    """Name the first field of a dataclass whose type pydantic does not know, if there is one."""
    with suppress(NameError):
        for each in dataclasses.fields(model) if dataclasses.is_dataclass(model) else ():
            try:
                TypeAdapter(get_type_hints(model, include_extras=True)[each.name])
            except PydanticUserError:
                return _field([each.name])
    return ""


@dataclasses.dataclass(frozen=True)
class _Converter(Generic[T]):
    """Converts the values of one type."""

    model: type[T]
    adapter: TypeAdapter[T]
    validator: SchemaValidator
    name: str

    def __reduce__(self) -> tuple[Any, ...]:
        return _converter, (self.model,)

    def load(self, stored: bytes) -> T:
        """Return a stored value, or raise a ValueError that names the fields that do not fit."""
        text = stored.removeprefix(codecs.BOM_UTF8)
        try:
            return cast("T", self.validator.validate_json(text, by_alias=True, by_name=True))
        except ValidationError as error:  # Its own message would show the values.
            raise ValueError(_describe(error)) from None

    def dump(self, value: T) -> bytes:
        """Return a value as JSON, or raise TypeError or ValueError if it would not be restored."""
        return self._encode(value)[1]

    def rewriter(self, stored: Sequence[bytes], values: Sequence[T]) -> Callable[[T], bytes]:
        """Return a `dump` that adds the fields of these stored values which the model lacks."""
        # Encoding `values` themselves would exhaust a field that is an iterator.
        twins = [*map(self.load, stored)]
        plains = [self._plain(twin, warnings="none") for twin in twins]
        documents = [*map(json.loads, stored)]
        if plains == documents:
            return self.dump
        return partial(self._dump_successor, [*map(original, values, twins, plains, documents)])

    def _dump_successor(self, originals: Sequence[Original], value: T) -> bytes:
        plain, stored = self._encode(value)
        # A sibling that the merge has chosen goes first, and then the newest.
        ordered = sorted(originals, key=lambda old: old.value is not value)
        fields, lost = unknown_fields(ordered, value, plain)
        if lost:
            raise _loss(lost)
        return self._with_fields(value, plain, fields) or stored

    def _with_fields(self, value: T, plain: Any, fields: Sequence[UnknownField]) -> bytes | None:
        """Add fields to a value's JSON and encode it, or return None if none could be added.

        A name is left out if it would change the value, because an alias or a validator reads it.
        """
        added = []
        for each in fields:
            if each.name not in each.target:
                each.target[each.name] = each.content
                added.append(each)
        try:
            return self._checked(value, _text(plain)) if added else None
        except (TypeError, ValueError):
            for each in added:
                del each.target[each.name]
        names, stored = sorted({each.name for each in added}), None
        for half in ({*names[::2]}, {*names[1::2]}) if len(names) > 1 else ():
            some = [each for each in added if each.name in half]
            stored = self._with_fields(value, plain, some) or stored
        return stored

    def _encode(self, value: T) -> tuple[Any, bytes]:
        """Return a value's JSON, both as objects and as text, after checking its round trip."""
        try:
            plain = self._plain(value)
            stored = _text(plain)
        except ValueError as error:
            # pydantic does not convert defaults, so `price: Decimal = 0` holds an int.
            with suppress(TypeError, ValueError):
                read = self.load(self._checked(value, _text(self._plain(value, warnings="none"))))
                plain = self._plain(read)
                return plain, _text(plain)
            raise _unencodable(value, self.name, self._failing_path(value), error) from None
        return plain, self._checked(value, stored)

    def _plain(
        self, value: T, include: Any = None, warnings: Literal["none", "error"] = "error"
    ) -> Any:
        try:
            return self.adapter.dump_python(
                value, mode="json", round_trip=True, include=include, warnings=warnings
            )
        except AttributeError as error:  # pydantic takes any dataclass for the declared one.
            raise PydanticSerializationError(str(error)) from None

    def _checked(self, value: T, stored: bytes) -> bytes:
        _require_restored(value, self.load(stored))
        return stored

    def _failing_path(self, value: T) -> list[object]:
        """Return the path of a field that cannot be encoded, by encoding halves of each level."""
        path: list[object] = []
        part: Any = value
        while (parts := _parts(part)) and len(path) < _DEEPEST and not self._fails(value, path, []):
            names = [*parts]
            while middle := len(names) // 2:
                is_first = self._fails(value, path, names[:middle])
                names = names[:middle] if is_first else names[middle:]
            path += names
            part = parts[names[0]]
        return path

    def _fails(self, value: T, path: Sequence[object], names: Sequence[object]) -> bool:
        include: Any = {*names}
        for name in reversed(path):
            include = {name: include}
        try:
            _text(self._plain(value, include))
        except ValueError:
            return True
        return False


def _loss(lost: Sequence[Original]) -> ValueError:
    """Name the unknown fields of these objects, but not their values."""
    names = sorted(
        {f"{type(each.value).__name__}.{name}" for each in lost for name in each.unknown}
    )
    return ValueError(
        f"it would drop stored fields that its classes lack ({', '.join(names)}), because a new "
        "nested object may be either a changed copy or a replacement. To keep the fields, change "
        "the object in place, declare them, or give its class a unique field `id`. To drop them, "
        "remove the object in a call of its own, or write the whole value with put_if() or put()"
    )


def _text(plain: Any) -> bytes:
    return _ENCODER.encode(plain).encode()


def _unencodable(value: object, name: str, path: Sequence[object], error: ValueError) -> Exception:
    if isinstance(error, UnicodeDecodeError):
        return ValueError(f"{_field(path)}it is not UTF-8 text: {_BINARY_FIELDS}")
    if not isinstance(error, PydanticSerializationError):
        return ValueError(f"{_field(path)}{error}")
    advice = ""
    if isinstance(value, dict):
        advice = "; use as_json() for dicts and for the functions of kvclient.merges"
    return TypeError(f"value is not a valid {name}{advice}: {_field(path)}{error}")


def _require_restored(value: Any, restored: Any, path: tuple[object, ...] = ()) -> None:
    """Raise TypeError or ValueError, with the field's name, if a value has come back changed."""
    parts: Iterable[tuple[object, Any, Any]] = ()
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        if _class_of(restored) is not _class_of(value):
            raise TypeError(
                f"{_field(path)}a {type(value).__name__} would be read back as a "
                f"{type(restored).__name__}: declare its own class, or a union of classes whose "
                "fields differ, for example by a Literal"
            )
        ours, theirs = _parts(value), _parts(restored)
        parts = ((name, part, theirs.get(name)) for name, part in ours.items())
    elif isinstance(value, dict) and isinstance(restored, dict) and value.keys() == restored.keys():
        parts = ((name, part, restored[name]) for name, part in value.items())
    elif _is_sequence(value) and _is_sequence(restored) and len(value) == len(restored):
        parts = zip(itertools.count(), value, restored, strict=False)
    elif _differs(value, restored):
        raise ValueError(f"{_field(path)}it would be read back changed: {_remedy(value, restored)}")
    for name, part, restored_part in parts:
        _require_restored(part, restored_part, (*path, name))


def _parts(value: Any) -> dict[Any, Any]:
    """Return the fields of a model or the items of a container, but no cached properties."""
    if isinstance(value, BaseModel):
        names = type(value).model_fields
        declared = {name: part for name, part in vars(value).items() if name in names}
        return declared | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if isinstance(value, dict):
        return value
    return dict(enumerate(value)) if _is_sequence(value) else {}


def _class_of(value: object) -> object:
    """Return a value's class, without the parameters of a generic model."""
    generic = getattr(type(value), "__pydantic_generic_metadata__", {})
    return generic.get("origin") or type(value)


def _is_sequence(value: object) -> bool:
    return isinstance(value, list | tuple)


def _differs(value: Any, restored: Any) -> bool:
    if isinstance(value, datetime) and isinstance(restored, datetime):
        # In the hour that a zone repeats, `==` is false for equal times in different zones.
        if value.isoformat() == restored.isoformat():
            return False
    elif isinstance(restored, Decimal) and isinstance(value, float | str):
        return Decimal(str(value)) != restored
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
    if isinstance(value, dict) and not all(isinstance(name, str) for name in value):
        return "its keys would be text, so declare their type, as in dict[int, str]"
    return (
        "if a validator or __post_init__ changes it, make a new object instead of assigning to it, "
        "and let that code leave its own result as it is. JSON must also hold all of it, and it "
        "must not be NaN, excluded or init=False"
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

"""The formats of the typed views: how their values become bytes, and back.

Nothing but the encoded value is stored, so other clients, the CLI and exports see ordinary UTF-8
text or JSON. The text and JSON formats encode equal objects to equal bytes, so that clients that
merge the same siblings in an `update` finish at once. This module does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from types import CoroutineType
from typing import Any, Generic, NoReturn, TypeAlias, TypeVar, cast

from kvclient._base.background import unless_coroutine
from kvclient._base.key_names import describe
from kvclient._base.ttl import TTL
from kvclient._calls.update_loop import (
    DELETE,
    Change,
    Merge,
    checked_change,
    checked_merge,
    require_merge,
)
from kvclient._calls.validation import (
    Items,
    Key,
    checked_pair,
    key_bytes,
    require_callable,
    require_several,
    value_bytes,
)
from kvclient.errors import (
    ConditionFailed,
    DecodeError,
    InvalidRequest,
    MultipleValues,
    PartialFailure,
    Uncertain,
    unrepeatable,
)

T = TypeVar("T")

_ASYNC_CODEC = "dumps and loads must be plain functions, because no client awaits them"

TypedItems: TypeAlias = (
    Mapping[str, T]
    | Mapping[bytes, T]
    | Mapping[Key, T]
    | Iterable[tuple[Key, T] | tuple[Key, T, TTL]]
)
"""The argument of a view's `put_many`."""
Rewriter: TypeAlias = Callable[[Sequence[bytes], Sequence[T]], Callable[[T], bytes]]
"""Takes stored values and their decoded forms, and returns the `dump` for their successor."""


@dataclass(frozen=True)
class Format(Generic[T]):
    """Converts the arguments and results of a view's calls.

    Attributes:
        name: What error messages call the format.
        dump: Encodes a value. Raises TypeError or ValueError if it cannot.
        load: Decodes a value. Raises ValueError if it cannot.
        is_equal: Compares two values. It is None if a value has only one encoding.
        rewriter: Preserves in an `update` what `load` ignores. It is None if that is nothing.
    """

    name: str
    dump: Callable[[T], bytes]
    load: Callable[[bytes], T]
    is_equal: Callable[[T, T], bool] | None = None
    rewriter: Rewriter[T] | None = None

    @classmethod
    def with_equality(
        cls,
        name: str,
        dump: Callable[[T], bytes],
        load: Callable[[bytes], T],
        rewriter: Rewriter[T] | None = None,
    ) -> Format[T]:
        """Return a format whose values are equal if their encodings are, or if `==` says so."""
        return cls(name, dump, load, partial(_is_equal, dump), rewriter)

    def holds(self, stored: bytes, encoded: bytes) -> bool:
        """Return whether stored bytes stand for the value that this client has encoded."""
        if stored == encoded or self.is_equal is None:
            return stored == encoded
        try:
            return bool(self.is_equal(self.load(stored), self.load(encoded)))
        except (TypeError, ValueError, RecursionError):
            return False

    def encode(self, value: T, dump: Callable[[T], bytes] | None = None) -> bytes:
        """Return a value as it is stored, or raise TypeError or InvalidRequest."""
        if value is DELETE:
            raise TypeError("kvclient.DELETE is only a result for modify and update: call delete()")
        if type(value) is CoroutineType:
            raise TypeError("the value is a coroutine: await it, and store its result")
        try:
            return (dump or self.dump)(value)
        except (ValueError, RecursionError) as error:
            raise InvalidRequest(f"value cannot be stored as {self.name}: {error}") from error

    def encode_items(self, items: TypedItems[T]) -> Items:
        """Encode the values for `put_many`: lazily for an iterator, and otherwise all at once."""
        require_several(items, "items must be a mapping or pairs")
        given: Iterable[Any] = items.items() if isinstance(items, Mapping) else items
        pairs = map(checked_pair, given)
        encoded: Iterator[Any] = ((key, self.encode(value), *ttl) for key, value, *ttl in pairs)
        return encoded if isinstance(given, Iterator) else list(encoded)

    def encode_change(
        self, key: Key, change: Callable[[T | None], T | type[DELETE] | None]
    ) -> Change:
        """Wrap an `update` callback so that it takes and returns bytes."""
        require_callable("change", change)

        def change_bytes(stored: bytes | None) -> bytes | type[DELETE] | None:
            values, encode = self.decode_for_rewrite(key, [] if stored is None else [stored])
            old = values[0] if values else None
            new = checked_change("update", old, change(old))
            if new is None:
                return stored
            return DELETE if new is DELETE else encode(cast("T", new))

        return change_bytes

    def encode_merge(self, key: Key, merge: Callable[[Sequence[T]], T]) -> Merge:
        """Wrap a `merge` callback so that it takes and returns encoded bytes."""
        require_merge(merge)

        def merge_bytes(siblings: Sequence[bytes]) -> bytes:
            values, encode = self.decode_for_rewrite(key, siblings)
            return encode(checked_merge(merge, values))

        return merge_bytes

    def for_reading(self) -> Format[T]:
        """Return the format for a merge whose result is not stored, and so can drop no field."""
        return replace(self, rewriter=None) if self.rewriter else self

    def decode_for_rewrite(
        self, key: Key, stored: Sequence[bytes]
    ) -> tuple[list[T], Callable[[T], bytes]]:
        """Return decoded values, and the function that encodes the value which replaces them."""
        values = [self.decode(key, each) for each in stored]
        return values, partial(
            self.encode, dump=self.rewriter(stored, values) if self.rewriter else None
        )

    def decode(self, key: Key, stored: bytes) -> T:
        """Return the value that is stored under a key, or raise DecodeError."""
        try:
            return self.load(stored)
        except (ValueError, RecursionError) as error:
            name = describe(key.encode() if isinstance(key, str) else bytes(key))
            raise _undecodable(f"the value of {name} is not {self.name}: {error}", key) from error

    def decode_found(self, key: Key, stored: bytes | None, default: T | None) -> T | None:
        """Return the result of a get, or `default` if the key is absent."""
        return default if stored is None else self.decode(key, stored)

    def decode_updated(self, key: Key, stored: bytes | None) -> T | None:
        """Decode the final value of an `update`. Raise Uncertain if another client has overwritten
        it with a value in another format.
        """
        try:
            return self.decode_found(key, stored, None)
        except DecodeError as error:
            text = (
                "the update was written, but another client then overwrote the key with a value "
                f"in another format: {error}"
            )
            raise unrepeatable(Uncertain(text)) from error

    def decode_item(self, item: tuple[bytes, bytes]) -> tuple[str, T]:
        """Decode a scanned (key, value) pair, or raise DecodeError."""
        key = decode_key(item[0])
        return key, self.decode(key, item[1])

    def decode_siblings(self, multiple: MultipleValues, key: Key | None = None) -> None:
        """Decode the sibling values of a MultipleValues error in place. Without `key`, use the key
        that a scan recorded in the error.
        """
        key = key or multiple.key
        assert key is not None
        multiple.values = tuple(self.decode(key, each) for each in multiple.values)

    @contextmanager
    def decoding_siblings(self, key: Key) -> Iterator[None]:
        """Decode the values of a MultipleValues that a get of this key raises."""
        try:
            yield
        except MultipleValues as multiple:
            self.decode_siblings(multiple, key)
            raise

    def decode_current(self, key: Key, failure: ConditionFailed) -> None:
        """Decode the value of a ConditionFailed in place. One in another format becomes None."""
        try:
            failure.value = self.decode_found(key, failure.value, None)
        except DecodeError:
            failure.value = None

    def decode_batch(
        self, keys: Sequence[Key], stored: Sequence[bytes | None], default: T | None
    ) -> list[T | None]:
        """Return the results of a `get_many`, or raise PartialFailure if one cannot be decoded."""
        results = list(zip(keys, stored, strict=True))
        try:
            return [self.decode_found(key, value, default) for key, value in results]
        except DecodeError:
            raise self.decode_failure(dict(results), default) from None

    def decode_failure(self, results: Mapping[Key, object], default: T | None) -> PartialFailure:
        """Build the PartialFailure of a `get_many`, decoding the values that were read
        successfully.
        """
        decoded = dict(results)
        for key, result in results.items():
            try:
                if isinstance(result, MultipleValues):
                    self.decode_siblings(result, key)
                elif result is None or isinstance(result, bytes):
                    decoded[key] = self.decode_found(key, result, default)
            except DecodeError as error:
                decoded[key] = error
        return PartialFailure(decoded)


def decode_key(key: bytes) -> str:
    """Return a listed key as text, or raise DecodeError."""
    try:
        return key.decode()
    except UnicodeDecodeError as error:
        raise _undecodable(f"the key {describe(key)} is not UTF-8 text", key) from error


def key_list(keys: Iterable[Key]) -> list[Key]:
    """Return the keys of a batch as a list. A single key is a TypeError."""
    require_several(keys, "keys must be an iterable of keys")
    return list(keys)


def _undecodable(message: str, key: Key) -> DecodeError:
    error = DecodeError(message)
    error.key = key_bytes(key)
    return error


def codec_format(dumps: Callable[[T], bytes | str], loads: Callable[[bytes], T]) -> Format[T]:
    """Return the format of `as_codec`. Any error of `loads` means that a value does not fit."""
    require_callable("dumps", dumps)
    require_callable("loads", loads)
    dump, load = partial(_dump_with, dumps), partial(_load_with, loads)
    return Format.with_equality("a value of the view's codec", dump, load)


def _dump_with(dumps: Callable[[T], bytes | str], value: T) -> bytes:
    try:
        encoded = unless_coroutine(dumps(value), _ASYNC_CODEC)
    except (TypeError, ValueError):
        raise
    except Exception as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error
    if not isinstance(encoded, str | bytes | bytearray | memoryview):
        raise TypeError(f"dumps must return bytes or str, got {type(encoded).__name__}")
    return encoded.encode() if isinstance(encoded, str) else bytes(encoded)


def _load_with(loads: Callable[[bytes], T], stored: bytes) -> T:
    try:
        value = loads(stored)
    except Exception as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error
    return unless_coroutine(value, _ASYNC_CODEC)


def _is_equal(dump: Callable[[T], bytes], one: T, other: T) -> bool:
    return dump(one) == dump(other) or one == other


def _dump_text(value: str) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"value must be str in a text view, got {type(value).__name__}")
    return value.encode()


def _refuse(value: object) -> NoReturn:
    raise TypeError(
        f"a JSON view cannot store a {type(value).__name__}: as_model() stores dataclasses and "
        "pydantic models, with fields such as datetime, Decimal, UUID and set"
    )


_ARRAYS = (list, tuple)
_CONTAINERS = (dict, *_ARRAYS)
_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, sort_keys=True, separators=(",", ":"), default=_refuse
)
_SUSPECT_KEY = re.compile(rb'\{"(?:[-0-9]|true"|false"|null")')
"""Finds each object whose first key the encoder may have turned into text. The encoder cannot sort
a mixture of str and other keys, so the first key stands for all.
"""


def _dump_json(value: Any) -> bytes:
    try:
        stored = _ENCODER.encode(value).encode()
    except TypeError:
        _require_text_keys(value)
        raise
    if _SUSPECT_KEY.search(stored):
        _require_text_keys(value)
    return stored


def _require_text_keys(value: object) -> None:
    """Raise TypeError if a dict at any depth has a key that is not a str."""
    if isinstance(value, dict):
        for key in value:
            if not isinstance(key, str):
                raise TypeError(
                    f"a JSON view cannot store a dict key of type {type(key).__name__}, because it "
                    "would be read back as a str: use str(key), or a view that knows the type of "
                    "the keys, such as as_model(dict[int, int])"
                ) from None
        value = [*value.values()]
    if isinstance(value, _ARRAYS):
        for part in value:
            if isinstance(part, _CONTAINERS):
                _require_text_keys(part)


def _dump_object(value: Any) -> bytes:
    if not isinstance(value, dict):
        raise TypeError(
            f"a record of a table without a model is a dict, got {type(value).__name__}"
        )
    return _dump_json(value)


def _is_equal_json(one: Any, other: Any) -> bool:
    return _dump_json(one) == _dump_json(other)  # `==` would equate 1 and true.


BYTES: Format[Any] = Format("bytes", value_bytes, bytes)
TEXT: Format[str] = Format("UTF-8 text", _dump_text, bytes.decode)
JSON: Format[Any] = Format("JSON", _dump_json, json.loads, _is_equal_json)
JSON_OBJECT = replace(JSON, dump=_dump_object)

"""From a caller's arguments to an operation: the edge at which input is checked, once.

Decides what is refused before anything is sent, in the words in which a node would refuse it. Laws:
an operation made here fits the wire; wrong types are TypeError, wrong values InvalidRequest.
Tests: tests/unit/client/calls/test_validation.py.
Source: docs/client.md.
Left out: limits that only nodes know (of values), and unknown keyspaces.

Keys are str (as UTF-8) or bytes. Values are bytes, bytearray or memoryview; the latter two are
copied. `collection` is the one that a key is in; empty: it is in none.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import repeat
from typing import Any, TypeAlias

from kvclient._base.key_names import Entry, Name
from kvclient._base.tracing import trace_request
from kvclient._base.ttl import NO_EXPIRY, TTL, ExpiresAt, Lifetime, ttl_seconds
from kvclient._routing.operation import GET_EXPLAIN, PUT_DELETE, PUT_EXPLICIT, Operation
from kvclient.bounds import KEY_BYTES, KEYSPACE_BYTES, TIMEOUT_S, TTL_S, VALUE_BYTES
from kvclient.errors import InvalidRequest
from kvproto import kv_pb2 as pb

Key: TypeAlias = str | bytes
Value: TypeAlias = bytes | bytearray | memoryview

Items: TypeAlias = (
    Mapping[str, Value]
    | Mapping[bytes, Value]
    | Mapping[Key, Value]
    | Iterable[tuple[Key, Value] | tuple[Key, Value, TTL]]
)
"""What `put_many` takes. Mappings one by one, since the type of their keys is invariant."""

_LEAST_KEY = b"\0"
"""No key sorts before this one. It is sent for an empty upper bound, because on the wire an empty
`end` cannot be distinguished from a missing one, and means no bound."""


def gets(
    keyspace: str, keys: Iterable[Key], r: int | None, *, collection: bytes = b""
) -> Iterator[tuple[Key, Operation]]:
    """Yield the gets of a batch with their keys, each made when it is asked for.

    What can be read twice is checked first, as a whole.
    """
    keys = _checked_keys(keys, collection)
    asked = 0 if r is None else quorum("r", r)
    return ((key, _get(keyspace, collection, key, asked)) for key in keys)


def _checked_keys(keys: Iterable[Key], collection: bytes) -> Iterable[Key]:
    """Return the keys of a batch. All are checked now, unless they can be read only once."""
    require_several(keys, "keys must be an iterable of keys")
    if not isinstance(keys, Iterator):
        keys = list(keys)
        for key in keys:
            _name_of(collection, key)
    return keys


def puts(
    keyspace: str, items: Items, w: int | None, *, ttl: TTL, collection: bytes = b""
) -> Iterator[tuple[Key, Operation]]:
    """Yield the puts of a batch with their keys, likewise.

    An item is (key, value) or (key, value, ttl). An item without a TTL, or with None, gets `ttl`.
    """
    require_several(items, "items must be a mapping or pairs")
    pairs: Iterable[Any] = items.items() if isinstance(items, Mapping) else items
    if not isinstance(pairs, Iterator):
        pairs = list(pairs)
        for item in pairs:
            key, value, _ = _item(item, 0)
            _name_of(collection, key)
            _require_value(value)
    asked, ttl_ms = 0 if w is None else quorum("w", w), ttl_milliseconds(ttl)
    return (
        (key, _put(keyspace, collection, key, value, asked, lifetime))
        for key, value, lifetime in map(_item, pairs, repeat(ttl_ms))
    )


def _item(item: Iterable[Any], default: Lifetime) -> tuple[Key, Value, Lifetime]:
    """Return the key, value and checked TTL of one item of a batch."""
    key, value, *rest = item
    if not rest:
        return key, value, default
    if len(rest) > 1:
        raise ValueError("an item must be (key, value) or (key, value, ttl)")
    return key, value, default if rest[0] is None else ttl_milliseconds(rest[0])


def deletes(
    keyspace: str, keys: Iterable[Key], w: int | None, *, collection: bytes = b""
) -> Iterator[tuple[Key, Operation]]:
    """Yield the deletes of a batch with their keys, checked as in `gets`."""
    keys = _checked_keys(keys, collection)
    quorum("w", w)
    return ((key, delete(keyspace, key, w, collection=collection)) for key in keys)


def listing(
    keyspace: str,
    what: pb.ListWhat.ValueType,
    r: int | None,
    *,
    collection: bytes = b"",
    prefix: Key = b"",
    bounds: tuple[Key | None, Key | None] = (None, None),
    is_reverse: bool = False,
) -> pb.ListRequest:
    """Return the request for the keys from the first bound on and before the second.

    None means no bound. An empty upper bound matches nothing, because no key sorts before it.
    """
    start, end = bounds
    request = pb.ListRequest(
        keyspace=keyspace,
        collection=collection,
        prefix=_part_bytes(prefix),
        start=_part_bytes(start),
        end=b"" if end is None else _part_bytes(end) or _LEAST_KEY,
        reverse=is_reverse,
        what=what,
        r=quorum("r", r),
        bare=True,
    )
    trace_request(request)
    return request


def row_limit(limit: int | None) -> int | None:
    """Return how many rows a listing may have; None: all."""
    if limit is not None and (isinstance(limit, bool) or not isinstance(limit, int)):
        raise TypeError(f"limit must be an int, got {type(limit).__name__}")
    if limit is not None and limit < 0:
        raise InvalidRequest(f"limit must be at least 0, got {limit:,}")
    return limit


def _part_bytes(part: Key | None) -> bytes:
    """Return a prefix or a bound of a range as bytes. Unlike a key, it may be empty."""
    if part is None:
        return b""
    is_empty = part == (b"" if isinstance(part, bytes) else "")
    return b"" if is_empty else key_bytes(part)


def require_several(given: object, complaint: str) -> None:
    """Raises: TypeError for a text: each of its characters would be taken for one."""
    if isinstance(given, str | bytes):
        raise TypeError(f"{complaint}, got {type(given).__name__}")


def key_bytes(key: Key) -> bytes:
    """Return a key as it is stored."""
    if isinstance(key, str):
        try:
            raw = key.encode()
        except UnicodeEncodeError as exc:
            raise InvalidRequest("key must be valid Unicode, or bytes") from exc
    elif isinstance(key, bytes):
        raw = key
    else:
        raise TypeError(f"key must be str or bytes, got {type(key).__name__}")
    if not 1 <= len(raw) <= KEY_BYTES:
        raise InvalidRequest(f"key must be 1 to {KEY_BYTES:,} bytes, got {len(raw):,}")
    return raw


def _name_of(collection: bytes, key: Key) -> Name:
    """Return what a key is called, in this collection or in none."""
    raw = key_bytes(key)
    if not collection:
        return raw  # nearly always
    if (size := len(collection) + len(raw)) > KEY_BYTES:
        limit = f"{KEY_BYTES:,} bytes"
        raise InvalidRequest(
            f"a collection and the key in it must be at most {limit}, got {size:,}"
        )
    return Entry(collection, raw)


def value_bytes(value: Value) -> bytes:
    """Return a value as it is stored."""
    if isinstance(value, bytes) and len(value) <= VALUE_BYTES:
        return value  # nearly always
    _require_value(value)
    return value if isinstance(value, bytes) else bytes(value)


def _require_value(value: Value) -> None:
    """Raises: TypeError, InvalidRequest."""
    if not isinstance(value, (bytes, bytearray, memoryview)):  # a union is made anew each time
        raise TypeError(f"value must be bytes, got {type(value).__name__}")
    size = value.nbytes if isinstance(value, memoryview) else len(value)
    if size > VALUE_BYTES:
        raise InvalidRequest(f"value must be at most {VALUE_BYTES:,} bytes, got {size:,}")


def quorum(name: str, count: int | None) -> int:
    """Return r or w as it travels: 0, which nobody can ask for, stands for the keyspace's."""
    if count is None:
        return 0
    if isinstance(count, bool) or not isinstance(count, int):
        raise TypeError(f"{name} must be an int, got {type(count).__name__}")
    if not 1 <= count <= 255:
        raise InvalidRequest(f"{name} must be 1 to n of its keyspace, got {count:,}")
    return count


def timeout_seconds(timeout: float | None, default_s: float) -> float:
    """Return a time-out in seconds, cut to the longest allowed."""
    if timeout is None:
        return default_s
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise TypeError(f"timeout must be a number of seconds, got {type(timeout).__name__}")
    if math.isnan(timeout) or timeout <= 0:
        raise InvalidRequest(f"timeout must be above 0 seconds, got {timeout:g}")
    return min(float(timeout), TIMEOUT_S)


def ttl_milliseconds(ttl: TTL) -> Lifetime:
    """Check a `ttl` argument and return it in milliseconds (at least 1), or as an absolute time.

    0 stands for the keyspace's default TTL.
    """
    if ttl is None:
        return 0
    if isinstance(ttl, ExpiresAt):
        return ttl
    if ttl == math.inf:
        return NO_EXPIRY
    ttl = ttl_seconds(ttl)
    if math.isnan(ttl) or not 0 < ttl <= TTL_S:
        raise InvalidRequest(f"ttl must be above 0 and at most {TTL_S:g} s, got {ttl:g}")
    return max(1, round(ttl * 1000))


def keyspace_name(name: str) -> str:
    """Return a keyspace's name if it can be one."""
    if not isinstance(name, str):
        raise TypeError(f"keyspace must be a str, got {type(name).__name__}")
    try:
        size, most = len(name.encode()), KEYSPACE_BYTES
    except UnicodeEncodeError as exc:
        raise InvalidRequest("keyspace must be valid Unicode") from exc
    if not 1 <= size <= most:
        raise InvalidRequest(f"keyspace must be 1 to {most:,} bytes, got {size:,}")
    return name


def explicit_context(context: bytes | None) -> tuple[bytes, int]:
    """Return a caller's context, and the flag of a write that has one.

    That of a key which was never there is empty, and replaces nothing; None is none at all.
    """
    if context is None:
        return b"", 0
    if not isinstance(context, bytes):
        raise TypeError(f"context must be bytes, got {type(context).__name__}")
    return context, PUT_EXPLICIT


def get(
    keyspace: str, key: Key, r: int | None, *, explain: bool = False, collection: bytes = b""
) -> Operation:
    """Return a get, without its deadline."""
    asked = 0 if r is None else quorum("r", r)
    return _get(keyspace, collection, key, asked, GET_EXPLAIN if explain else 0)


def _get(keyspace: str, collection: bytes, key: Key, r: int, flags: int = 0) -> Operation:
    """Return a get of a key that is to be checked, by numbers that were."""
    return Operation(keyspace, _name_of(collection, key), is_put=False, quorum=r, flags=flags)


def put(
    keyspace: str,
    key: Key,
    value: Value,
    w: int | None,
    *,
    ttl: TTL = None,
    context: bytes | None = None,
    collection: bytes = b"",
) -> Operation:
    """Return a put, without its deadline."""
    asked, ttl_ms = 0 if w is None else quorum("w", w), 0 if ttl is None else ttl_milliseconds(ttl)
    if context is None:
        return _put(keyspace, collection, key, value, asked, ttl_ms)
    return _put(keyspace, collection, key, value, asked, ttl_ms, *explicit_context(context))


def _put(
    keyspace: str,
    collection: bytes,
    key: Key,
    value: Value,
    w: int,
    ttl_ms: Lifetime,
    context: bytes = b"",
    flags: int = 0,
) -> Operation:
    """Return a put of what is to be checked, by numbers that were."""
    return Operation(
        keyspace,
        _name_of(collection, key),
        is_put=True,
        value=value_bytes(value),
        quorum=w,
        flags=flags,
        context=context,
        ttl_ms=ttl_ms,
    )


def touch(
    keyspace: str, key: Key, w: int | None, *, ttl: TTL = None, collection: bytes = b""
) -> Operation:
    """Return a touch, without its deadline."""
    return Operation(
        keyspace,
        _name_of(collection, key),
        is_put=True,
        quorum=quorum("w", w),
        flags=pb.PUT_TOUCH,
        ttl_ms=ttl_milliseconds(ttl),
    )


def delete(
    keyspace: str,
    key: Key,
    w: int | None,
    *,
    context: bytes | None = None,
    collection: bytes = b"",
) -> Operation:
    """Return a delete, without its deadline."""
    given, flag = explicit_context(context)
    return Operation(
        keyspace,
        _name_of(collection, key),
        is_put=True,
        quorum=0 if w is None else quorum("w", w),
        flags=PUT_DELETE | flag,
        context=given,
    )

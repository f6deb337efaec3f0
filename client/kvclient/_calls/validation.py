"""Validates a caller's arguments and builds operations from them.

All input is checked here, once, before anything is sent.
A wrong type raises TypeError and a wrong value InvalidRequest. Every operation built here can
be encoded. The cluster's own value size limit and unknown keyspaces are left to the nodes.

Keys are str (encoded as UTF-8) or bytes. Values are bytes, bytearray or memoryview; the latter two
are copied. A `collection` argument names the key's collection, and is empty if there is none.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import repeat
from typing import Any, TypeAlias, cast

from kvclient._base.advice import wrong_key, wrong_value
from kvclient._base.key_names import Entry, Name
from kvclient._base.tracing import trace_request
from kvclient._base.ttl import NO_EXPIRY, TTL, ExpiresAt, Lifetime, ttl_seconds
from kvclient._routing.increments import Increment
from kvclient._routing.kinds import DELETE, GET, PUT, TOUCH
from kvclient._routing.operation import GET_EXPLAIN, PUT_EXPLICIT, Operation
from kvclient._routing.regions import RegionOptions
from kvclient.bounds import KEY_BYTES, KEYSPACE_BYTES, TIMEOUT_S, TTL_S, VALUE_BYTES
from kvclient.errors import InvalidRequest
from kvproto import kv_pb2 as pb
from kvproto.policy.counter_writers import TOTAL_MAX
from kvproto.text.habits import TTL_LIKE_TIMEOUT_S

Key: TypeAlias = str | bytes
Value: TypeAlias = bytes | bytearray | memoryview

Items: TypeAlias = (
    Mapping[str, Value]
    | Mapping[bytes, Value]
    | Mapping[Key, Value]
    | Iterable[tuple[Key, Value] | tuple[Key, Value, TTL]]
)
"""The argument of `put_many`. The mapping types are listed separately because type checkers treat a
Mapping's key type as invariant.
"""

VALUE_LIMIT = "value must be at most `value_bytes` bytes (a node setting, 1,048,576 by default)"
"""The error for a value that cannot even be sent. The nodes' limit is the one that users meet."""

_NO_PAIRS = (str, bytes, bytearray, memoryview, Mapping, Set)
_LEAST_KEY = b"\0"
"""No key sorts before this one. It is sent for an empty upper bound, because on the wire an empty
`end` cannot be distinguished from a missing one, and means no bound."""


def gets(
    keyspace: str,
    keys: Iterable[Key],
    r: int | None,
    *,
    consistency: str | None = None,
    collection: bytes = b"",
) -> Iterator[tuple[Key, Operation]]:
    """Lazily yield the gets of a batch with their keys.

    Unless `keys` is an iterator, all keys are validated before the first get is built.
    """
    keys = _checked_keys(keys, collection)
    replicas = 0 if r is None else quorum("r", r)
    level = "" if consistency is None else consistency_level(consistency, r)
    return (
        (
            key,
            Operation(keyspace, _name_of(collection, key), GET, quorum=replicas, consistency=level),
        )
        for key in keys
    )


def _checked_keys(keys: Iterable[Key], collection: bytes) -> Iterable[Key]:
    """Validate and return the keys of a batch. An iterator is returned unchecked, because it can be
    read only once.
    """
    require_several(keys, "keys must be an iterable of keys")
    if not isinstance(keys, Iterator):
        keys = list(keys)
        for key in keys:
            _name_of(collection, key)
    return keys


def puts(
    keyspace: str,
    items: Items,
    w: int | None,
    *,
    consistency: str | None = None,
    ttl: TTL,
    collection: bytes = b"",
) -> Iterator[tuple[Key, Operation]]:
    """Lazily yield the puts of a batch with their keys, validated as in `gets`.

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
    replicas, ttl_ms = 0 if w is None else quorum("w", w), ttl_milliseconds(ttl)
    level = "" if consistency is None else consistency_level(consistency, w)
    return (
        (
            key,
            Operation(
                keyspace,
                _name_of(collection, key),
                PUT,
                value=value_bytes(value),
                quorum=replicas,
                consistency=level,
                ttl_ms=lifetime,
            ),
        )
        for key, value, lifetime in map(_item, pairs, repeat(ttl_ms))
    )


def _item(item: Iterable[Any], default: Lifetime) -> tuple[Key, Value, Lifetime]:
    """Return the key, value and checked TTL of one item of a batch."""
    key, value, *rest = item if type(item) is tuple else checked_pair(item)
    if not rest:
        return key, value, default
    if len(rest) > 1:
        raise ValueError("an item must be (key, value) or (key, value, ttl)")
    return key, value, default if rest[0] is None else ttl_milliseconds(rest[0])


def deletes(
    keyspace: str,
    keys: Iterable[Key],
    w: int | None,
    *,
    consistency: str | None = None,
    collection: bytes = b"",
) -> Iterator[tuple[Key, Operation]]:
    """Yield the deletes of a batch with their keys, checked as in `gets`."""
    keys = _checked_keys(keys, collection)
    quorum("w", w)
    consistency_level(consistency, w)
    return (
        (key, delete(keyspace, key, w, consistency=consistency, collection=collection))
        for key in keys
    )


def listing(
    keyspace: str,
    what: pb.ListWhat.ValueType,
    r: int | None,
    *,
    consistency: str | None = None,
    collection: bytes = b"",
    prefix: Key = b"",
    bounds: tuple[Key | None, Key | None] = (None, None),
    is_reverse: bool = False,
) -> pb.ListRequest:
    """Return the scan request for the keys from the first bound up to, but excluding, the second.

    None means no bound. Crossed bounds match nothing, and so does an empty upper bound.
    """
    start, end = bounds
    request = pb.ListRequest(
        keyspace=keyspace,
        collection=collection,
        prefix=prefix_bytes(prefix),
        start=prefix_bytes(start),
        end=b"" if end is None else prefix_bytes(end) or _LEAST_KEY,
        reverse=is_reverse,
        what=what,
        r=quorum("r", r),
        consistency=consistency_level(consistency, r),
        bare=True,
    )
    trace_request(request)
    return request


def row_limit(limit: int | None) -> int | None:
    """Validate and return the row limit of a listing. None means no limit."""
    if limit is not None and (isinstance(limit, bool) or not isinstance(limit, int)):
        raise TypeError(f"limit must be an int, got {type(limit).__name__}")
    if limit is not None and limit < 0:
        raise InvalidRequest(f"limit must be at least 0, got {limit:,}")
    return limit


def prefix_bytes(part: Key | None) -> bytes:
    """Return a prefix or a bound of a range as bytes. Unlike a key, it may be empty."""
    if part is None:
        return b""
    is_empty = part == (b"" if isinstance(part, bytes) else "")
    return b"" if is_empty else key_bytes(part)


def require_several(given: object, message: str) -> None:
    """Raise TypeError for a str or bytes, whose characters would otherwise be taken as items."""
    if isinstance(given, str | bytes):
        raise TypeError(f"{message}, got {type(given).__name__}")


def checked_pair(item: Any) -> Any:
    """Return an item of a batch. Raise TypeError if unpacking it would not give a key and then a
    value, as with the string "de", or a dict or a set with two members.
    """
    if type(item) is not tuple and isinstance(item, _NO_PAIRS):
        raise TypeError(f"an item must be a pair such as (key, value), got {type(item).__name__}")
    return item


def require_callable(name: str, given: object) -> None:
    """Raise TypeError unless an argument is a function."""
    if not callable(given):
        raise TypeError(f"{name} must be a function, got {type(given).__name__}")


def key_bytes(key: Key) -> bytes:
    """Validate a key and return it as bytes."""
    return cast("bytes", _name_of(b"", key))


def full_name(key: Key, *, collection: bytes = b"") -> Name:
    """Validate a key and return the name under which an operation addresses it."""
    return _name_of(collection, key)


def _name_of(collection: bytes, key: Key) -> Name:
    """Validate a key and return its full name, which includes its collection if it has one."""
    if isinstance(key, str):
        try:
            raw = key.encode()
        except UnicodeEncodeError as exc:
            raise InvalidRequest("key must be valid Unicode, or bytes") from exc
    elif isinstance(key, bytes):
        raw = key
    else:
        raise wrong_key(key)
    if not 1 <= len(raw) <= KEY_BYTES:
        raise InvalidRequest(f"key must be 1 to {KEY_BYTES:,} bytes, got {len(raw):,}")
    if not collection:
        return raw  # The usual case.
    if (size := len(collection) + len(raw)) > KEY_BYTES:
        limit = f"{KEY_BYTES:,} bytes"
        raise InvalidRequest(
            f"a collection name and its entry key together must be at most {limit}, got {size:,}"
        )
    return Entry(collection, raw)


def value_bytes(value: Value) -> bytes:
    """Validate a value and return it as bytes."""
    if isinstance(value, bytes) and len(value) <= VALUE_BYTES:
        return value  # The usual case.
    _require_value(value)
    return value if isinstance(value, bytes) else bytes(value)


def _require_value(value: Value) -> None:
    """Raise TypeError if a value is not bytes-like, or InvalidRequest if it is too large."""
    # A tuple is faster than a union, which would be built on every call.
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise wrong_value(value)
    size = value.nbytes if isinstance(value, memoryview) else len(value)
    if size > VALUE_BYTES:
        raise InvalidRequest(f"{VALUE_LIMIT}, got {size:,}")


def quorum(name: str, count: int | None) -> int:
    """Validate r or w and return its wire form, in which 0 means the keyspace's default."""
    if count is None:
        return 0
    if isinstance(count, bool) or not isinstance(count, int):
        raise TypeError(f"{name} must be an int, got {type(count).__name__}")
    if not 1 <= count <= 255:
        raise InvalidRequest(f"{name} must be 1 to n (the replication factor), got {count:,}")
    return count


def consistency_level(consistency: str | None, count: int | None = None) -> str:
    """Validate a consistency level with its call's r or w. Return "" for the default level."""
    if consistency is None:
        return ""
    if not isinstance(consistency, str):
        raise TypeError(f"consistency must be a str, got {type(consistency).__name__}")
    if consistency not in ("local", "global", "each"):
        raise InvalidRequest(f"consistency must be local, global or each, got {consistency!r}")
    if consistency == "each" and count is not None:
        raise InvalidRequest(
            "r and w cannot be combined with consistency 'each', which waits for a majority in "
            "every region"
        )
    return consistency


def region_options(
    region: str | None, failover: Iterable[str], consistency: str | None
) -> RegionOptions:
    """Validate and return a client's options for a cluster with several regions."""
    require_several(failover, "failover must be an iterable of region names")
    others = tuple(failover)
    for name in others if region is None else (region, *others):
        if not isinstance(name, str):
            raise TypeError(f"a region's name must be a str, got {type(name).__name__}")
        if not name:
            raise InvalidRequest("a region's name must not be empty")
    return RegionOptions(region or "", others, consistency_level(consistency))


def timeout_seconds(timeout: float | None, default_s: float) -> float:
    """Validate a timeout and return it in seconds, capped at TIMEOUT_S."""
    if timeout is None:
        return default_s
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise TypeError(f"timeout must be a number of seconds, got {type(timeout).__name__}")
    if math.isnan(timeout) or timeout <= 0:
        raise InvalidRequest(f"timeout must be above 0 seconds, got {timeout:g}")
    return min(float(timeout), TIMEOUT_S)


def refuse_timeout_as_ttl(timeout: float) -> None:
    """Check the timeout of a write without a TTL, because Django's cache calls its TTL that."""
    if timeout_seconds(timeout, 0) >= TTL_LIKE_TIMEOUT_S and timeout != math.inf:
        raise InvalidRequest(
            f"timeout={timeout} limits how long the call may take, and does not make the value "
            f"expire: pass ttl={timeout}. To wait that long, pass a ttl too, or set the client's "
            "timeout"
        )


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
        raise InvalidRequest(
            f"ttl must be above 0 and at most {TTL_S:g} s, or math.inf for no expiry, got {ttl:g}"
        )
    return max(1, round(ttl * 1000))


def keyspace_name(name: str) -> str:
    """Validate and return a keyspace name."""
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
    """Validate the causal context that a caller passed to a write. Return it with the request flag
    that marks it as caller-supplied.

    An empty context comes from reading a key that never existed, and the write then replaces
    nothing. None means that the caller gave no context.
    """
    if context is None:
        return b"", 0
    if not isinstance(context, bytes):
        raise TypeError(f"context must be bytes, got {type(context).__name__}")
    return context, PUT_EXPLICIT


def get(
    keyspace: str,
    key: Key,
    r: int | None,
    *,
    consistency: str | None = None,
    explain: bool = False,
    collection: bytes = b"",
) -> Operation:
    """Build a get. The connection sets its deadline."""
    replicas, flags = 0 if r is None else quorum("r", r), GET_EXPLAIN if explain else 0
    level = "" if consistency is None else consistency_level(consistency, r)
    return Operation(
        keyspace, _name_of(collection, key), GET, quorum=replicas, consistency=level, flags=flags
    )


def put(
    keyspace: str,
    key: Key,
    value: Value,
    w: int | None,
    *,
    consistency: str | None = None,
    ttl: TTL = None,
    context: bytes | None = None,
    collection: bytes = b"",
) -> Operation:
    """Build a put. The connection sets its deadline."""
    replicas = 0 if w is None else quorum("w", w)
    level = "" if consistency is None else consistency_level(consistency, w)
    ttl_ms = 0 if ttl is None else ttl_milliseconds(ttl)
    given, flags = (b"", 0) if context is None else explicit_context(context)
    return Operation(
        keyspace,
        _name_of(collection, key),
        PUT,
        value=value_bytes(value),
        quorum=replicas,
        consistency=level,
        flags=flags,
        context=given,
        ttl_ms=ttl_ms,
    )


def touch(
    keyspace: str,
    key: Key,
    w: int | None,
    *,
    consistency: str | None = None,
    ttl: TTL = None,
    collection: bytes = b"",
) -> Operation:
    """Build a touch (TTL update) operation. The connection sets its deadline."""
    name = _name_of(collection, key)
    replicas = 0 if w is None else quorum("w", w)
    level = "" if consistency is None else consistency_level(consistency, w)
    return Operation(
        keyspace, name, TOUCH, quorum=replicas, consistency=level, ttl_ms=ttl_milliseconds(ttl)
    )


def delete(
    keyspace: str,
    key: Key,
    w: int | None,
    *,
    consistency: str | None = None,
    context: bytes | None = None,
    collection: bytes = b"",
) -> Operation:
    """Build a delete. The connection sets its deadline."""
    given, flags = explicit_context(context)
    name = _name_of(collection, key)
    level = consistency_level(consistency, w)
    return Operation(
        keyspace, name, DELETE, quorum=quorum("w", w), consistency=level, flags=flags, context=given
    )


def increment(
    keyspace: str, key: Key, by: int, *, ttl: TTL = None, collection: bytes = b""
) -> Operation:
    """Build an increment. The connection sets its deadline."""
    name = _name_of(collection, key)
    ttl_ms = 0 if ttl is None else ttl_milliseconds(ttl)
    return Increment(keyspace, name, amount(by), ttl_ms=ttl_ms)


def amount(by: int) -> int:
    """Validate and return the amount of an increment."""
    if isinstance(by, bool) or not isinstance(by, int):
        advice = ": use a smaller unit, or hash(key).incr(field, by)" * isinstance(by, float)
        raise TypeError(f"by must be an int, got {type(by).__name__}{advice}")
    if abs(by) > TOTAL_MAX:
        raise InvalidRequest(f"by must be between -{TOTAL_MAX:,} and {TOTAL_MAX:,}, got {by:,}")
    return by

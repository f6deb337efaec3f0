"""Encodes, decodes and groups the members of typed keys. This module does no I/O.

Fields and members are *names*, which follow the rules for keys: they are given as str or bytes. The
values of a hash and the items of a list are *values*, which follow the rules for values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, Generic, TypeAlias, TypeVar, cast

from kvclient._calls.commands import argument_bytes
from kvclient._calls.formats import Format, decode_key
from kvclient._calls.validation import Key, require_several, value_bytes
from kvclient.errors import DecodeError, InvalidRequest

K = TypeVar("K", bound=Key)
V = TypeVar("V")
D = TypeVar("D")

Pairs: TypeAlias = Mapping[str, V] | Mapping[bytes, V] | Mapping[Key, V] | Iterable[tuple[Key, V]]
"""Names with their values or scores."""

GROUP_MEMBERS = 256
"""An iterator's members, and those of a bulk read, are sent in groups of at most this many."""
WRITE_MEMBERS = 10_000
"""A bulk update sends at most this many members of a collection in one command."""
REMOVED_MEMBERS = 2_048
"""A bulk removal sends at most this many, because a command keeps other calls from its key."""
GROUP_BYTES = 1 << 20
"""A group ends once its members have this size."""
PAGE_MEMBERS = 256
"""The members in the first page of an iteration, and in every page that follows a cursor."""
PAGE_MEMBERS_MAX = 32_768
PAGE_BYTES = 4 << 20
"""Pages that are found by an offset grow to `PAGE_MEMBERS_MAX`, or to about this size."""


@dataclass(frozen=True)
class Codec(Generic[K, V]):
    """How a handle returns names, and how it stores values."""

    name: Callable[[bytes], K]
    values: Format[V]

    def as_returned(self, name: Any) -> Any:
        """Return a name as the handle would, because "a" and b"a" are the same name.

        Anything that the handle could not return is left unchanged.
        """
        if isinstance(name, str | bytes):
            with suppress(DecodeError, InvalidRequest):
                return self.name(argument_bytes(name))
        return name

    def stored(self, value: V) -> bytes:
        """Encode a value that is to be written. Raises TypeError or InvalidRequest."""
        return value_bytes(self.values.encode(value))

    def value(self, key: bytes, stored: bytes) -> V:
        """Decode a value. A DecodeError carries it, because a pop has already removed it."""
        try:
            return self.values.decode(key, stored)
        except DecodeError as error:
            error.value = stored
            raise


RAW: Codec[bytes, bytes] = Codec(bytes, Format("bytes", value_bytes, bytes))


def codec_of(values: Format[V]) -> Codec[str, V]:
    """Return the codec of a typed view."""
    return Codec(decode_key, values)


def name_bytes(name: object) -> bytes:
    """Validate a field or a member, which may be empty, and return it as bytes."""
    if not isinstance(name, (str, bytes)):
        kind = type(name).__name__
        advice = ": use a sorted set's range(start, stop)" if isinstance(name, slice) else ""
        raise TypeError(f"a field or member must be str or bytes, got {kind}{advice}")
    return argument_bytes(name)


def number_bytes(what: str, number: float) -> bytes:
    """Validate a score or an amount, and return it in decimal."""
    if isinstance(number, bool) or not isinstance(number, (int, float)):
        raise TypeError(f"{what} must be an int or a float, got {type(number).__name__}")
    if not isinstance(number, int) and math.isnan(number):
        raise InvalidRequest(f"{what} must not be NaN")
    return argument_bytes(number)


def pairs_of(pairs: Any) -> Iterable[tuple[Key, Any]]:
    """Return the pairs that `dict.update` would take from its argument."""
    require_several(pairs, "expected a mapping or pairs")
    if isinstance(pairs, Mapping):
        return pairs.items()
    if hasattr(pairs, "keys"):
        return [(name, pairs[name]) for name in pairs.keys()]  # noqa: SIM118 (it is no dict)
    return cast("Iterable[tuple[Key, Any]]", pairs)


def joined(sources: Sequence[Iterable[Any]]) -> Iterable[Any]:
    """Return the members of several iterables. The result is an iterator only if one of them is."""
    for each in sources:
        require_several(each, "expected an iterable of members")
    members = chain.from_iterable(sources)
    return members if any(isinstance(each, Iterator) for each in sources) else list(members)


def writes_of(
    members: Iterable[Any], encode: Callable[[Any], tuple[bytes, ...]]
) -> Iterator[list[bytes]]:
    """Do as `groups_of`, but with few commands, because a key can expire between two of them."""
    most = GROUP_MEMBERS if isinstance(members, Iterator) else WRITE_MEMBERS
    return groups_of(members, encode, most)


def removals_of(names: Iterable[Any]) -> Iterator[list[bytes]]:
    """Do as `groups_of` for the names of the members to remove."""
    most = GROUP_MEMBERS if isinstance(names, Iterator) else REMOVED_MEMBERS
    return groups_of(names, lambda name: (name_bytes(name),), most)


def groups_of(
    members: Iterable[Any], encode: Callable[[Any], tuple[bytes, ...]], most: int = GROUP_MEMBERS
) -> Iterator[list[bytes]]:
    """Yield the arguments of several commands that together have all members.

    An iterator is read one group at a time. Anything else is encoded first, so that nothing is
    sent if a member is invalid.
    """
    require_several(members, "expected an iterable of members")
    encoded = map(encode, members)
    group: list[bytes] = []
    count = size = 0
    for arguments in encoded if isinstance(members, Iterator) else list(encoded):
        group += arguments
        count, size = count + 1, size + sum(map(len, arguments))
        if count == most or size >= GROUP_BYTES:
            yield group
            group, count, size = [], 0, 0
    if group:
        yield group


def inclusive(start: int | None, stop: int | None) -> tuple[int, int]:
    """Convert the bounds of a slice to the first and the last index, as Redis expects them."""
    if start is not None and stop == -1:
        raise InvalidRequest(
            "a stop of -1 includes the last item in Redis, but excludes it in a slice: leave it "
            "out to include that item, or pass start=None or a positive stop to exclude it"
        )
    start, stop = (None if each is None else index_of(each) for each in (start, stop))
    return (1, 0) if stop == 0 else (start or 0, -1 if stop is None else stop - 1)


def index_of(index: int) -> int:
    """Validate an index, and limit it to a range that exceeds every key."""
    if not isinstance(index, int):
        raise TypeError(f"an index must be an int, got {type(index).__name__}")
    return max(-(1 << 62), min(int(index), 1 << 62))


def next_page_size(count: int, size: int) -> int:
    """Return the members to request after a page of `count` members and `size` bytes.

    A node steps over the members before an offset, so large pages keep an iteration fast.
    """
    return max(1, min(4 * count, PAGE_MEMBERS_MAX, count * PAGE_BYTES // max(size, 1)))

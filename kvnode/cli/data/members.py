"""Prints the members of a typed key for `kvnode get` and `kvnode range`.

Each line has the cells of one member, with tabs between them and control characters escaped. Only
one page is held in memory, so the output of a key that changes meanwhile is no snapshot.
A HyperLogLog keeps no members, so its estimate is printed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

import kvclient
from kvnode.cli.errors import UsageError
from kvnode.core.typed_keys import KeyType
from kvnode.redis.protocol.replies import float_text
from kvproto.text.formatting import printable

_TYPES = {"zset": KeyType.SORTED_SET} | {each.word: each for each in KeyType}
_UNORDERED = (KeyType.HASH, KeyType.SET)
_STREAM_PAGE = 256


def type_of(
    keyspace: kvclient.Keyspace, key: bytes, *, timeout: float | None = None
) -> KeyType | None:
    """Return the type of a typed key, or None for a plain or an absent one."""
    [word] = keyspace.run_commands([("TYPE", key)], timeout=timeout)
    word = word.decode() if isinstance(word, bytes) else word
    if word == "string":  # Redis counts a HyperLogLog as a string.
        try:
            with suppress(kvclient.MultipleValues):
                keyspace.get_pieces(key, timeout=timeout)
        except kvclient.WrongType:
            return KeyType.HYPERLOGLOG
    return _TYPES.get(word)


def refuse(key: bytes, key_type: KeyType, options: dict[str, object]) -> None:
    """Raise UsageError if any of the named options was given, which means not None or False."""
    for name, value in options.items():
        if value is not None and value is not False:
            raise UsageError(f"'{printable(key)}' is a {key_type.label}, so {name} cannot be used")


def show(
    keyspace: kvclient.Keyspace,
    key: bytes,
    key_type: KeyType,
    *,
    prefix: bytes = b"",
    reverse: bool = False,
    limit: int | None = None,
) -> None:
    """Print at most `limit` of the members whose first cell begins with `prefix`."""
    if key_type in _UNORDERED:
        refuse(key, key_type, {"--reverse": reverse})
    members = _members(keyspace, key, key_type, reverse=reverse)
    print_rows(islice((cells for cells in members if cells[0].startswith(prefix)), limit))


def print_rows(rows: Iterable[tuple[bytes, ...]]) -> int:
    """Print a line for each row, and return the number of lines."""
    count = 0
    for cells in rows:
        print("\t".join(map(printable, cells)))
        count += 1
    return count


def _members(
    keyspace: kvclient.Keyspace, key: bytes, key_type: KeyType, *, reverse: bool
) -> Iterable[tuple[bytes, ...]]:
    match key_type:
        case KeyType.HASH:
            return keyspace.hash(key).items()
        case KeyType.SET:
            return zip(keyspace.set(key))
        case KeyType.SORTED_SET:
            scored = keyspace.sorted_set(key).between(reverse=reverse)
            return ((member, float_text(score)) for member, score in scored)
        case KeyType.LIST:
            return zip(reversed(keyspace.list(key)) if reverse else keyspace.list(key))
        case KeyType.STREAM:
            return _entries(keyspace, key, reverse=reverse)
        case KeyType.HYPERLOGLOG:
            return [(b"%d" % keyspace.hyperloglog(key).count(),)]


def _entries(
    keyspace: kvclient.Keyspace, key: bytes, *, reverse: bool
) -> Iterator[tuple[bytes, ...]]:
    """Yield the id of each entry of a stream, followed by its fields and their values."""
    name, start, end = ("XREVRANGE", b"+", b"-") if reverse else ("XRANGE", b"-", b"+")
    while page := keyspace.run_commands([(name, key, start, end, "COUNT", _STREAM_PAGE)])[0]:
        yield from ((entry_id, *words) for entry_id, words in page)
        start = b"(" + page[-1][0]

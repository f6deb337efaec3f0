"""Reads hashes, sets and the other typed keys as rows of an export, one for each member.

The first pages of many keys share one request, so small keys need few round trips. A large key is
read page by page. Like the export as a whole, its rows are then no snapshot, but they include every
member that existed throughout.

A key is read again if it is deleted or replaced, or if a list's items shift between two pages. Its
pages wait in a temporary file, so that the output has no rows of a failed attempt.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import kvclient
from kvclient._routing.outages import QuorumLost
from kvnode.cli.backup.replaced_keys import is_replaced
from kvnode.cli.data.spool import Spool
from kvnode.cli.exports.rows import Missing, Row
from kvproto.typed_keys import KeyType

_KEYS_AT_ONCE = 32
_PAGE_MEMBERS = 1_000
_LIST_PAGE_ITEMS = 65_536
"""A list has large pages, because pops and pushes can shift its items only between two commands."""
_ATTEMPTS = 3
_TYPES = {each.word: each for each in KeyType}
_REDIS_TYPES = _TYPES | {"zset": KeyType.SORTED_SET}
_SCANS = {KeyType.HASH: "HSCAN", KeyType.SET: "SSCAN", KeyType.SORTED_SET: "ZSCAN"}


class _Changed(Exception):
    """The key has changed so that the pages that were read do not fit together."""


class _Page(NamedTuple):
    """A request for some members of a key."""

    key: bytes
    key_type: KeyType | None
    """None if a plain value has replaced the typed key."""
    size: int
    start: Any = None
    """The cursor, index or id at which the page begins. None is the start of the key."""

    @property
    def command(self) -> tuple[Any, ...]:
        """The Redis command that returns the page."""
        key, key_type, size, start = self
        if key_type in _SCANS:
            return _SCANS[key_type], key, start or 0, "COUNT", size
        if key_type is KeyType.LIST:
            # The reply ends with the next page's first item, which shows if the list has shifted.
            return "LRANGE", key, start or 0, (start or 0) + size
        if key_type is KeyType.STREAM:
            return "XRANGE", key, start or "-", "+", "COUNT", size
        return "GET", key  # A HyperLogLog is returned in the format of Redis.

    def parse(self, reply: Any, expires_ms: int) -> tuple[list[Row], _Page | None]:
        """Return the rows in the command's reply, and the next page if there is one."""
        key, key_type, size, start = self
        members: Iterable[tuple[bytes, bytes, bytes]]
        following: int | bytes | None
        if key_type in _SCANS:
            cursor, words = reply
            is_set, following = key_type is KeyType.SET, int(cursor)
            pairs = ((word, b"") for word in words) if is_set else _pairs(words)
            members = ((member, value, b"") for member, value in pairs)
        elif key_type is KeyType.LIST:
            members = ((item, b"", b"") for item in reply[:size])
            following = (start or 0) + size if len(reply) > size else None
        elif key_type is KeyType.STREAM:
            members = ((*pair, entry) for entry, words in reply for pair in _pairs(words))
            following = b"(" + reply[-1][0] if len(reply) == size else None
        else:
            members, following = [] if reply is None else [(b"", reply, b"")], None
        rows = [
            Row(key, value, expires_ms, key_type=key_type, member=member, entry_id=entry)
            for member, value, entry in members
        ]
        return rows, self._replace(start=following) if following else None


def typed_keys(
    keyspace: kvclient.Keyspace, prefix: bytes, timeout_s: float
) -> Iterator[tuple[bytes, KeyType]]:
    """Yield the typed keys with a prefix."""
    for key, word in keyspace.key_types(prefix, timeout=timeout_s).read_ahead():
        if word in _TYPES:
            yield key, _TYPES[word]


def member_rows(
    keyspace: kvclient.Keyspace, keys: Iterator[tuple[bytes, KeyType]], timeout_s: float
) -> Iterator[Row | Missing]:
    """Yield the rows of each key together, and those of a list or a stream in its order.

    Raises:
        KVError: The cluster could not be read.
    """
    while some := list(islice(keys, _KEYS_AT_ONCE)):
        pages = [_Page(key, key_type, _PAGE_MEMBERS) for key, key_type in some]
        commands = [each for page in pages for each in (("PEXPIRETIME", page.key), page.command)]
        try:
            replies = keyspace.run_commands(commands, timeout=timeout_s)
        except kvclient.PartialFailure as failure:
            replies = [failure.results[at] for at in range(len(commands))]
            if lost := [each for each in replies if isinstance(each, QuorumLost)]:
                raise lost[0] from None
        for page, (expiry, first) in zip(pages, _pairs(replies), strict=True):
            try:
                yield from _rows_of_key(keyspace, page, expiry, first, timeout_s)
            except kvclient.InvalidRequest as error:
                yield Missing(page.key, str(error))


def _rows_of_key(
    keyspace: kvclient.Keyspace, first: _Page, expiry: Any, reply: Any, timeout_s: float
) -> Iterator[Row | Missing]:
    """Yield a key's rows. `expiry` and `reply` are the replies so far, or their errors."""
    if expiry == -2:
        return  # The key has no members, or was deleted after the scan.
    if not any(isinstance(each, kvclient.KVError) for each in (expiry, reply)):
        rows, following = first.parse(reply, max(0, expiry))
        if following is None:
            yield from rows
            return
    key, key_type = first.key, first.key_type
    for _ in range(_ATTEMPTS):
        try:
            yield from _spooled(_pages_of_key(keyspace, key, key_type, timeout_s))
        except (_Changed, kvclient.WrongType):
            (word,) = keyspace.run_commands([("TYPE", key)], timeout=timeout_s)
            key_type = _REDIS_TYPES.get(word)
        else:
            return
    yield Missing(key, "it kept changing while it was read: pause its writers, or take a backup")


def _pages_of_key(
    keyspace: kvclient.Keyspace, key: bytes, key_type: KeyType | None, timeout_s: float
) -> Iterator[list[Row]]:
    """Yield the rows of each page of a key, from its start.

    Raises:
        _Changed: The key has been deleted or replaced, or the items of a list have shifted.
        WrongType: The key has another type.
    """
    own_record = partial(keyspace._own_record, key, timeout_s)  # noqa: SLF001
    before = own_record()
    (expiry,) = keyspace.run_commands([("PEXPIRETIME", key)], timeout=timeout_s)
    if expiry == -2:
        return
    is_list, overlap = key_type is KeyType.LIST, None
    page: _Page | None = _Page(key, key_type, _LIST_PAGE_ITEMS if is_list else _PAGE_MEMBERS)
    while page is not None:
        page, reply = _fetch(keyspace, page, timeout_s)
        if is_list:
            if page.start and reply[:1] != overlap:
                raise _Changed
            overlap = reply[-1:]
        rows, following = page.parse(reply, max(0, expiry))
        if page.start and following is None:
            if before is not None and is_replaced(before, own_record() or b""):
                raise _Changed
            # An empty last page can also mean that the key has expired, which changes no record.
            if not rows and keyspace.run_commands([("EXISTS", key)], timeout=timeout_s) == [0]:
                raise _Changed
        yield rows
        page = following


def _spooled(pages: Iterable[list[Row]]) -> Iterator[Row]:
    """Yield the rows of all pages, but only after the last page has been read."""
    with Spool[Row]() as spool:
        for rows in pages:
            spool.add(rows)
        yield from spool


def _fetch(keyspace: kvclient.Keyspace, page: _Page, timeout_s: float) -> tuple[_Page, Any]:
    """Return a page and its reply. The page is made smaller for as long as it is refused."""
    while True:
        try:
            return page, keyspace.run_commands([page.command], timeout=timeout_s)[0]
        except kvclient.InvalidRequest as error:
            if page.size == 1 or isinstance(error, kvclient.WrongType):
                raise
            page = page._replace(size=max(1, page.size // 8))


def _pairs(words: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(words[::2], words[1::2], strict=True)

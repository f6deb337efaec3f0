"""Reads hashes, sets and the other typed keys as rows of an export, one for each member.

The first pages of many keys share one request, so small keys need few round trips. A large key is
read page by page. Like the export as a whole, its rows are then no snapshot, but they include every
member that existed throughout.

A key is read again if it is deleted or replaced, or if a list's items shift between two pages. Its
pages wait in a temporary file, so that the output has no rows of a failed attempt. The second
attempt reads the key with one command, which no writer can interrupt, if it fits into one reply.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

import kvclient
from kvclient._routing.outages import QuorumLost
from kvnode.cli.data.spool import Spool
from kvnode.cli.data.whole_keys import KeyChanged, KeyPage, read_whole
from kvnode.cli.exports.rows import Missing, Row
from kvnode.core.typed_keys import KeyType
from kvnode.redis.protocol.replies import float_text

_KEYS_AT_ONCE = 32
_PAGE_MEMBERS = 1_000
_LIST_PAGE_ITEMS = 65_536
"""A list has large pages, because pops and pushes can shift its items only between two commands."""
_TYPES = {each.word: each for each in KeyType}
_SCANS = {KeyType.HASH: "HSCAN", KeyType.SET: "SSCAN", KeyType.SORTED_SET: "ZSCAN"}
_WHOLE_READS: dict[KeyType | None, tuple[Any, ...]] = {
    None: ("GET",),
    KeyType.HASH: ("HGETALL",),
    KeyType.SET: ("SMEMBERS",),
    KeyType.SORTED_SET: ("ZRANGE", 0, -1, "WITHSCORES"),
    KeyType.LIST: ("LRANGE", 0, -1),
    KeyType.STREAM: ("XRANGE", "-", "+"),
}
"""For each type, the command that returns a whole key, and its arguments after the key."""
KeyAndType: TypeAlias = tuple[bytes, KeyType | None]
"""The type of a plain value is None."""


class _Page(NamedTuple):
    """A request for some members of a key."""

    key: bytes
    key_type: KeyType | None
    """None for a plain value."""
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


def listed_keys(
    keyspace: kvclient.Keyspace, prefix: bytes, timeout_s: float
) -> Iterator[KeyAndType]:
    """Yield the keys with a prefix."""
    for key, word in keyspace.key_types(prefix, timeout=timeout_s).read_ahead():
        yield key, _TYPES.get(word)


def member_rows(
    keyspace: kvclient.Keyspace, keys: Iterator[KeyAndType], timeout_s: float
) -> Iterator[Row | Missing]:
    """Yield the rows of each key together, and those of a list or a stream in its order.

    Raises:
        KVError: The cluster could not be read.
    """
    while some := list(islice(keys, _KEYS_AT_ONCE)):
        pages = [_Page(key, key_type, _PAGE_MEMBERS) for key, key_type in some]
        commands = [each for page in pages for each in (("PEXPIRETIME", page.key), page.command)]
        replies = _replies(keyspace, commands, timeout_s)
        for page, (expiry, first) in zip(pages, _pairs(replies), strict=True):
            try:
                yield from _rows_of_key(keyspace, page, expiry, first, timeout_s)
            except kvclient.InvalidRequest as error:
                yield Missing(page.key, str(error))


def _replies(
    keyspace: kvclient.Keyspace, commands: list[tuple[Any, ...]], timeout_s: float
) -> list[Any]:
    """Return the reply or the error of each of several commands."""
    try:
        return keyspace.run_commands(commands, timeout=timeout_s)
    except kvclient.PartialFailure as failure:
        replies = [failure.results[at] for at in range(len(commands))]
        if lost := [each for each in replies if isinstance(each, QuorumLost)]:
            raise lost[0] from None
        return replies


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
    with Spool[Row]() as spool:
        if read_whole(_KeyRows(keyspace, first.key, first.key_type, timeout_s), spool):
            yield from spool
        else:
            why = "it kept changing while it was read: pause its writers, or take a backup"
            yield Missing(first.key, why)


class _KeyRows:
    """The rows of one key, as a `KeySource`."""

    def __init__(
        self, keyspace: kvclient.Keyspace, key: bytes, key_type: KeyType | None, timeout_s: float
    ) -> None:
        self._keyspace, self._key, self._type, self._timeout_s = keyspace, key, key_type, timeout_s
        self._expiry = 0
        self._overlap: list[bytes] = []
        self._attempts = 0

    def own_record(self) -> bytes | None:
        return self._keyspace._own_record(self._key, self._timeout_s)  # noqa: SLF001

    def page(self, page: _Page | None) -> KeyPage[Row]:
        if page is not None:
            return self._read(page)
        self._attempts += 1
        if self._attempts > 1 and (rows := self._all_rows()) is not None:
            return KeyPage(rows)
        own_record, self._expiry = self.own_record(), self._run("PEXPIRETIME")
        size = _LIST_PAGE_ITEMS if self._type is KeyType.LIST else _PAGE_MEMBERS
        return self._read(_Page(self._key, self._type, size))._replace(own_record=own_record)

    def _all_rows(self) -> list[Row] | None:
        """Find out the key's type, and return its rows unless the node fails to send them at once.

        The commands for all types share one request, and so one latch.
        """
        reads = [("PEXPIRETIME",), *_WHOLE_READS.values()]
        commands = [(name, self._key, *arguments) for name, *arguments in reads]
        expiry, *replies = _replies(self._keyspace, commands, self._timeout_s)
        if isinstance(expiry, kvclient.KVError):
            raise expiry
        if expiry == -2:
            return []
        for key_type, reply in zip(_WHOLE_READS, replies, strict=True):
            if isinstance(reply, kvclient.WrongType):
                continue
            self._type = key_type
            if not isinstance(reply, kvclient.KVError):
                page = _Page(self._key, key_type, sys.maxsize)
                return page.parse(_as_last_page(key_type, reply), max(0, expiry))[0] or None
        return None

    def _read(self, page: _Page) -> KeyPage[Row]:
        if self._expiry == -2:
            return KeyPage([])
        try:
            page, reply = _fetch(self._keyspace, page, self._timeout_s)
        except kvclient.WrongType:
            raise KeyChanged from None
        if self._type is KeyType.LIST:
            if page.start and reply[:1] != self._overlap:
                raise KeyChanged
            self._overlap = reply[-1:]
        rows, following = page.parse(reply, max(0, self._expiry))
        # An empty last page can also mean that the key has expired, which changes no record.
        if page.start and not (rows or following or self._run("EXISTS")):
            raise KeyChanged
        return KeyPage(rows, following)

    def _run(self, command: str) -> Any:
        return self._keyspace.run_commands([(command, self._key)], timeout=self._timeout_s)[0]


def _fetch(keyspace: kvclient.Keyspace, page: _Page, timeout_s: float) -> tuple[_Page, Any]:
    """Return a page and its reply. The page is made smaller for as long as it is refused."""
    while True:
        try:
            return page, keyspace.run_commands([page.command], timeout=timeout_s)[0]
        except kvclient.InvalidRequest as error:
            if page.size == 1 or isinstance(error, kvclient.WrongType):
                raise
            page = page._replace(size=max(1, page.size // 8))


def _as_last_page(key_type: KeyType | None, reply: Any) -> Any:
    """Convert the reply to one of `_WHOLE_READS` into the reply to a page's command."""
    if key_type is KeyType.HASH:
        reply = [word for pair in reply.items() for word in pair]
    elif key_type is KeyType.SORTED_SET:
        reply = [word for member, score in reply for word in (member, float_text(score))]
    return (0, reply) if key_type in _SCANS else reply


def _pairs(words: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(words[::2], words[1::2], strict=True)

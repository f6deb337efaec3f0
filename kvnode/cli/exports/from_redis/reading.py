"""Reads a Redis key of any size, one page at a time, as the commands that write it to kvnode."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from hashlib import blake2b
from typing import IO, Any

from kvclient._calls.members import GROUP_MEMBERS, groups_of, next_page_size
from kvnode.cli.exports.from_redis.connection import Command, Connection, Refused

FIRST_PAGE_MEMBERS = 16
"""The members in a key's first page. Later pages grow unless the members are large."""
PIECE_BYTES = 1 << 20
"""A string that is larger than this is read in pieces of this size."""
TYPES = (b"hash", b"list", b"set", b"stream", b"zset")


class Changed(Exception):
    """The key has changed while it was read, so that the parts read do not fit together."""


class Reader:
    """Reads one typed key.

    Attributes:
        omissions: What the key has in Redis and cannot have in kvnode.
    """

    def __init__(self, source: Connection, key: bytes) -> None:
        self._source, self._key = source, key
        self.omissions: list[str] = []

    def pages(self, key_type: bytes) -> AsyncIterator[list[Command]]:
        """Yield the commands for each page, without their key. The type must be in `TYPES`.

        Raises:
            Changed: Items of a list were added or removed before the current position.
            CursorLost: The server may have changed between two pages.
            Refused: Redis has refused a read.
        """
        pages = self._hash, self._list, self._set, self._stream, self._sorted_set
        return pages[TYPES.index(key_type)]()

    async def _hash(self) -> AsyncIterator[list[Command]]:
        expiring, has_ttls = 0, True
        async for page in self._scan("HSCAN", 2):
            if has_ttls:
                fields = page[::2]
                (ttls,) = await self._source.pipeline(
                    [("HPTTL", self._key, "FIELDS", len(fields), *fields)]
                )
                has_ttls = not isinstance(ttls, Refused)  # Redis has the command since 7.4.
                expiring += sum(ttl >= 0 for ttl in ttls) if has_ttls else 0
            yield [("HSET", *page)]
        if expiring:
            self.omissions.append(f"the TTLs of {expiring:,} of its fields, which now stay")

    async def _set(self) -> AsyncIterator[list[Command]]:
        async for page in self._scan("SSCAN", 1):
            yield [("SADD", *page)]

    async def _sorted_set(self) -> AsyncIterator[list[Command]]:
        async for page in self._scan("ZSCAN", 2):
            page[::2], page[1::2] = page[1::2], page[::2]
            yield [("ZADD", *page)]

    async def _scan(self, name: str, width: int) -> AsyncIterator[list[bytes]]:
        """Yield the members in groups, with `width` elements for each member."""
        cursor, count = b"", FIRST_PAGE_MEMBERS
        while cursor != b"0":
            cursor, page = await self._source.scan((name, self._key), cursor, count)
            count = _next_count(count, sum(map(len, page)))
            # Redis ignores COUNT if it keeps the key in a compact encoding.
            members = (tuple(page[at : at + width]) for at in range(0, len(page), width))
            for group in groups_of(members, tuple):
                yield group

    async def _list(self) -> AsyncIterator[list[Command]]:
        start, count, last = 0, FIRST_PAGE_MEMBERS, None
        while True:
            # A page begins with the previous page's last item, which shows if the list has shifted.
            page = await self._source.call(
                "LRANGE", self._key, max(0, start - 1), start + count - 1
            )
            if start and (not page or page.pop(0) != last):
                raise Changed
            for group in groups_of(page, lambda item: (item,)):
                yield [("RPUSH", *group)]
            if len(page) < count:
                return
            start, last = start + count, page[-1]
            count = _next_count(count, sum(map(len, page)))

    async def _stream(self) -> AsyncIterator[list[Command]]:
        info = _as_dict(await self._source.call("XINFO", "STREAM", self._key))
        if info.get(b"groups"):
            groups = await self._source.call("XINFO", "GROUPS", self._key)
            names = ", ".join(repr(_as_dict(each)[b"name"])[1:] for each in groups)
            self.omissions.append(f"its consumer groups ({names}), which kvnode does not have")
        start, last, count = b"-", b"0-0", FIRST_PAGE_MEMBERS
        while page := await self._source.call("XRANGE", self._key, start, "+", "COUNT", count + 1):
            # The range begins at the last id that was read, because Redis 5 has no exclusive ones.
            if not (entries := [(name, fields) for name, fields in page if name != last]):
                break
            yield [("XADD", name, *fields) for name, fields in entries]
            start = last = entries[-1][0]
            count = _next_count(count, sum(len(each) for _, fields in page for each in fields))
        # A temporary entry preserves an empty stream, and the last id if that entry was deleted.
        newest = max(info[b"last-generated-id"], b"0-1", key=_id_order)
        if _id_order(newest) > _id_order(last):
            yield [("XADD", newest, "", ""), ("XDEL", newest)]


class SpooledString:
    """A large string in a temporary file, as a `Source` for kvnode.cli.data.files.Loader."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.size = 0

    async def fill(self, source: Connection, key: bytes) -> None:
        """Copy the string into the file, and read it again to see that the pieces belong together.

        Raises:
            Changed: The string was written meanwhile.
            Refused: Redis has refused a read.
        """
        first, second = blake2b(), blake2b()
        async for piece in _pieces(source, key):
            first.update(piece)
            self.size += await asyncio.to_thread(self._file.write, piece)
        self._file.flush()
        async for piece in _pieces(source, key):
            second.update(piece)
        if not self.size or first.digest() != second.digest():
            raise Changed

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes. Any thread may call this."""
        return os.pread(self._file.fileno(), length, offset)

    def check(self) -> None:
        """Do nothing, because the file does not change."""


async def _pieces(source: Connection, key: bytes) -> AsyncIterator[bytes]:
    at = 0
    while piece := await source.call("GETRANGE", key, at, at + PIECE_BYTES - 1):
        yield piece
        at += len(piece)


def _next_count(count: int, size: int) -> int:
    return min(next_page_size(count, size), GROUP_MEMBERS)


def _as_dict(flat: list[Any]) -> dict[bytes, Any]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def _id_order(entry_id: bytes) -> list[int]:
    return [int(part) for part in entry_id.split(b"-")]

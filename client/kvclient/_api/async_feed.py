"""The change feed of a keyspace, for its handle and for its typed views."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Generic

from kvclient._base.advice import refuse_unnamed_pattern
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.feed_pages import changes_request
from kvclient._calls.feed_results import ChangePage, KeyT
from kvclient._calls.formats import T
from kvclient._calls.validation import Key
from kvproto import kv_pb2 as pb

_BEHIND_WAIT_S = 0.1
"""The wait of `watch` until it has caught up. A long one would delay the page that reports that."""


class AsyncFeed(Generic[KeyT, T]):
    """Adds `changes` and `watch`."""

    _name: str

    async def _read_changes(
        self, request: pb.ChangesRequest, timeout: float | None
    ) -> ChangePage[KeyT, T]:
        raise NotImplementedError

    async def changes(
        self,
        cursor: str | None = None,
        *,
        prefix: Key = b"",
        snapshot: bool = False,
        shard: tuple[int, int] = (0, 1),
        limit: int = 1_000,
        wait: float = 0,
        timeout: float | None = None,
    ) -> ChangePage[KeyT, T]:
        """Read one page of the keyspace's change feed.

        The feed returns the latest state of each changed key at least once, and not every version.

        Args:
            cursor: The `cursor` of an earlier page with the same prefix and shard. Without one, the
                call returns an empty page, whose cursor starts now.
            prefix: Include only the keys and collections whose names begin with this.
            snapshot: Let a new cursor start with all existing keys. It is ignored with a cursor.
            shard: The pair `(i, m)` selects part i of m disjoint parts of the keyspace.
            limit: The most changes to return. A page has at most 1,000.
            wait: Seconds to wait for a change if there is none, up to 60.
            timeout: Seconds for the call in addition to `wait`, including retries. Defaults to the
                client's timeout, which also applies to each part of a large value.

        Returns:
            The changes, and the cursor for the next call.

        Raises:
            CursorExpired: Changes after the cursor may be gone. Start again with a snapshot.
            InvalidRequest: The keyspace has no feed, or an argument or the cursor is invalid.
            KVError: The page could not be read. The cursor is still valid.
        """
        request = changes_request(
            self._name, cursor, prefix=prefix, snapshot=snapshot, shard=shard, limit=limit,
            wait=wait,
        )  # fmt: skip
        return await self._read_changes(request, timeout)

    @refuse_unnamed_pattern
    @async_one_pass
    async def watch(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        snapshot: bool = False,
        shard: tuple[int, int] = (0, 1),
        limit: int = 1_000,
        wait: float = 10,
        timeout: float | None = 30,
    ) -> AsyncIterator[ChangePage[KeyT, T]]:
        """Follow the keyspace's change feed: `async for page in db.watch()`.

        Args:
            prefix: Include only the keys and collections whose names begin with this.
            cursor: The `cursor` of an earlier page with the same prefix and shard. Without one, the
                feed starts when the first page is requested, and that page is empty.
            snapshot: Start with all existing keys. It is ignored with a cursor.
            shard: The pair `(i, m)` selects part i of m disjoint parts of the keyspace.
            limit: The most changes in a page, up to 1,000.
            wait: Seconds without a change after which an empty page is returned, up to 60.
            timeout: Seconds for each page in addition to `wait`, including retries at other nodes.

        Returns:
            An endless iterator of pages. It requests each page when it is needed.

        Raises:
            CursorExpired: Changes after the cursor may be gone. Start again with a snapshot.
            InvalidRequest: The keyspace has no feed, or an argument or the cursor is invalid.
            KVError: A page could not be read. A new `watch` can continue from the last cursor.
        """
        is_caught_up = False
        while True:
            page = await self.changes(
                cursor, prefix=prefix, snapshot=snapshot, shard=shard, limit=limit,
                wait=wait if is_caught_up else min(wait, _BEHIND_WAIT_S), timeout=timeout,
            )  # fmt: skip
            cursor, is_caught_up = page.cursor, page.caught_up
            yield page

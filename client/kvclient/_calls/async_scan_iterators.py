"""The iterator (a "listing") that scans return. After an error for a row, it can be continued."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Never, Self, TypeVar

from kvclient._base.advice import hide_catch_alls, wrong_call
from kvclient._calls import page_tokens
from kvclient._calls.async_one_pass import AsyncOnePass
from kvclient._calls.read_ahead import ReadAhead
from kvclient._calls.scan_position import ScanPosition
from kvclient.errors import DecodeError, KVError, MultipleValues
from kvclient.results import Page
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import MARK

RowT = TypeVar("RowT")
DecodedT = TypeVar("DecodedT")

DecodeSiblings = Callable[[MultipleValues], None]
"""A function that decodes, in place, the sibling values in a MultipleValues error."""


class AsyncListing(AsyncOnePass[RowT]):
    """A one-pass iterator over the results of a scan: `async for row in listing`.

    It requests rows when they are needed, and holds one response in memory. Testing its truth,
    `in`, and a new loop after its end raise TypeError. To read it in chunks, use `page`, or
    take them from one `iter(listing)`.
    """

    def __init__(
        self,
        position: ScanPosition,
        fetch_page: Callable[[pb.ListRequest, ReadAhead | None], Awaitable[pb.ListResponse]],
        convert: Callable[[pb.ListEntry], Awaitable[RowT | None]],
    ) -> None:
        super().__init__()
        self._position = position
        self._fetch_page = fetch_page
        self._convert = convert

    @property
    def cursor(self) -> str:
        """The position after the last returned row, or "" once the scan is complete.

        Pass it as `cursor=` to the same kind of listing to continue there, also in another process.
        """
        return self._position.cursor

    @hide_catch_alls
    async def page(  # noqa: D417 -- the catch-all parameter is hidden
        self, size: int, *, after: str | None = None, **unknown: Never
    ) -> Page[RowT]:
        """Read one page of the rows. This does not move the listing's own position.

        Args:
            size: The number of rows, from 1 to 10,000. Only the last page has fewer.
            after: The `next` of the previous page. None or "" begins at the start.

        Returns:
            The page.

        Raises:
            InvalidRequest: The size is out of range, `after` belongs to no page of these keys, or
                the listing has a `limit` or a `cursor`.
            DecodeError: A row is not in a view's format. The error's `page` has the other rows and
                the next token.
            KVError: As during iteration.
        """
        if unknown:
            raise wrong_call("page", unknown)
        scope = self._position.scope
        size, start = page_tokens.page_size(size), page_tokens.position_of(after, scope)
        position = self._position.for_page(size, start)
        listing, items = AsyncListing(position, self._fetch_page, self._convert), []
        first_error: DecodeError | None = None
        while True:
            try:
                items.append(await listing.__anext__())
            except DecodeError as error:
                first_error = first_error or error
            except StopAsyncIteration:
                break
        page = Page(items, await self._token_after(position))
        if first_error is not None:
            first_error.page = page
            raise first_error
        return page

    async def _token_after(self, position: ScanPosition) -> str | None:
        if not position.place:
            return None
        # A full page can be the last, which only a search for one more row shows.
        rest = self._position.for_page(1, position.place)
        while not rest.has_entries and (request := rest.next_request()) is not None:
            rest.accept_page(await self._fetch_page(request, None))
        return page_tokens.token_for(rest.place, self._position.scope) if rest.has_entries else None

    def read_ahead(self) -> Self:
        """Read several partitions of a keyspace at once, before their rows are needed.

        This is faster for a listing that is read to its end. The order and the cursor stay the
        same, and up to nine pages are held in memory. A listing of one collection is not affected.

        Returns:
            This listing.
        """
        self._position.ahead = self._position.ahead or ReadAhead()
        return self

    def decoded(
        self, decode: Callable[[RowT], DecodedT | None], decode_siblings: DecodeSiblings
    ) -> AsyncListing[DecodedT]:
        """Return a listing that replaces this one, for a typed view.

        Args:
            decode: Converts each row, or returns None to leave it out. Its errors are raised during
                iteration.
            decode_siblings: Converts the values of a MultipleValues before that is raised.

        Returns:
            A listing of the converted rows that shares this listing's position.
        """

        async def convert(entry: pb.ListEntry) -> DecodedT | None:
            try:
                row = await self._convert(entry)
            except MultipleValues as error:
                decode_siblings(error)
                raise
            return None if row is None else decode(row)

        return AsyncListing(self._position, self._fetch_page, convert)

    def _ignoring(self, is_ignored: Callable[[KVError], bool]) -> AsyncListing[RowT]:
        """Return a listing that shares this one's position, and skips the rows with some errors."""

        async def convert(entry: pb.ListEntry) -> RowT | None:
            try:
                return await self._convert(entry)
            except KVError as error:
                if is_ignored(error):
                    return None
                raise

        return AsyncListing(self._position, self._fetch_page, convert)

    async def __anext__(self) -> RowT:
        while True:
            entry = self._position.next_entry()
            if entry is None:
                if (request := self._position.next_request()) is None:
                    self._pass.has_ended = True
                    raise StopAsyncIteration
                self._position.accept_page(await self._fetch_page(request, self._position.ahead))
            elif (row := await self._convert(entry)) is not None:
                self._pass.has_rows = True
                return row
            else:
                self._position.discard_entry()


def is_whole(entry: pb.ListEntry) -> bool:
    """Return whether a scanned value can be returned without a further get, because it has no
    siblings and is not a chunked large value.
    """
    return entry.confidence != pb.SIBLINGS and not entry.value.startswith(MARK)

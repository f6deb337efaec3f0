"""The iterator (a "listing") that scans return. After an error for one row, iteration can continue.

A listing can be read only once. A new loop over an exhausted listing yields nothing and issues a
RuntimeWarning. Raising an error or restarting the scan is not an option, because the valid idiom
`while chunk := list(islice(listing, n))` makes exactly the same calls, and would then fail at the
end or loop forever. The iterator that `aiter(listing)` returns does not warn.
"""

from __future__ import annotations

import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import copy
from typing import TYPE_CHECKING, Generic, Self, TypeVar

from kvclient._base.advice import AsyncLoopAdvice
from kvclient._base.caller import warn_caller
from kvclient._calls.read_ahead import ReadAhead
from kvclient._calls.scan_position import ScanPosition
from kvclient.errors import MultipleValues
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import MARK

RowT = TypeVar("RowT")
DecodedT = TypeVar("DecodedT")

DecodeSiblings = Callable[[MultipleValues], None]
"""A function that decodes, in place, the sibling values in a MultipleValues error."""


class _Pass:
    """How far a scan has been consumed. The listing and all its iterators share this state."""

    def __init__(self) -> None:
        self.has_rows = False
        self.has_ended = False

    def warn_if_repeated(self) -> None:
        """Issue a RuntimeWarning if the caller iterates again over a scan that is already
        exhausted.
        """
        if self.has_rows and self.has_ended:
            warnings.warn(
                "this listing was already read to its end, so iterating it again yields nothing; "
                "keep its rows in a list, or request a new listing",
                RuntimeWarning,
                stacklevel=3,
            )


class AsyncListing(AsyncLoopAdvice, AsyncIterator[RowT], Generic[RowT]):
    """A one-pass iterator over the results of a scan: `async for row in listing`.

    It requests each page when it is needed, and holds one page in memory.
    """

    def __init__(
        self,
        position: ScanPosition,
        fetch_page: Callable[[pb.ListRequest], Awaitable[pb.ListResponse]],
        convert: Callable[[pb.ListEntry], Awaitable[RowT | None]],
    ) -> None:
        self._position = position
        self._fetch_page = fetch_page
        self._convert = convert
        self._pass = _Pass()
        self._is_iterator = False

    if not TYPE_CHECKING:

        def __bool__(self) -> bool:
            warn_caller("a listing is true even if it is empty: use count(), or read a row")
            return True

    @property
    def cursor(self) -> str:
        """The position after the last returned row, or "" once the scan is complete.

        Pass it as `cursor=` to the same kind of listing to continue there, also in another process.
        """
        return self._position.cursor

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
        self, decode: Callable[[RowT], DecodedT], decode_siblings: DecodeSiblings
    ) -> AsyncListing[DecodedT]:
        """Return a listing that replaces this one, for a typed view.

        Args:
            decode: Converts each row. Its errors are raised during iteration.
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

    def __aiter__(self) -> Self:
        if self._is_iterator:
            return self
        self._pass.warn_if_repeated()
        iterator = copy(self)
        iterator._is_iterator = True  # noqa: SLF001 -- a copy of this object
        return iterator

    async def __anext__(self) -> RowT:
        while True:
            entry = self._position.next_entry()
            if entry is None:
                if (request := self._position.next_request()) is None:
                    self._pass.has_ended = True
                    raise StopAsyncIteration
                self._position.accept_page(await self._fetch_page(request))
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

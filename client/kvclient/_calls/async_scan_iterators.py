"""What listings give their callers, row by row: iterators, plain and async.

Laws: those of `listing`; after an error `next` goes on behind what it was about.

A listing is a one-pass iterator. A new loop over one that has reached its end finds nothing, and
issues a RuntimeWarning. It can neither raise nor start again, because a correct program that takes
chunks with `while chunk := list(islice(listing, n))` makes exactly the same calls: that program
would fail at its end, or never end. The iterator that `iter(listing)` returns does not warn.

Tests: tests/unit/client/calls/test_scan_position.py.
Source: docs/client.md.
"""

from __future__ import annotations

import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import copy
from typing import Generic, Self, TypeVar

from kvclient._calls.scan_position import ScanPosition
from kvclient.errors import MultipleValues
from kvproto import kv_pb2 as pb
from kvproto.parts import MARK

RowT = TypeVar("RowT")
DecodedT = TypeVar("DecodedT")

DecodeSiblings = Callable[[MultipleValues], None]
"""Decodes the values of the error in place."""


class _Pass:
    """The progress of the one pass over a listing, shared by the listing and its iterators."""

    def __init__(self) -> None:
        self.has_rows = False
        self.has_ended = False

    def warn_if_repeated(self) -> None:
        """Warn the code that starts a loop, if the rows have all been consumed already."""
        if self.has_rows and self.has_ended:
            warnings.warn(
                "this listing was already read to its end, so iterating it again yields nothing; "
                "keep its rows in a list, or request a new listing",
                RuntimeWarning,
                stacklevel=3,
            )


class AsyncListing(AsyncIterator[RowT], Generic[RowT]):
    """The same for event loops: `async for`."""

    def __init__(
        self,
        walk: ScanPosition,
        ask: Callable[[pb.ListRequest], Awaitable[pb.ListResponse]],
        made: Callable[[pb.ListEntry], Awaitable[RowT | None]],
    ) -> None:
        self._walk = walk
        self._ask = ask
        self._made = made
        self._pass = _Pass()
        self._is_iterator = False

    @property
    def cursor(self) -> str:
        """How far it has come: the same listing with `cursor=` goes on there. Empty: to the end."""
        return self._walk.cursor

    def decoded(
        self, decode: Callable[[RowT], DecodedT], decode_siblings: DecodeSiblings
    ) -> AsyncListing[DecodedT]:
        """Return a listing that replaces this one, for a text or JSON view.

        Args:
            decode: Converts each row. Its errors are raised during iteration.
            decode_siblings: Converts the values of a MultipleValues before that is raised.
        """

        async def made(entry: pb.ListEntry) -> DecodedT | None:
            try:
                row = await self._made(entry)
            except MultipleValues as several:
                decode_siblings(several)
                raise
            return None if row is None else decode(row)

        return AsyncListing(self._walk, self._ask, made)

    def __aiter__(self) -> Self:
        if self._is_iterator:
            return self
        self._pass.warn_if_repeated()
        iterator = copy(self)
        iterator._is_iterator = True  # noqa: SLF001 -- a copy of this object
        return iterator

    async def __anext__(self) -> RowT:
        while True:
            entry = self._walk.give()
            if entry is None:
                if (asked := self._walk.ask()) is None:
                    self._pass.has_ended = True
                    raise StopAsyncIteration
                self._walk.take(await self._ask(asked))
            elif (row := await self._made(entry)) is not None:
                self._pass.has_rows = True
                return row


def is_whole(entry: pb.ListEntry) -> bool:
    """Say whether an entry tells a value as a get would: not one of several, nor one in parts."""
    return entry.confidence != pb.SIBLINGS and not entry.value.startswith(MARK)

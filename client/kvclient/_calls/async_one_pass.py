"""Iterators that read from the cluster, and raise where a plain iterator would mislead.

A plain iterator is true even if it is empty, is consumed by `in`, and yields nothing in a second
loop. Here each of those is a TypeError.

A second loop makes exactly the same calls as the last round of `islice(listing, n)` in a loop. Only
the listing therefore refuses it, and not the iterator that `aiter(listing)` returns.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from copy import copy
from dataclasses import dataclass
from functools import wraps
from typing import Any, ParamSpec, Self, TypeVar

from kvclient._base.advice import AsyncLoopAdvice, ListingAdvice

RowT = TypeVar("RowT")
P = ParamSpec("P")


@dataclass(slots=True)
class _Pass:
    """How far the rows have been read. A listing and all its iterators share this state."""

    has_rows: bool = False
    has_ended: bool = False
    has_failed: bool = False


class AsyncOnePass(AsyncLoopAdvice, ListingAdvice, AsyncIterator[RowT]):
    """The base class of listings. A subclass records its progress in `_pass`."""

    def __init__(self) -> None:
        self._pass = _Pass()
        self._is_iterator = False

    def __aiter__(self) -> Self:
        if self._is_iterator:
            return self
        if self._pass.has_rows and self._pass.has_ended:
            raise TypeError(
                "this listing was already read to its end: keep its rows in a list, or request a "
                "new listing; to read it in chunks, take them from one iter(listing)"
            )
        iterator = copy(self)
        iterator._is_iterator = True  # noqa: SLF001 -- a copy of this object
        return iterator


class _Generated(AsyncOnePass[RowT]):
    """The rows of a generator, which would pretend to be complete after it has raised an error."""

    def __init__(self, rows: Any) -> None:
        super().__init__()
        self._rows = rows

    async def __anext__(self) -> RowT:
        if self._pass.has_failed:
            raise TypeError("this listing was ended by an error or cancelled: request a new one")
        try:
            row: RowT = await anext(self._rows)
        except StopAsyncIteration:
            self._pass.has_ended = True
            raise
        except BaseException:
            self._pass.has_failed = True
            raise
        self._pass.has_rows = True
        return row

    async def aclose(self) -> None:
        """End the generator."""
        await self._rows.aclose()


def async_one_pass(generate: Callable[P, AsyncIterator[RowT]]) -> Callable[P, AsyncIterator[RowT]]:
    """Make a generator function return a listing."""

    @wraps(generate)
    def listing(*arguments: P.args, **options: P.kwargs) -> AsyncIterator[RowT]:
        return _Generated(generate(*arguments, **options))

    return listing

"""Lets one async test drive the blocking client and the asyncio client alike."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import wraps
from inspect import isawaitable

import pytest

import kvclient


def both_clients(test):
    """Run an async test once for each `client_class`."""

    @pytest.mark.parametrize("client_class", [kvclient.Client, kvclient.AsyncClient])
    @wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run


async def done(result):
    """Return the result of a call of either client."""
    return await result if isawaitable(result) else result


@asynccontextmanager
async def opened(client_class, seeds) -> AsyncIterator:
    """Provide a client of either class."""
    db = client_class(seeds, timeout=30)
    try:
        yield db
    finally:
        await done(db.close())


async def rows_of(listing) -> list:
    """Return all rows of a listing or a query."""
    return [each async for each in listing] if hasattr(listing, "__aiter__") else [*listing]


async def pages_of(listing, size: int) -> list[kvclient.Page]:
    """Return all pages of a listing or a query."""
    pages = [await done(listing.page(size))]
    while pages[-1].next is not None:
        assert len(pages) < 1_000
        pages.append(await done(listing.page(size, after=pages[-1].next)))
    return pages

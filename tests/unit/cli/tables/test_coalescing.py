"""Calls on single keys share batches, and each gets its own result."""

from __future__ import annotations

import asyncio

import kvclient
from kvnode.cli.tables.coalescing import Coalescer


def results_of(run, items, size=0):
    async def main():
        coalescer = Coalescer(run)
        futures = [coalescer.submit(item, size) for item in items]
        return await asyncio.gather(*futures, return_exceptions=True)

    return asyncio.run(main())


def test_batches_are_bounded_in_items_and_in_bytes():
    sizes = []

    async def run(items):
        sizes.append(len(items))
        return items

    assert results_of(run, range(600)) == [*range(600)]
    assert results_of(run, range(5), size=1 << 20) == [*range(5)]
    assert sizes == [256, 256, 88, 2, 2, 1]


def test_an_error_reaches_only_the_callers_that_it_concerns():
    async def run(items):
        if 0 in items:
            raise kvclient.Unavailable("the whole batch")
        return [kvclient.InvalidRequest("one item") if item == 2 else item for item in items]

    results = results_of(run, range(4), size=1 << 20)

    kinds = [kvclient.Unavailable, kvclient.Unavailable, kvclient.InvalidRequest, int]
    assert [*map(type, results)] == kinds

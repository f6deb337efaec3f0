"""Tests of how the shop benchmark counts, with a store in memory that misbehaves."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import nullcontext
from threading import Barrier

import pytest

from bench import shop

pytestmark = pytest.mark.slow


class FaultyShop:
    """Loses an item and a job, doubles a job, and fails two pushes, one after applying it."""

    def __init__(self):
        self.carts, self.queue = defaultdict(set), []

    async def log_in(self, session):
        pass

    async def renew(self, session):
        return True

    async def read_cart(self, cart):
        return self.carts[cart]

    async def add_item(self, cart, item):
        if item != b"0:0":
            self.carts[cart].add(item)

    async def push(self, job):
        self.queue += [job] * {b"0:1": 0, b"0:2": 2, b"0:3": 0}.get(job, 1)
        if job in (b"0:3", b"0:4"):
            raise TimeoutError

    async def jobs(self, start, count):
        return self.queue[start : start + count]


def test_only_acknowledged_writes_count_as_lost_and_extra_jobs_count_as_doubled():
    plan = shop.Plan(callers=1, processes=1, seconds=0.3, timeout_s=5, down_after_ms=1_000)
    row = asyncio.run(shop.run(nullcontext(FaultyShop()), plan, lambda: None, print))
    counts = [row[name].partition(" of ")[0] for name in ("failed", "lost", "doubled")]
    assert counts == ["2", "2", "1"]
    assert row["failed pushes"] == row["failed"]


def test_ledgers_of_blocking_callers_are_merged_for_the_audit():
    store, ledger = FaultyShop(), shop._Ledger()
    for customer in (0, 1):
        ledger.merge(shop._call_blocking(lambda: nullcontext(store), customer, 0.1, Barrier(1)))
    writes, queued = ledger.requests + len(ledger.jobs) + 2, len({*store.queue})
    audited = asyncio.run(shop._audit(store, ledger, 1))
    assert audited == {"lost": f"2 of {writes:,}", "doubled": f"1 of {queued:,}"}
    assert ledger.errors.total() == 2
    assert ledger.latencies.total == len(ledger.jobs)
    assert {b"0:0", b"1:0"} <= ledger.jobs

"""Finds out which prefixes of a command's keys are the names of tables.

A lookup costs one get for each name, and a scan is as slow as the keyspace is large. With few
names there are only lookups. With many, a scan runs concurrently, and replaces them once it ends.

A name can become a table after its keys were written without entries. `late_tables` finds those.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic

import kvclient
from kvclient._api.tables.tools.lookups import all_tables, are_tables
from kvnode.cli.tables.coalescing import Coalescer

FEW_NAMES = 1_000
_VALID_S = 2.0
"""One of few names is looked up again after this time, so that a slow pipe notices a new table."""


class TableFinder:
    """The tables of one keyspace, as far as one command needs to know them."""

    def __init__(self, db: kvclient.AsyncKeyspace) -> None:
        self._db = db
        self._lookups = Coalescer[str, bool](lambda names: are_tables(db, names))
        self._in_flight: dict[str, asyncio.Future[bool]] = {}
        self._tables: set[str] = set()
        self._plain: dict[str, float] = {}
        """When each name was last found to be no table."""
        self._scan: asyncio.Task[None] | None = None
        self._scanned: set[str] | None = None
        """The result of the scan. From then on, the names that are no tables are not kept."""

    def add(self, name: str) -> None:
        """Note that a name is a table."""
        self._tables.add(name)

    async def is_table(self, name: str) -> bool:
        """Return whether a name is a table. If not, the caller may write its keys directly."""
        if name in self._tables:
            return True
        if self._scanned is not None:
            return name in self._scanned
        if (at := self._plain.get(name)) is not None and (
            self._scan or monotonic() < at + _VALID_S
        ):
            return False
        if (lookup := self._in_flight.get(name)) is None:
            lookup = self._in_flight[name] = self._lookups.submit(name)
        elif at is not None:
            return False  # Only one caller waits for the repeated lookup.
        try:
            is_found = await lookup
        finally:
            if self._in_flight.get(name) is lookup:
                del self._in_flight[name]
        if is_found:
            self._tables.add(name)
            return True
        self._plain[name] = monotonic()
        if self._scan is None and len(self._plain) > FEW_NAMES:
            self._scan = asyncio.create_task(self._scan_tables())
        return False

    async def _scan_tables(self) -> None:
        with suppress(kvclient.KVError):  # The user may lack the right. The lookups then go on.
            self._scanned = await all_tables(self._db)

    async def late_tables(self) -> set[str]:
        """After the last write, return the tables that `is_table` may have taken for none."""
        if self._scan is not None:
            self._scan.cancel()
        if self._scanned is not None:
            names = await all_tables(self._db)
            return {x for x in names if x in self._plain or x not in self._scanned}
        late, plain = set(), [*self._plain]
        for start in range(0, len(plain), FEW_NAMES):
            batch = plain[start : start + FEW_NAMES]
            for name, result in zip(batch, await are_tables(self._db, batch), strict=True):
                if isinstance(result, kvclient.KVError):
                    raise result
                if result:
                    late.add(name)
        return late

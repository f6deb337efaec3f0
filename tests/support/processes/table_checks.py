"""A table of jobs for the tests of the CLI, and the comparison of its queries with a full scan."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from kvclient import Index

STATES = "new", "running", "done"
INDEXES = {"state": Index("state", order="rank"), "mail": Index("mail")}


def job(number, state=None):
    return {"state": state or STATES[number % 3], "rank": number, "mail": f"m{number}@example.org"}


def jobs(numbers, state=None):
    return {f"j{number}": job(number, state) for number in numbers}


def json_lines(name, records, **fields):
    """Return records in the format of an export."""
    rows = ({"key": f"{name}:{x}", "value": json.dumps(y), **fields} for x, y in records.items())
    return "".join(json.dumps(row) + "\n" for row in rows)


def found(table):
    """Return all records that the queries by state find."""
    return {x: record for state in STATES for x, record in table.find(state=state)}


def entries(db, name):
    """Return the collection of each index entry of a table."""
    return sorted(collection for collection, _ in db.collection_rows(f"{name}:_index:"))


def assert_exact(db, name, count=None):
    """Check that the entries are exactly those of the records, and that queries find them all."""
    stored = entries(db, name)  # A query would remove stale ones.
    table = db.table(name, indexes=INDEXES)
    records = dict(table.items())
    assert found(table) == records
    assert len(stored) == 2 * len(records)
    assert count in (None, len(records))


@contextmanager
def writers(db, name, numbers) -> Iterator[None]:
    """Keep changing some records, and check that a query finds each write."""
    table, stop = db.table(name, indexes=INDEXES), threading.Event()

    def write(seed):
        rng = random.Random(seed)
        while not stop.is_set():
            number = rng.choice(numbers)
            table.put(f"j{number}", job(number, rng.choice(STATES)))
            assert [x for x, _ in table.find(mail=job(number)["mail"])] == [f"j{number}"]

    with ThreadPoolExecutor(2) as pool:
        running = [pool.submit(write, seed) for seed in range(2)]
        try:
            yield
        finally:
            stop.set()
        for each in running:
            each.result()

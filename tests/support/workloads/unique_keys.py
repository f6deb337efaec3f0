"""A background load whose every write can be checked afterwards."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import kvclient


@contextmanager
def writing_unique_keys(db: kvclient.Client, prefix: str = "unique") -> Iterator[None]:
    """Put one new key after another. No put may fail, and every key must be there in the end."""
    is_over, written = threading.Event(), {}

    def write() -> None:
        while not written or not is_over.wait(0.02):
            key = f"{prefix}{len(written)}"
            db.put(key, key.encode())
            written[key] = key.encode()

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            is_over.set()
        writer.result()
    assert db.get_many(written) == [*written.values()]
